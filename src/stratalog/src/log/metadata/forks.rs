//! Streams that begin with records of others.
//!
//! No record is copied: those that a fork has from before stand in the frames of other streams. A fork of a fork
//! names the same frames, so that nothing ever follows a chain.

use std::collections::HashMap;

use crate::format::control::{Fork, Point};
use crate::segment::Inherited;

/// The frames in which a run of a stream's records stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Part {
    /// Of this stream.
    pub(crate) stream: [u8; 16],
    /// The last record of the run.
    pub(crate) upto: Point,
}

impl Part {
    /// What a stream has in frames of its own: everything after its other parts.
    pub(crate) fn own(stream: [u8; 16]) -> Part {
        Part { stream, upto: Point::MAX }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Forks {
    /// What each fork has in frames of others, oldest first, never none.
    parts: HashMap<[u8; 16], Vec<Part>>,
    /// The forks that have records in the frames of a stream.
    heirs: HashMap<[u8; 16], Vec<[u8; 16]>>,
}

impl Forks {
    /// The parts of a stream in frames of others.
    pub(crate) fn parts(&self, stream: &[u8; 16]) -> &[Part] {
        self.parts.get(stream).map_or(&[], Vec::as_slice)
    }

    /// The last record that a stream has in frames of others.
    pub(crate) fn last_of(&self, stream: &[u8; 16]) -> Option<Point> {
        self.parts(stream).last().map(|part| part.upto)
    }

    /// The same, of every fork.
    pub(crate) fn ends(&self) -> impl Iterator<Item = ([u8; 16], Point)> {
        self.parts.iter().filter_map(|(stream, parts)| Some((*stream, parts.last()?.upto)))
    }

    /// The part in which the first record stands that is not before a place. `is_before` says so of a last record.
    pub(crate) fn part(&self, stream: &[u8; 16], is_before: impl Fn(Point) -> bool) -> Part {
        let found = self.parts(stream).iter().find(|part| !is_before(part.upto)).copied();
        found.unwrap_or_else(|| Part::own(*stream))
    }

    /// A part of a stream, unless it is purged. They come in order, and one that is known changes nothing.
    pub(crate) fn add(&mut self, fork: &Fork, purged: Point) {
        let known = self.last_of(&fork.stream).map_or(0, |last| last.log_offset);
        if fork.upto.log_offset > known.max(purged.log_offset) {
            self.heirs.entry(fork.source).or_default().push(fork.stream);
            let part = Part { stream: fork.source, upto: fork.upto };
            self.parts.entry(fork.stream).or_default().push(part);
        }
    }

    /// The stream is purged up to there.
    pub(crate) fn purge(&mut self, stream: &[u8; 16], upto: Point) {
        self.keep(stream, |part| part.upto.log_offset > upto.log_offset);
    }

    /// Forgets the parts of a stream that are not to be kept.
    fn keep(&mut self, stream: &[u8; 16], is_kept: impl Fn(&Part) -> bool) {
        let Some(parts) = self.parts.get_mut(stream) else { return };
        for gone in parts.extract_if(.., |part| !is_kept(part)) {
            if let Some(heirs) = self.heirs.get_mut(&gone.stream) {
                heirs.retain(|heir| heir != stream);
                if heirs.is_empty() {
                    self.heirs.remove(&gone.stream);
                }
            }
        }
        if parts.is_empty() {
            self.parts.remove(stream);
        }
    }

    /// Forgets what no stream can have: `most` says how far each one came.
    pub(crate) fn limit(&mut self, most: impl Fn(&[u8; 16], Point) -> Point) {
        let forks: Vec<[u8; 16]> = self.parts.keys().copied().collect();
        for fork in forks {
            self.keep(&fork, |part| most(&fork, part.upto).log_offset == part.upto.log_offset);
        }
    }

    /// The forks that have records in the frames of a stream, and the last one that each has there.
    pub(crate) fn heirs(&self, stream: &[u8; 16]) -> Vec<([u8; 16], Point)> {
        let last = |fork| self.parts(fork).iter().find(|part| part.stream == *stream).map(|part| part.upto);
        let heirs = self.heirs.get(stream).into_iter().flatten();
        heirs.filter_map(|fork| Some((*fork, last(fork)?))).collect()
    }

    /// What forks have in the frames of a stream. `purged` says how far each of them is purged.
    pub(crate) fn inherited(&self, stream: &[u8; 16], purged: impl Fn(&[u8; 16]) -> Point) -> Vec<Inherited> {
        let heirs = self.heirs.get(stream).into_iter().flatten();
        let inherited = heirs.filter_map(|fork| {
            let parts = self.parts(fork);
            let k = parts.iter().position(|part| part.stream == *stream)?;
            let before = k.checked_sub(1).and_then(|k| parts.get(k)).map_or(0, |part| part.upto.log_offset);
            let first = before.max(purged(fork).log_offset) + 1;
            let last = parts.get(k)?.upto.log_offset;
            (first <= last).then_some(Inherited { fork: *fork, first, last })
        });
        Inherited::in_order(inherited.collect())
    }

    /// All of it, as the control records that make it, sorted by stream.
    pub(crate) fn all(&self) -> Vec<Fork> {
        let of_each = self.parts.iter().flat_map(|(stream, parts)| {
            parts.iter().map(|part| Fork { stream: *stream, source: part.stream, upto: part.upto })
        });
        let mut all: Vec<Fork> = of_each.collect();
        all.sort_unstable_by_key(|fork| (fork.stream, fork.upto));
        all
    }
}
