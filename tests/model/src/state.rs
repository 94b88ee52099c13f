//! The reference model: the contents of a log and the steps that change them.

use std::collections::{BTreeMap, BTreeSet};

use stratalog::{ProducerId, StreamId};

use crate::payload::RecordId;
use crate::program::STREAMS;
use crate::retention::PerStream;
use crate::violation::Violation;

/// The stream that holds the log-wide cursors. It has no contents.
pub(crate) const LOG_WIDE: u64 = u64::MAX;

/// Returns the streams that can have cursors, in the order in which a cursor is retired from them.
pub(crate) fn cursor_streams() -> impl Iterator<Item = u64> {
    std::iter::once(LOG_WIDE).chain(0..STREAMS)
}

pub(crate) fn stream_id(stream: u64) -> StreamId {
    if stream == LOG_WIDE { StreamId::ALL } else { StreamId::from_u128(u128::from(stream) + 1) }
}

pub(crate) fn producer_id(producer: u64) -> ProducerId {
    ProducerId::from_u128(u128::from(producer) + 77)
}

pub(crate) fn cursor_name(name: u64) -> &'static str {
    ["a", "b"].get(name as usize).copied().unwrap_or("c")
}

/// A record in the model. `seq` is `None` if the append failed before returning a SeqId.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) id: RecordId,
    pub(crate) seq: Option<u64>,
}

/// The contents of one stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Stream {
    /// The record with log offset `n` is at index `n - 1`. Purged or skipped records may be `None`.
    pub(crate) records: Vec<Option<Entry>>,
    /// The last purged log offset.
    pub(crate) purged: u64,
    /// The last log offset inherited through a fork. An observed state only counts unpurged records.
    pub(crate) inherited: u64,
    /// Whether the stream has had records, but none since it was deleted.
    pub(crate) is_deleted: bool,
    /// The last log offset that a deletion has removed. An observed state does not have it.
    pub(crate) last_deleted: u64,
    /// The last log offset before the first record of a fork, which has never had the earlier ones. An observed state does not have it.
    pub(crate) before_fork: u64,
}

impl Stream {
    pub(crate) fn last_offset(&self) -> u64 {
        self.records.len() as u64
    }

    pub(crate) fn get(&self, offset: u64) -> Option<&Entry> {
        self.records.get(offset.checked_sub(1)? as usize)?.as_ref()
    }

    /// Returns the last inherited log offset, or 0 if no inherited record is visible.
    fn last_inherited(&self) -> u64 {
        if self.inherited > self.purged { self.inherited } else { 0 }
    }

    pub(crate) fn visible(&self) -> impl Iterator<Item = (u64, &Entry)> {
        let from = self.purged;
        let rest = self.records.iter().enumerate().skip(from as usize);
        rest.filter_map(|(index, entry)| Some((index as u64 + 1, entry.as_ref()?)))
    }
}

/// A producer's most recent batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProducerState {
    pub(crate) sequence: u64,
    pub(crate) stream: u64,
    pub(crate) first_offset: u64,
    pub(crate) ids: Vec<RecordId>,
    pub(crate) is_deleted: bool,
}

/// The contents of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) streams: Vec<Stream>,
    /// The log offset of each cursor, keyed by stream and name. Those of [`LOG_WIDE`] are always at 0.
    pub(crate) cursors: BTreeMap<(u64, u64), u64>,
    /// The value of each attribute, keyed by stream and key. Keys are named like cursors.
    pub(crate) attributes: BTreeMap<(u64, u64), Vec<u8>>,
    pub(crate) producers: [Option<ProducerState>; 2],
    /// The highest SeqId that must never be assigned again.
    pub(crate) last_seq: u64,
}

/// An atomic change to the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Appends records, optionally with a producer and its sequence number.
    Batch { stream: u64, records: Vec<Entry>, producer_sequence: Option<(u64, u64)> },
    /// Creates or moves a cursor.
    Cursor { stream: u64, name: u64, to: u64 },
    /// Drops a cursor.
    DropCursor { stream: u64, name: u64 },
    /// Sets or removes an attribute.
    Attribute { stream: u64, key: u64, value: Option<Vec<u8>> },
    /// Purges a stream up to and including `to`.
    Purge { stream: u64, to: u64 },
    /// Part of a retention round, which purges each stream by an unknown amount, at most up to its offset.
    /// Before it purges a stream, it creates the log-wide cursors that the stream lacks.
    PartialRetention { upto: PerStream },
    /// Purges a whole stream and removes its attributes. Its log-wide cursors move to its end, and the others to 0.
    Delete { stream: u64 },
    /// Creates `stream` from the records of `source`, starting at `from`.
    Fork { source: u64, stream: u64, from: u64 },
    /// Skips all SeqIds up to and including `seq`.
    SkipSeqIds { seq: u64 },
    /// Skips the log offsets of an empty stream up to and including `offset`.
    SkipOffsets { stream: u64, offset: u64 },
}

impl Default for State {
    fn default() -> Self {
        let streams = (0..STREAMS).map(|_| Stream::default()).collect();
        State {
            streams,
            cursors: BTreeMap::new(),
            attributes: BTreeMap::new(),
            producers: [None, None],
            last_seq: 0,
        }
    }
}

impl State {
    pub(crate) fn stream(&self, stream: u64) -> &Stream {
        &self.streams[stream as usize]
    }

    /// Returns the name and position of each of the stream's own cursors.
    fn own_cursors(&self, stream: u64) -> impl Iterator<Item = (u64, u64)> {
        self.cursors.range((stream, 0)..=(stream, u64::MAX)).map(|((_, name), position)| (*name, *position))
    }

    pub(crate) fn has_own_cursors(&self, stream: u64) -> bool {
        self.own_cursors(stream).next().is_some()
    }

    /// Returns the names of the log-wide cursors that the stream lacks.
    pub(crate) fn missing_cursors(&self, stream: u64) -> Vec<u64> {
        let names = self.own_cursors(LOG_WIDE).map(|(name, _)| name);
        names.filter(|name| !self.cursors.contains_key(&(stream, *name))).collect()
    }

    fn is_log_wide(&self, name: u64) -> bool {
        self.cursors.contains_key(&(LOG_WIDE, name))
    }

    /// Returns whether a fork of the stream would inherit a cursor.
    pub(crate) fn has_inheritable_cursors(&self, stream: u64) -> bool {
        self.own_cursors(stream).any(|(name, _)| !self.is_log_wide(name))
    }

    /// Returns whether the stream has the cursor, and it has not moved past the stream's last deletion.
    fn is_at_deletion(&self, stream: u64, name: u64) -> bool {
        let last_deleted = self.stream(stream).last_deleted;
        let first_passed = last_deleted + u64::from(last_deleted > 0 && self.is_log_wide(name));
        self.cursors.get(&(stream, name)).is_some_and(|position| *position < first_passed)
    }

    pub(crate) fn has_waiting_deletion(&self, stream: u64) -> bool {
        self.own_cursors(stream).any(|(name, _)| self.is_at_deletion(stream, name))
    }

    /// Returns the name and position of each cursor that a deletion of the stream leaves.
    pub(crate) fn cursors_after_deletion(&self, stream: u64) -> BTreeMap<u64, u64> {
        let contents = self.stream(stream);
        let exists = contents.last_offset() > 0 && !contents.is_deleted;
        let own = self.own_cursors(stream).map(|(name, _)| (name, 0));
        let log_wide = self.own_cursors(LOG_WIDE).map(|(name, _)| (name, contents.last_offset()));
        own.chain(log_wide).filter(|(name, _)| exists || self.is_at_deletion(stream, *name)).collect()
    }

    /// Returns the position of the slowest cursor. A log-wide one that the stream lacks is at its purge point.
    pub(crate) fn min_cursor(&self, stream: u64) -> Option<u64> {
        let missing = self.missing_cursors(stream).into_iter().map(|_| self.stream(stream).purged);
        self.own_cursors(stream).map(|(_, position)| position).chain(missing).min()
    }

    /// Checks that no stream is purged past a cursor, which only retention and a deletion may do. A fork can also start after
    /// a cursor that waits at a deletion of its source.
    pub(crate) fn check_purges(&self) -> Result<(), Violation> {
        let mut cursors = self.cursors.iter().filter(|((stream, _), _)| *stream != LOG_WIDE);
        let overtaken = cursors.find(|((stream, _), position)| {
            let Stream { purged, last_deleted, before_fork, .. } = *self.stream(*stream);
            purged > if **position < last_deleted { last_deleted.max(before_fork) } else { **position }
        });
        let Some(((stream, name), position)) = overtaken else { return Ok(()) };
        let actual = format!("cursor {name} at {position}, purged up to {}", self.stream(*stream).purged);
        Err(Violation::new("P6", format!("no purge of stream {stream} beyond a cursor"), actual))
    }

    pub(crate) fn apply(&mut self, step: &Step) {
        match step {
            Step::Batch { stream, records, producer_sequence } => {
                self.streams[*stream as usize].is_deleted = false;
                let entries = &mut self.streams[*stream as usize].records;
                let first_offset = entries.len() as u64 + 1;
                entries.extend(records.iter().copied().map(Some));
                if let Some(last) = records.last().and_then(|record| record.seq) {
                    self.last_seq = self.last_seq.max(last);
                }
                if let Some((producer, sequence)) = *producer_sequence {
                    let ids = records.iter().map(|record| record.id).collect();
                    self.producers[producer as usize] = Some(ProducerState {
                        sequence,
                        stream: *stream,
                        first_offset,
                        ids,
                        is_deleted: false,
                    });
                }
            }
            Step::Cursor { stream, name, to } => {
                self.cursors.insert((*stream, *name), *to);
            }
            Step::DropCursor { stream, name } => {
                self.cursors.remove(&(*stream, *name));
            }
            Step::Attribute { stream, key, value: Some(value) } => {
                self.attributes.insert((*stream, *key), value.clone());
            }
            Step::Attribute { stream, key, value: None } => {
                self.attributes.remove(&(*stream, *key));
            }
            Step::Purge { stream, to } => {
                let purged = &mut self.streams[*stream as usize].purged;
                *purged = (*purged).max(*to);
            }
            Step::PartialRetention { .. } => {}
            Step::Delete { stream } => {
                let last_offset = self.stream(*stream).last_offset();
                let kept = self.cursors_after_deletion(*stream);
                self.streams[*stream as usize].purged = last_offset;
                self.streams[*stream as usize].last_deleted = last_offset;
                self.streams[*stream as usize].is_deleted = last_offset > 0;
                self.producers
                    .iter_mut()
                    .flatten()
                    .for_each(|last| last.is_deleted |= last.stream == *stream);
                self.cursors.retain(|(owner, _), _| owner != stream);
                self.cursors.extend(kept.into_iter().map(|(name, position)| ((*stream, name), position)));
                self.attributes.retain(|(owner, _), _| owner != stream);
            }
            Step::Fork { source, stream, from } => {
                let parent = self.stream(*source).clone();
                let cursors: Vec<_> =
                    self.own_cursors(*source).filter(|(name, _)| !self.is_log_wide(*name)).collect();
                let purged = parent.purged.max(from - 1);
                for (name, position) in cursors {
                    let position = if position < parent.purged { position } else { purged };
                    self.cursors.insert((*stream, name), position);
                }
                let inherited = parent.last_offset();
                self.streams[*stream as usize] = Stream { purged, inherited, before_fork: purged, ..parent };
            }
            Step::SkipSeqIds { seq } => self.last_seq = self.last_seq.max(*seq),
            Step::SkipOffsets { stream, offset } => {
                let contents = &mut self.streams[*stream as usize];
                contents.records.resize(*offset as usize, None);
                contents.purged = *offset;
                contents.is_deleted = false;
                let cursors = self.cursors.iter_mut().filter(|((owner, _), _)| owner == stream);
                cursors.for_each(|(_, position)| *position = *offset);
                self.last_seq = self.last_seq.max(*offset);
            }
        }
    }

    /// Applies a step that may or may not have taken effect, taking any unknown outcome from `observed`.
    pub(crate) fn apply_as_observed(&mut self, step: &Step, observed: &State) {
        self.apply(step);
        if let Step::PartialRetention { upto } = step {
            for (stream, upto) in (0..STREAMS).zip(upto) {
                let before = self.stream(stream).purged;
                if *upto <= before {
                    continue;
                }
                let to = observed.stream(stream).purged.min(*upto);
                for name in self.missing_cursors(stream) {
                    // The cursor may survive without the purge, but the purge never without the cursor.
                    if to > before || observed.cursors.contains_key(&(stream, name)) {
                        self.apply(&Step::Cursor { stream, name, to: before });
                    }
                }
                self.apply(&Step::Purge { stream, to });
            }
        }
    }

    /// Returns the numbers of the records that were purged from every stream that had them.
    pub(crate) fn dead_records(&self) -> BTreeSet<u64> {
        let all = self.streams.iter().flat_map(|stream| stream.records.iter().flatten());
        let mut dead: BTreeSet<u64> = all.map(|entry| entry.id.number).collect();
        for (_, entry) in self.streams.iter().flat_map(Stream::visible) {
            dead.remove(&entry.id.number);
        }
        dead
    }

    /// Describes the first difference from `observed` that is visible to a reader, if any.
    pub(crate) fn difference(&self, observed: &State) -> Option<String> {
        for (n, (expected, actual)) in self.streams.iter().zip(&observed.streams).enumerate() {
            if (expected.last_offset(), expected.purged) != (actual.last_offset(), actual.purged) {
                return Some(format!(
                    "stream {n}: expected {} records, {} of them purged, found {} and {}",
                    expected.last_offset(),
                    expected.purged,
                    actual.last_offset(),
                    actual.purged
                ));
            }
            if expected.is_deleted != actual.is_deleted {
                return Some(format!("stream {n}: expected is_deleted to be {}", expected.is_deleted));
            }
            if expected.last_inherited() != actual.inherited {
                return Some(format!(
                    "stream {n}: expected inherited records up to log offset {}, found {}",
                    expected.last_inherited(),
                    actual.inherited
                ));
            }
            for ((offset, expected), (_, actual)) in expected.visible().zip(actual.visible()) {
                let same_seq = expected.seq.is_none() || expected.seq == actual.seq;
                if expected.id != actual.id || !same_seq {
                    return Some(format!(
                        "stream {n}, log offset {offset}: expected {expected:?}, found {actual:?}"
                    ));
                }
            }
        }
        if self.attributes != observed.attributes {
            return Some(format!(
                "expected attributes {:?}, found {:?}",
                self.attributes, observed.attributes
            ));
        }
        (self.cursors != observed.cursors)
            .then(|| format!("expected cursors {:?}, found {:?}", self.cursors, observed.cursors))
    }

    /// Describes why this state does not match `observed`.
    pub(crate) fn explain(&self, observed: &State) -> String {
        let seq_mismatch =
            || format!("expected a last SeqId of at least {}, found {}", self.last_seq, observed.last_seq);
        self.difference(observed).unwrap_or_else(seq_mismatch)
    }

    /// Copies unknown SeqIds from a matching observed state.
    pub(crate) fn fill_seq_ids(&mut self, observed: &State) {
        for (expected, actual) in self.streams.iter_mut().zip(&observed.streams) {
            for (expected, actual) in expected.records.iter_mut().zip(&actual.records) {
                if let (Some(expected), Some(actual)) = (expected, actual) {
                    expected.seq = actual.seq;
                }
            }
        }
        self.last_seq = self.last_seq.max(observed.last_seq);
    }
}
