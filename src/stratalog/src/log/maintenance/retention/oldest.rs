//! Purges the oldest records, by the control records of any purge.

use std::collections::HashMap;

use super::log_size::LogSize;
use crate::error::Result;
use crate::format::control::{Control, Point};
use crate::ids::StreamId;
use crate::log::metadata::purge::purge_upto;
use crate::log::reader::by_time::readable;
use crate::log::state::LogState;
use crate::segment::Segment;

/// Purges that are committed together, by one sync. No cursor is made meanwhile.
const TOGETHER: usize = 256;

/// What is to go.
#[derive(Debug, Default)]
pub(super) struct Beyond {
    /// Everything before this SeqId, up to the places below.
    before: u64,
    /// Each stream up to here, once there is time and no cursor before it.
    places: HashMap<[u8; 16], Point>,
    log_size: LogSize,
}

/// What became of records.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Dropped {
    pub(super) records: u64,
    /// Of them, those that a cursor had not passed.
    pub(super) unapplied: u64,
}

/// One look for what is to go.
pub(super) struct Oldest<'a> {
    pub(super) log: &'a LogState,
    /// Whatever cursors say. Otherwise no purge passes one.
    pub(super) past_cursors: bool,
    /// No other stream.
    pub(super) only: Option<StreamId>,
    pub(super) beyond: &'a mut Beyond,
    /// Then the rest is left to the next look.
    pub(super) is_enough: &'a dyn Fn() -> bool,
    pub(super) dropped: Dropped,
}

impl Oldest<'_> {
    /// Marks everything but the newest `limit` live bytes for purging. Returns `false` if another round is needed.
    pub(super) fn find_bytes(&mut self, limit: u64) -> Result<bool> {
        let Beyond { places, log_size, .. } = &mut *self.beyond;
        let is_current = log_size.update(self.log, limit, places, self.is_enough)?;
        let cutoff = log_size.cutoff();
        Ok((cutoff <= self.beyond.before || self.find_before(cutoff)?) && is_current)
    }

    fn looked_at(&self, segment: &Segment) -> bool {
        segment.end_seq() <= self.beyond.before
    }

    /// The stream goes up to a place.
    pub(super) fn add(&mut self, stream: [u8; 16], upto: Point) {
        if self.only.is_none_or(|only| *only.as_bytes() == stream) {
            let place = self.beyond.places.entry(stream).or_default();
            *place = (*place).max(upto);
        }
    }

    /// Everything before SeqId `end` goes. False if a segment is left.
    pub(super) fn find_before(&mut self, end: u64) -> Result<bool> {
        let segments = self.log.core.snapshot();
        for segment in segments.iter().take_while(|segment| segment.base() < end) {
            if self.looked_at(segment) {
                continue;
            }
            self.find_in(segment, end)?;
            if (self.is_enough)() {
                return Ok(self.beyond.before >= end);
            }
        }
        Ok(true)
    }

    /// Everything in a segment before SeqId `end` goes.
    fn find_in(&mut self, segment: &Segment, end: u64) -> Result<()> {
        let end = end.min(segment.end_seq());
        let found = segment.look().and_then(|open| {
            open.last_before(end, |stream, place| {
                self.add(stream, place);
                let forks = self.log.core.metadata.read().forks().heirs(&stream);
                forks.into_iter().for_each(|(fork, last)| self.add(fork, place.min(last)));
            })
        });
        readable(self.log, segment, found.map(Some))?;
        self.beyond.before = self.beyond.before.max(end);
        Ok(())
    }

    /// Purges what was found, the oldest first. False if anything is left that could be purged.
    pub(super) fn purge(&mut self) -> Result<bool> {
        let metadata = &self.log.core.metadata;
        self.beyond.places.retain(|stream, upto| {
            upto.log_offset > metadata.purged(StreamId::from_bytes(*stream)).log_offset
        });
        let may_go = |stream: &[u8; 16]| {
            let control_state = metadata.read();
            let least = control_state.least_cursor(stream).map(|(_, least)| least);
            self.past_cursors
                || least.is_none_or(|least| least > control_state.purged(stream).unwrap_or_default())
        };
        let places = self.beyond.places.iter().filter(|(stream, _)| may_go(stream));
        let mut places: Vec<([u8; 16], Point)> = places.map(|(stream, upto)| (*stream, *upto)).collect();
        places.sort_unstable_by_key(|(stream, upto)| (upto.seq, *stream));
        for (k, together) in places.chunks(TOGETHER).enumerate() {
            if k > 0 && (self.is_enough)() {
                return Ok(false);
            }
            let excluded = metadata.exclude_cursors_and_purges();
            let mut dropped = self.dropped;
            let mut controls = Vec::with_capacity(together.len());
            for (stream, upto) in together {
                controls.extend(self.one(StreamId::from_bytes(*stream), *upto, &mut dropped)?);
            }
            self.log.appender.controls(&self.log.core, controls)?;
            self.dropped = dropped;
            drop(excluded);
        }
        Ok(true)
    }

    fn one(&self, stream: StreamId, upto: Point, dropped: &mut Dropped) -> Result<Option<Control>> {
        let metadata = &self.log.core.metadata;
        let least = metadata.read().least_cursor(stream.as_bytes()).map(|(_, at)| at);
        let passed = least.filter(|least| least.seq < upto.seq);
        let control = match passed {
            Some(least) if !self.past_cursors => purge_upto(self.log, stream, least)?,
            _ => Some(Control::Purge { stream: *stream.as_bytes(), upto }),
        };
        let before = metadata.purged(stream).log_offset;
        let end = control.as_ref().map_or(before, |control| control.point().log_offset);
        dropped.records += end.saturating_sub(before);
        let applied = passed.map_or(end, |least| least.log_offset);
        dropped.unapplied += end.saturating_sub(applied.max(before));
        Ok(control.filter(|_| end > before))
    }
}
