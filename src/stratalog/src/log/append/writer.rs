//! Frames into the active segment, and from one segment to the next.
//!
//! Crash order within a group: frames are written, then synced (`Durability::Sync`), then published to
//! readers; waiters are told after that. A new segment is begun only when the one before it is durable
//! (`Sync`), and gets its name, durably, before it holds a frame.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::control::Control;
use crate::format::segment_header::SegmentHeader;
use crate::log::append::active::{Active, Failure};
use crate::log::append::group::{CommitGroup, Roll};
use crate::log::append::zeros::Zeros;
use crate::log::core::LogCore;
use crate::log::maintenance::spare::NAME as SPARE;
use crate::segment::{Segment, names};
use crate::sync::Instant;

/// How far a group came.
pub(crate) struct Written {
    /// The SeqId after the last one committed.
    pub(crate) next_seq: u64,
    /// Bytes of the group up to there.
    pub(crate) bytes: usize,
    /// How long the last sync took, if there was one.
    pub(crate) synced_in: Option<Duration>,
    pub(crate) failure: Option<Failure>,
}

/// Writes, syncs and publishes. One at a time does: the leader, or a direct append while no thread leads.
pub(crate) struct GroupWriter<'a> {
    pub(crate) core: &'a LogCore,
}

impl GroupWriter<'_> {
    /// Writes a group and makes it committed.
    pub(crate) fn write_group(
        &self,
        active: &mut Option<Active>,
        group: &CommitGroup,
        process: Result<()>,
    ) -> Written {
        let next_seq = self.core.watermarks.committed() + 1;
        let mut written = Written { next_seq, bytes: 0, synced_in: None, failure: None };
        if group.bytes.is_empty() {
            written.next_seq = group.next_seq.max(written.next_seq);
            return written;
        }
        if let Err(error) = process {
            written.failure = Some(Failure { error, poison: true });
            return written;
        }
        if let Err(failure) = self.write_parts(active, group, &mut written) {
            written.failure = Some(failure);
        }
        self.count(group.records, written.bytes as u64);
        written
    }

    /// Writes the part of a group that goes into each segment.
    fn write_parts(
        &self,
        active: &mut Option<Active>,
        group: &CommitGroup,
        written: &mut Written,
    ) -> Result<(), Failure> {
        let mut rolls = group.rolls.iter().peekable();
        while written.bytes < group.bytes.len() {
            let roll = rolls.next_if(|roll| roll.at == written.bytes);
            if let Some(roll) = roll {
                self.roll(active, roll)?;
            }
            let end = rolls.peek().map_or(group.bytes.len(), |roll| roll.at);
            let next_seq = rolls.peek().map_or(group.next_seq, |roll| roll.before);
            let Some(part) = group.bytes.get(written.bytes..end).filter(|part| !part.is_empty()) else {
                return Err(Failure::internal("the segments of a group begin out of order"));
            };
            let synced_in = self.write_part(active, part, next_seq, group);
            written.synced_in = synced_in.map_err(|failure| failure.after(roll))?;
            (written.bytes, written.next_seq) = (end, next_seq);
        }
        Ok(())
    }

    /// Something was written; the checkpoint may be due.
    pub(crate) fn count(&self, records: u64, bytes: u64) {
        self.core.counters.group(records, bytes);
        if self.core.checkpoint_trigger.add(bytes) {
            self.core.maintenance.notify();
        }
    }

    fn write_part(
        &self,
        active: &mut Option<Active>,
        part: &[u8],
        next_seq: u64,
        group: &CommitGroup,
    ) -> Result<Option<Duration>, Failure> {
        let Some(active) = active else {
            return Err(Failure::internal("no segment to write to"));
        };
        let sync = self.core.syncs_each_group();
        let written =
            if sync { active.put_for_sync(part) } else { active.put(part, active.position, part.len()) };
        written.map_err(|e| active.write_failed(self.core, e))?;
        active.position += part.len() as u64;
        let mut synced_in = None;
        if sync {
            self.core.counters.synced(1);
            let (begun, name) = (Instant::now(), active.segment.name());
            active.file.sync().map_err(|e| Failure { error: Error::io("sync", name, e), poison: true })?;
            synced_in = Some(begun.elapsed());
            self.core.watermarks.synced(next_seq - 1);
        }
        let controls = group.controls_before(next_seq);
        if controls.iter().any(|(_, control)| matches!(control, Control::Fork(_))) {
            // Before its own records are seen: a reader would miss those that the fork has from before.
            self.core.metadata.apply(controls);
        }
        self.publish(active, next_seq)?;
        Ok(synced_in)
    }

    /// What was written so far is committed: readers see it.
    pub(crate) fn publish(&self, active: &Active, next_seq: u64) -> Result<(), Failure> {
        let is_promised = self.core.syncs_each_group();
        let watermarks = &self.core.watermarks;
        let published =
            watermarks.publish(&active.segment, (&active.open, active.position), next_seq, is_promised);
        published.map_err(Failure::internal)
    }

    /// Begins a new segment.
    fn roll(&self, active: &mut Option<Active>, roll: &Roll) -> Result<(), Failure> {
        let harmless = |error| Failure { error, poison: false };
        let fatal = |operation, file: &str, e| Failure { error: Error::io(operation, file, e), poison: true };
        let (core, storage) = (self.core, self.core.storage());
        let name = names::segment(roll.base);
        let syncs = core.unsynced.make_room(&core.watermarks);
        core.counters.synced(syncs.map_err(|error| Failure { error, poison: true })?);
        let replaced = core.unsynced.replace(roll.base);
        // The slot is held until the file has its own name: no other may be put under this one.
        let mut slot = core.preallocator.slot();
        let take = || {
            if roll.control_only {
                core.reserve.set_control_segment_started();
                core.reserve.with_fallback(|| core.preallocator.take(&mut slot, storage, roll.capacity))
            } else {
                core.take_spare_for_appends(&mut slot, roll.capacity)
            }
        };
        let spare = core.context.with_descriptor(take).map_err(harmless)?;
        let file = spare.file;
        let header = SegmentHeader {
            log_id: core.context.own_log_id(),
            base: roll.base,
            durable_upto: core.watermarks.durable(),
            created_micros: roll.unix_micros,
            salt: roll.salt,
            rewritten: false,
            compacted: false,
            recycled: spare.recycled,
            end: 0,
        };
        file.write_at(&header.encode(), 0).map_err(|e| harmless(Error::io("write", SPARE, e)))?;
        file.sync().map_err(|e| fatal("sync", SPARE, e))?;
        let named = storage.rename(SPARE, &name).map_err(|e| harmless(Error::io("rename", SPARE, e)));
        named.map_err(|failure| failure.after(Some(roll)))?;
        if let Some(replaced) = replaced {
            replaced.done();
        }
        drop(slot);
        storage.sync_directory().map_err(|e| fatal("sync directory", &storage.name(), e))?;
        core.counters.synced(2);

        let begun = Segment::begun(&core.context, roll.base);
        let (segment, open) = begun.map_err(|error| harmless(error).after(Some(roll)))?;
        let segment = Arc::new(segment);
        if !core.syncs_each_group() {
            core.unsynced.push(Arc::clone(&segment), Arc::clone(&file));
        }
        core.segments.push(Arc::clone(&segment));
        // What was a segment before is written already, but for what may be left at its end.
        let zeros = if spare.recycled { Zeros::NONE } else { Zeros::before(file.as_ref(), spare.capacity) };
        *active = Some(Active { segment, open, file, position: DATA_START, zeros });
        core.maintenance.notify();
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::options::Durability;
    use crate::storage::MemoryStorage;
    use crate::{Batch, Log, Maintenance, Options, StreamId};

    /// Without threads: none of them has the active segment when a test wants it.
    fn log(durability: Durability) -> Log {
        let options = Options::new().durability(durability).maintenance(Maintenance::Caller);
        let log = options.open_storage(Arc::new(MemoryStorage::new())).unwrap();
        log.append(StreamId::from_u128(1), &Batch::one(b"before")).unwrap();
        log
    }

    fn roll(at: usize, base: u64) -> Roll {
        Roll { at, before: base, base, salt: 1, capacity: 1 << 16, unix_micros: 0, control_only: false }
    }

    #[test]
    fn a_group_whose_segments_begin_out_of_order_stops_the_log_and_shows_nothing() {
        for rolls in [vec![roll(0, 2), roll(0, 3)], vec![roll(0, 2), roll(64, 3), roll(32, 4)]] {
            let log = log(Durability::Sync);
            let mut group = CommitGroup::default();
            (group.bytes, group.rolls, group.next_seq) = (vec![0; 128], rolls, 9);
            let written = GroupWriter { core: &log.state().core }.write_group(&mut None, &group, Ok(()));
            let failure = written.failure.unwrap();
            assert!(failure.poison && matches!(failure.error, Error::Internal(_)), "{}", failure.error);
            assert!(written.next_seq < group.next_seq && log.committed().0 < 4);
        }
    }

    #[test]
    fn nothing_is_published_backwards_or_before_it_is_durable() {
        for durability in [Durability::Sync, Durability::Buffered] {
            let log = log(durability);
            let state = log.state();
            let writer = GroupWriter { core: &state.core };
            let active = state.appender.lock().place.active.take().unwrap();
            for (next_seq, allowed) in
                [(0, false), (1, false), (2, true), (3, durability != Durability::Sync)]
            {
                let published = writer.publish(&active, next_seq);
                assert_eq!(published.is_ok(), allowed, "{next_seq} under {durability:?}");
                assert!(published.err().is_none_or(|failure| failure.poison));
            }
            state.appender.lock().place.active = Some(active);
        }
    }
}
