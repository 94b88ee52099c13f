//! Frames into the active segment, and from one segment to the next.
//!
//! Crash order within a group: frames are written, then synced (`Durability::Sync`), then published to
//! readers; waiters are told after that. A new segment is begun only when the one before it is durable
//! (`Sync`), and gets its name, durably, before it holds a frame.
//!
//! Zeros that a group brings along for the groups after it.
//!
//! A block that was reserved and never written costs a sync more than its bytes: the file system's journal is
//! written, too. So the group that reaches such blocks writes zeros into the next ones, and its one sync pays for
//! all of them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::control::Control;
use crate::format::segment_header::SegmentHeader;
use crate::log::inner::LogInner;
use crate::log::write::staging::{CommitGroup, SegmentRoll};
use crate::segment::names::{self, SPARE};
use crate::segment::{OpenSegment, Segment};
use crate::storage::StorageFile;
use crate::sync::Instant;

/// Up to here a copy into the map is the cheaper write, where no sync follows each one.
const MAX_MAPPED_WRITE_BYTES: usize = 8 << 10;

/// At a time, at most.
const MAX_FILL_BYTES: usize = 256 << 10;

/// At a time, at least. What comes next is four times what there is: a short session writes few zeros.
const MIN_FILL_BYTES: u64 = 16 << 10;
const FILL_GROWTH_FACTOR: u64 = 4;

/// A group of more bytes than this brings no zeros: they would take longer than they save.
const LARGE_GROUP_BYTES: usize = 64 << 10;

/// Files are written in blocks of this size, or of a part of it.
const BLOCK_BYTES: u64 = 4 << 10;

/// Written by one call: the page cache then keeps them in large pieces, which are faster to write to and to read.
static ZEROS: [u8; MAX_FILL_BYTES] = [0; MAX_FILL_BYTES];

/// How far a group came.
pub(crate) struct WriteProgress {
    /// The SeqId after the last one committed.
    pub(crate) next_seq: u64,
    /// Bytes of the group up to there.
    pub(crate) bytes: usize,
    /// How long the last sync took, if there was one.
    pub(crate) sync_time: Option<Duration>,
    pub(crate) failure: Option<WriteFailure>,
}

/// Writes, syncs and publishes. One at a time does: the leader, or a direct append while no thread leads.
pub(crate) struct GroupWriter<'a> {
    pub(crate) log: &'a LogInner,
}

impl GroupWriter<'_> {
    /// Writes a group and makes it committed.
    pub(crate) fn write_group(
        &self,
        active: &mut Option<ActiveSegment>,
        group: &CommitGroup,
        process: Result<()>,
    ) -> WriteProgress {
        let next_seq = self.log.watermarks.committed() + 1;
        let mut written = WriteProgress { next_seq, bytes: 0, sync_time: None, failure: None };
        if group.bytes.is_empty() {
            written.next_seq = group.next_seq.max(written.next_seq);
            return written;
        }
        if let Err(error) = process {
            written.failure = Some(WriteFailure { error, poison: true });
            return written;
        }
        if let Err(failure) = self.write_parts(active, group, &mut written) {
            written.failure = Some(failure);
        }
        self.record_write(group.records, written.bytes as u64);
        written
    }

    /// Writes the part of a group that goes into each segment.
    fn write_parts(
        &self,
        active: &mut Option<ActiveSegment>,
        group: &CommitGroup,
        written: &mut WriteProgress,
    ) -> Result<(), WriteFailure> {
        let mut rolls = group.rolls.iter().peekable();
        while written.bytes < group.bytes.len() {
            let roll = rolls.next_if(|roll| roll.offset == written.bytes);
            if let Some(roll) = roll {
                self.roll(active, roll)?;
            }
            let end = rolls.peek().map_or(group.bytes.len(), |roll| roll.offset);
            let next_seq = rolls.peek().map_or(group.next_seq, |roll| roll.previous_end);
            let Some(part) = group.bytes.get(written.bytes..end).filter(|part| !part.is_empty()) else {
                return Err(WriteFailure::internal("the segments of a group begin out of order"));
            };
            let synced_in = self.write_part(active, part, next_seq, group);
            written.sync_time = synced_in.map_err(|failure| failure.poison_if_gap(roll))?;
            (written.bytes, written.next_seq) = (end, next_seq);
        }
        Ok(())
    }

    /// Something was written; the checkpoint may be due.
    pub(crate) fn record_write(&self, records: u64, bytes: u64) {
        self.log.counters.record_group(records, bytes);
        if self.log.checkpoint_trigger.add(bytes) {
            self.log.maintenance.notify();
        }
    }

    fn write_part(
        &self,
        active: &mut Option<ActiveSegment>,
        part: &[u8],
        next_seq: u64,
        group: &CommitGroup,
    ) -> Result<Option<Duration>, WriteFailure> {
        let Some(active) = active else {
            return Err(WriteFailure::internal("no segment to write to"));
        };
        let sync = self.log.syncs_each_group();
        let written = if sync {
            active.write_before_sync(part)
        } else {
            active.write_buffered(part, active.position, part.len())
        };
        written.map_err(|e| active.roll_back_write(self.log, e))?;
        active.position += part.len() as u64;
        let mut synced_in = None;
        if sync {
            self.log.counters.record_syncs(1);
            let (begun, name) = (Instant::now(), active.segment.name());
            active
                .file
                .sync()
                .map_err(|e| WriteFailure { error: Error::io("sync", name, e), poison: true })?;
            synced_in = Some(begun.elapsed());
            self.log.watermarks.advance_durable(next_seq - 1);
        }
        let controls = group.controls_before(next_seq);
        if controls.iter().any(|(_, control)| matches!(control, Control::Fork(_))) {
            // Before its own records are seen: a reader would miss those that the fork has from before.
            self.log.metadata.apply(controls);
        }
        self.publish(active, next_seq)?;
        Ok(synced_in)
    }

    /// What was written so far is committed: readers see it.
    pub(crate) fn publish(&self, active: &ActiveSegment, next_seq: u64) -> Result<(), WriteFailure> {
        let is_promised = self.log.syncs_each_group();
        let watermarks = &self.log.watermarks;
        let published =
            watermarks.publish(&active.segment, (&active.open, active.position), next_seq, is_promised);
        published.map_err(WriteFailure::internal)
    }

    /// Begins a new segment.
    fn roll(&self, active: &mut Option<ActiveSegment>, roll: &SegmentRoll) -> Result<(), WriteFailure> {
        let harmless = |error| WriteFailure { error, poison: false };
        let fatal =
            |operation, file: &str, e| WriteFailure { error: Error::io(operation, file, e), poison: true };
        let (log, storage) = (self.log, self.log.storage());
        let name = names::segment(roll.base);
        let syncs = log.unsynced.sync_excess(&log.watermarks);
        log.counters.record_syncs(syncs.map_err(|error| WriteFailure { error, poison: true })?);
        let replaced = log.unsynced.begin_replace(roll.base);
        // The slot is held until the file has its own name: no other may be put under this one.
        let mut slot = log.allocator.lock_spare();
        let take = || {
            if roll.control_only {
                log.reserve.set_control_segment_started();
                log.reserve.with_fallback(|| log.allocator.allocate(&mut slot, storage, roll.capacity))
            } else {
                log.allocate_for_appends(&mut slot, roll.capacity)
            }
        };
        let spare = log.context.with_descriptor(take).map_err(harmless)?;
        let file = spare.file;
        let header = SegmentHeader {
            log_id: log.context.writer_log_id(),
            base: roll.base,
            durable_upto: log.watermarks.durable(),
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
        named.map_err(|failure| failure.poison_if_gap(Some(roll)))?;
        if let Some(replaced) = replaced {
            replaced.finish();
        }
        drop(slot);
        storage.sync_directory().map_err(|e| fatal("sync directory", &storage.name(), e))?;
        log.counters.record_syncs(2);

        let begun = Segment::open_active(&log.context, roll.base);
        let (segment, open) = begun.map_err(|error| harmless(error).poison_if_gap(Some(roll)))?;
        let segment = Arc::new(segment);
        if !log.syncs_each_group() {
            log.unsynced.push(Arc::clone(&segment), Arc::clone(&file));
        }
        log.segments.push(Arc::clone(&segment));
        // What was a segment before is written already, but for what may be left at its end.
        let zeros = if spare.recycled {
            ZeroFiller::DISABLED
        } else {
            ZeroFiller::new(file.as_ref(), spare.capacity)
        };
        *active = Some(ActiveSegment { segment, open, file, position: DATA_START, zero_filler: zeros });
        log.maintenance.notify();
        Ok(())
    }
}

/// The active segment, written to by the leader; or under the lock of the write state, while no thread leads.
#[derive(Debug)]
pub(crate) struct ActiveSegment {
    pub(crate) segment: Arc<Segment>,
    pub(crate) open: Arc<OpenSegment>,
    pub(crate) file: Arc<dyn StorageFile>,
    pub(crate) position: u64,
    /// For the groups after this one.
    pub(crate) zero_filler: ZeroFiller,
}

/// Why a group or a batch was not committed.
#[derive(Debug)]
pub(crate) struct WriteFailure {
    pub(crate) error: Error,
    /// Nothing can say any more what is on the disk.
    pub(crate) poison: bool,
}

impl WriteFailure {
    /// A rule of this log was broken: it stops before anything is shown.
    fn internal(what: &'static str) -> Self {
        WriteFailure { error: Error::Internal(what), poison: true }
    }

    /// It came once the segment of this roll may have had its name. After SeqIds that were passed over, none of
    /// those may be given out then: what gets them would be taken for freed.
    fn poison_if_gap(mut self, roll: Option<&SegmentRoll>) -> Self {
        self.poison |= roll.is_some_and(|roll| roll.previous_end < roll.base);
        self
    }
}

impl ActiveSegment {
    /// Writes what a sync follows at once, and zeros after it where they are due.
    fn write_before_sync(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.position)?;
        self.zero_filler.write(self.file.as_ref(), bytes.len(), self.position + bytes.len() as u64);
        Ok(())
    }

    /// Writes a part of `whole` bytes where no sync is waited for, the way that is cheaper for those. A few bytes in a page
    /// that was just written cost less by a call, too: a store would make the system look after that page once more.
    fn write_buffered(&self, bytes: &[u8], position: u64, whole: usize) -> io::Result<()> {
        if whole <= MAX_MAPPED_WRITE_BYTES {
            self.file.store_at(bytes, position)
        } else {
            self.file.write_at(bytes, position)
        }
    }

    /// No frame is written over what a failed write left: the next one begins a new segment, and where that
    /// begins, this one ends. What it left is cut off, durably so. Where no sync is waited for, a follower would take a
    /// whole frame for a committed one; and once the segment is freed, they would pass for records that were never
    /// purged.
    fn roll_back_write(&self, log: &LogInner, e: io::Error) -> WriteFailure {
        let mut cut = self.file.set_len(self.position);
        if log.syncs_each_group() {
            cut = cut.and_then(|()| self.file.sync());
        } else {
            // A sync here could take the news of a failure from one that is under way.
            log.unsynced.mark_truncated(self.segment.base());
        }
        WriteFailure { error: Error::io("write", self.segment.name(), e), poison: cut.is_err() }
    }

    /// The head last: a follower takes a frame for whole once it stands there.
    pub(crate) fn write_frame(
        &mut self,
        log: &LogInner,
        head: &[u8],
        body: &[u8],
    ) -> Result<(), WriteFailure> {
        let whole = head.len() + body.len();
        let stored = self
            .write_buffered(body, self.position + head.len() as u64, whole)
            .and_then(|()| self.write_buffered(head, self.position, whole));
        stored.map_err(|e| self.roll_back_write(log, e))?;
        self.position += (head.len() + body.len()) as u64;
        Ok(())
    }
}

/// What was written of the active segment, zeros included.
#[derive(Debug)]
pub(crate) struct ZeroFiller {
    /// Every block before this position was written.
    written: u64,
    /// Where the file ends.
    capacity: u64,
}

impl ZeroFiller {
    /// For a file that gains nothing by zeros.
    const DISABLED: ZeroFiller = ZeroFiller { written: u64::MAX, capacity: 0 };

    /// For a new file of `capacity` bytes that are synced group by group.
    pub(crate) fn new(file: &dyn StorageFile, capacity: u64) -> ZeroFiller {
        if file.needs_zero_fill() { ZeroFiller { written: 0, capacity } } else { ZeroFiller::DISABLED }
    }

    /// Writes the zeros that a group of `len` bytes brings, which ends at `end`. After a failure there are no more: the
    /// sync that follows decides about the group.
    pub(crate) fn write(&mut self, file: &dyn StorageFile, len: usize, end: u64) {
        let due = self.due(len, end) as usize;
        let zeros = ZEROS.get(..due).unwrap_or(&ZEROS);
        if !zeros.is_empty() && file.write_at(zeros, end).is_err() {
            *self = ZeroFiller::DISABLED;
        }
    }

    /// How many they are; they count as written then.
    fn due(&mut self, len: usize, end: u64) -> u64 {
        if end <= self.written {
            return 0;
        }
        let most = if len > LARGE_GROUP_BYTES {
            0
        } else {
            end.saturating_mul(FILL_GROWTH_FACTOR).clamp(MIN_FILL_BYTES, MAX_FILL_BYTES as u64)
        };
        self.written = ((end + most) / BLOCK_BYTES * BLOCK_BYTES).clamp(end, self.capacity.max(end));
        self.written - end
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::log::Log;
    use crate::options::Durability;
    use crate::storage::MemoryStorage;
    use crate::{Batch, Maintenance, Options, StreamId};

    /// Without threads: none of them has the active segment when a test wants it.
    fn log(durability: Durability) -> Log {
        let options = Options::new().durability(durability).maintenance(Maintenance::Caller);
        let log = options.open_storage(Arc::new(MemoryStorage::new())).unwrap();
        log.append(StreamId::from_u128(1), &Batch::one(b"before")).unwrap();
        log
    }

    fn roll(at: usize, base: u64) -> SegmentRoll {
        SegmentRoll {
            offset: at,
            previous_end: base,
            base,
            salt: 1,
            capacity: 1 << 16,
            unix_micros: 0,
            control_only: false,
        }
    }

    #[test]
    fn a_group_whose_segments_begin_out_of_order_stops_the_log_and_shows_nothing() {
        for rolls in [vec![roll(0, 2), roll(0, 3)], vec![roll(0, 2), roll(64, 3), roll(32, 4)]] {
            let log = log(Durability::Sync);
            let mut group = CommitGroup::default();
            (group.bytes, group.rolls, group.next_seq) = (vec![0; 128], rolls, 9);
            let written = GroupWriter { log: log.inner() }.write_group(&mut None, &group, Ok(()));
            let failure = written.failure.unwrap();
            assert!(failure.poison && matches!(failure.error, Error::Internal(_)), "{}", failure.error);
            assert!(written.next_seq < group.next_seq && log.committed().0 < 4);
        }
    }

    #[test]
    fn nothing_is_published_backwards_or_before_it_is_durable() {
        for durability in [Durability::Sync, Durability::Buffered] {
            let log = log(durability);
            let state = log.inner();
            let writer = GroupWriter { log: state };
            let active = state.appender.lock().target.active.take().unwrap();
            for (next_seq, allowed) in
                [(0, false), (1, false), (2, true), (3, durability != Durability::Sync)]
            {
                let published = writer.publish(&active, next_seq);
                assert_eq!(published.is_ok(), allowed, "{next_seq} under {durability:?}");
                assert!(published.err().is_none_or(|failure| failure.poison));
            }
            state.appender.lock().target.active = Some(active);
        }
    }

    const CAPACITY: u64 = 64 << 20;

    fn zeros() -> ZeroFiller {
        ZeroFiller { written: 0, capacity: CAPACITY }
    }

    #[test]
    fn blocks_that_were_written_get_no_zeros_again() {
        let (mut zeros, mut end, mut written, mut times) = (zeros(), BLOCK_BYTES, BLOCK_BYTES, 0);
        while end + 5_000 < CAPACITY {
            end += 5_000;
            let more = zeros.due(5_000, end);
            assert_eq!(more > 0, end > written, "at {end}");
            if more > 0 {
                (written, times) = (end + more, times + 1);
            }
            assert!(written >= end && written <= CAPACITY);
        }
        assert!(times < 2 * CAPACITY / MAX_FILL_BYTES as u64, "{times}");
    }

    #[test]
    fn a_large_group_and_a_full_segment_get_none() {
        assert!(zeros().due(LARGE_GROUP_BYTES + 1, 1 << 20) == 0);
        assert!(zeros().due(5_000, CAPACITY) == 0);
        assert_eq!(zeros().due(5_000, CAPACITY - 100), 100);
        let mut none = ZeroFiller::DISABLED;
        assert_eq!(none.due(5_000, 1 << 20), 0);
    }

    #[test]
    fn the_first_zeros_of_a_segment_are_few() {
        let mut zeros = zeros();
        assert!(zeros.due(300, BLOCK_BYTES + 300) <= FILL_GROWTH_FACTOR * (BLOCK_BYTES + 300));
        assert!(zeros.due(300, 1 << 20) > MAX_FILL_BYTES as u64 - BLOCK_BYTES);
    }
}
