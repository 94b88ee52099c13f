//! Keeps a read-only log up to date with a writer in another process.
//!
//! A follower remembers its *tail*: the segment, file position and SeqId up to which it has scanned. A
//! refresh normally resumes there. The follower holds no file lock, however, so the writer may have freed,
//! compacted or recovered that segment. The [`State`] machine then finds another starting point.
//!
//! A frame that the writer could still roll back stays hidden until it has a *witness*: a later frame,
//! segment header or checkpoint which proves that it is durable.

use std::io;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::checkpoint::Checkpoint;
use crate::format::segment_header::SegmentHeader;
use crate::log::inner::LogInner;
use crate::log::maintenance::checkpoint;
use crate::log::metadata::streams::Streams;
use crate::log::recovery::listing::{CompactedRanges, DirectoryListing};
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::{Replay, Scan, ScanStart};
use crate::log::recovery::{checkpoint_control_state, retry_conflicts};
use crate::segment::scan::read_header;
use crate::segment::{FileEnd, Segment, names};
use crate::storage::file_ops;

/// The starting point and result of a scan.
type CompletedScan = (ScanStart, Replay);

/// The states of a refresh attempt.
enum State {
    /// The tail's file is unchanged, so the scan resumes at the tail.
    Tailing,
    /// Recovery copied frames before the tail to the segment at `base`, which is scanned from its start.
    Rewritten { base: u64 },
    /// The scan did not reach the last segment. Its result is used unless there is a newer checkpoint.
    Incomplete(Result<CompletedScan>),
    /// The tail's segment was freed or compacted, so the scan must restart, from a checkpoint if possible.
    Freed,
    /// The follower replaces its metadata with this checkpoint and scans from there.
    FromCheckpoint(Box<Checkpoint>),
    /// There is no checkpoint, so the scan starts at SeqId 1.
    FromStart,
    /// The attempt has finished.
    Done(Result<CompletedScan>),
}

/// The result of a refresh.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Refreshed {
    pub(crate) has_new_records: bool,
    /// The number of SeqIds that stay hidden because they have no witness.
    pub(crate) unconfirmed: u64,
}

/// Refreshes the segment list and metadata of a read-only log.
pub(crate) struct Follower<'a> {
    pub(crate) log: &'a LogInner,
}

impl Follower<'_> {
    /// Publishes the records committed after `tail` and advances it.
    pub(crate) fn refresh(&self, tail: &mut ScanStart, mode: ScanMode) -> Result<Refreshed> {
        retry_conflicts(self.log.storage(), || self.try_refresh(tail, mode).map(Some))
    }

    /// Like [`refresh`](Self::refresh), but may fail if the writer removes or replaces a file meanwhile.
    pub(crate) fn try_refresh(&self, tail: &mut ScanStart, mode: ScanMode) -> Result<Refreshed> {
        let (start, replay) = self.scan_with_witnesses(*tail, mode)?;
        let end = &replay.end;
        let ends = visible_ends(&replay, end.durable.max(end.committed));
        let Some(last) = ends.last() else { return Ok(Refreshed::default()) };
        self.apply_controls(&replay, last.end_seq);
        self.publish_segments(&ends);
        let has_new_records = last.end_seq > self.log.watermarks.committed() + 1;
        tail.clean = start.clean && last.base == start.base && !has_new_records;
        (tail.base, tail.position, tail.next_seq) = (last.base, last.end.position, last.end_seq);
        (tail.durable, tail.last_micros) = (end.durable.min(last.end_seq - 1), end.last_micros);
        self.log.watermarks.set(last.end_seq - 1, tail.durable);
        self.log.appender.lock().sequencer.next_seq = last.end_seq;
        Ok(Refreshed { has_new_records, unconfirmed: end.next_seq.saturating_sub(last.end_seq) })
    }

    /// Calls [`scan_from`](Self::scan_from), and consults the checkpoints if the last frames have no witness.
    ///
    /// A checkpoint can be the only witness if the segment is full or the writer was killed after writing it.
    fn scan_with_witnesses(&self, tail: ScanStart, mode: ScanMode) -> Result<CompletedScan> {
        let scanned = self.scan_from(tail, mode)?;
        let end = &scanned.1.end;
        let visible = end.durable.max(end.committed);
        if visible + 1 >= end.next_seq {
            return Ok(scanned);
        }
        let context = &self.log.context;
        let Some(durable) = checkpoint::durable_after(self.log.storage(), context.read_mode, visible)? else {
            return Ok(scanned);
        };
        // Scan again, because recovery may have replaced those frames before the checkpoint was written.
        let (start, mut replay) = self.scan_from(tail, mode)?;
        replay.end.durable = replay.end.durable.max(durable.min(replay.end.next_seq - 1));
        Ok((start, replay))
    }

    /// Runs the state machine to completion.
    fn scan_from(&self, tail: ScanStart, mode: ScanMode) -> Result<CompletedScan> {
        let mut listing = DirectoryListing::read(self.log.storage())?;
        self.exclude_superseded(&mut listing, tail)?;
        let mut state = self.initial_state(&listing, tail)?;
        loop {
            let scan = |listing: &DirectoryListing, start: ScanStart| {
                let replay = Scan::run(self.log.context.files(), &listing.segments, None, mode, start)?;
                Ok::<_, Error>((start, replay))
            };
            state = match state {
                State::Tailing => match scan(&listing, tail) {
                    // A segment was freed or compacted after the listing, so there is a checkpoint past it.
                    Err(error) if error.is_not_found() => State::Freed,
                    scanned => state_after_scan(scanned, &listing),
                },
                State::Rewritten { base } => {
                    let start =
                        ScanStart { base, position: DATA_START, next_seq: base, clean: false, ..tail };
                    state_after_scan(scan(&listing, start), &listing)
                }
                State::Incomplete(scanned) => {
                    let reached_seq =
                        scanned.as_ref().map_or(tail.next_seq, |(_, replay)| replay.end.next_seq);
                    match self.checkpoint_after(&listing, reached_seq, tail)? {
                        Some(newest) => State::FromCheckpoint(newest),
                        None => State::Done(scanned),
                    }
                }
                State::Freed => match self.checkpoint_after(&listing, 0, tail)? {
                    Some(newest) => State::FromCheckpoint(newest),
                    None => State::FromStart,
                },
                State::FromCheckpoint(newest) => {
                    listing = DirectoryListing::read(self.log.storage())?;
                    let start = ScanStart::from_checkpoint(&newest);
                    if listing.is_missing(start.base) {
                        let error =
                            io::Error::new(io::ErrorKind::NotFound, "freed concurrently by the writer");
                        return Err(Error::io("find", names::segment(start.base), error));
                    }
                    let scanned = scan(&listing, start)?;
                    self.install_checkpoint(&mut listing, &newest, &scanned.1)?;
                    State::Done(Ok(scanned))
                }
                State::FromStart => State::Done(scan(&listing, ScanStart::FIRST)),
                State::Done(scanned) => return scanned,
            };
        }
    }

    fn initial_state(&self, listing: &DirectoryListing, tail: ScanStart) -> Result<State> {
        if listing.is_missing(tail.base) {
            return Ok(State::Freed);
        }
        let replacement_header = self.replacement_header(tail)?;
        if replacement_header.is_some_and(|header| header.compacted) {
            // Compaction may have dropped control records after the tail, which only checkpoints still have.
            return Ok(State::Freed);
        }
        let base = self.rewritten_before(listing, tail).or(replacement_header.map(|header| header.base));
        Ok(base.map_or(State::Tailing, |base| State::Rewritten { base }))
    }

    /// Removes the leftovers of an interrupted compaction from `listing`, so that they are not mistaken for
    /// segments written by recovery.
    fn exclude_superseded(&self, listing: &mut DirectoryListing, tail: ScanStart) -> Result<()> {
        let segments = self.log.segments();
        let is_known = |base: &u64| segments.binary_search_by_key(base, |segment| segment.base()).is_ok();
        let state = self.log.metadata.read();
        let previous = listing.segments.iter().take_while(|base| **base < tail.base);
        if previous.into_iter().all(|base| is_known(base) || state.is_freed(*base)) {
            return Ok(());
        }
        let compacted = CompactedRanges::read(self.log.context.files(), &listing.segments)?;
        listing.segments.retain(|base| is_known(base) || !compacted.supersedes(*base, &state));
        Ok(())
    }

    /// Returns the base of the first new segment that starts before the tail. Recovery creates such a segment
    /// when it rewrites frames that this follower has already scanned.
    fn rewritten_before(&self, listing: &DirectoryListing, tail: ScanStart) -> Option<u64> {
        let segments = self.log.segments();
        let is_new = |base: &u64| {
            let is_known = segments.iter().any(|segment| segment.base() == *base);
            *base > tail.base || (*base < tail.base && !is_known && !self.log.metadata.read().is_freed(*base))
        };
        listing.segments.iter().copied().find(|base| *base < tail.next_seq && is_new(base))
    }

    /// Returns the new header of the tail's segment if its file has been replaced since the last scan.
    fn replacement_header(&self, tail: ScanStart) -> Result<Option<SegmentHeader>> {
        let segments = self.log.segments();
        let Some(segment) = segments.iter().find(|segment| segment.base() == tail.base) else {
            return Ok(None);
        };
        let name = names::segment(tail.base);
        let file = file_ops::open(self.log.storage(), &name)?;
        let header = read_header(file.as_ref(), &name)?;
        Ok(segment.salt().is_some_and(|salt| salt != header.salt).then_some(header))
    }

    /// Rebuilds the list of sealed segments from the directory, after the writer has merged some of them.
    pub(crate) fn reload_segments(&self, tail: &mut ScanStart) -> Result<()> {
        retry_conflicts(self.log.storage(), || {
            self.list_segments()?;
            // Until a freed segment is known as such, its predecessor appears to have absorbed it.
            self.try_refresh(tail, ScanMode::Poll).map(|_| Some(()))
        })
    }

    fn list_segments(&self) -> Result<()> {
        let mut listing = DirectoryListing::read(self.log.storage())?;
        let newest = checkpoint::load(self.log.storage(), self.log.context.read_mode, &listing)?.newest;
        let previous = self.log.segments();
        let Some((last, sealed)) = previous.split_last() else { return Ok(()) };
        let state = self.log.metadata.read();
        listing.exclude_superseded(self.log.context.files(), newest.as_ref(), &state)?;
        let bases =
            listing.segments.iter().copied().filter(|base| *base < last.base() && !state.is_freed(*base));
        let bases: Vec<u64> = bases.collect();
        let ends = bases.iter().skip(1).copied().chain([last.base()]);
        let segments = bases.iter().zip(ends).map(|(base, next)| {
            let end = state.segment_end(*base, next);
            let existing = sealed.iter().find(|segment| segment.base() == *base && segment.end_seq() == end);
            existing.cloned().unwrap_or_else(|| Arc::new(Segment::sealed(&self.log.context, *base, end)))
        });
        let segments = segments.chain([Arc::clone(last)]).collect();
        drop(state);
        self.log.segments.replace(segments);
        Ok(())
    }

    /// Returns the newest checkpoint if it is ahead of `reached_seq`, or if the log was closed before the
    /// tail.
    fn checkpoint_after(
        &self,
        listing: &DirectoryListing,
        reached_seq: u64,
        tail: ScanStart,
    ) -> Result<Option<Box<Checkpoint>>> {
        let loaded = checkpoint::load(self.log.storage(), self.log.context.read_mode, listing)?;
        let Some(newest) = loaded.newest else {
            return listing.check_present([1].into_iter()).map(|()| None);
        };
        let header = &newest.header;
        // After a failed write, the writer may roll back frames that were already scanned and then close.
        let closed_before_tail = header.clean
            && (tail.durable + 1..tail.next_seq).contains(&header.next_seq)
            && listing.segments.last() == Some(&header.scan_base);
        Ok((header.next_seq > reached_seq || closed_before_tail).then(|| Box::new(newest)))
    }

    /// Replaces the metadata and segment list with those of `newest`. `replay` holds the frames after it.
    fn install_checkpoint(
        &self,
        listing: &mut DirectoryListing,
        newest: &Checkpoint,
        replay: &Replay,
    ) -> Result<()> {
        let start = ScanStart::from_checkpoint(newest);
        let mut new_state = checkpoint_control_state(newest);
        // The writer may have freed segments since the checkpoint. Apply the later control records first,
        // or those segments would be mistaken for the deleted inputs of a merge.
        let visible = replay.end.durable.max(replay.end.committed);
        for (_, control) in replay.controls.iter().take_while(|(seq, _)| *seq <= visible) {
            new_state.apply(control);
        }
        listing.exclude_superseded(self.log.context.files(), Some(newest), &new_state)?;
        // Replace rather than merge, because a checkpoint does not record that a cursor was reset or dropped.
        let log = self.log;
        let mut state = log.metadata.write();
        *state = new_state;
        let list = listing.sealed_before(&log.context, &state, start.base);
        let previous = log.segments.replace(list);
        previous
            .iter()
            .filter(|segment| state.is_freed(segment.base()))
            .for_each(|segment| segment.set_freed());
        drop(state);
        log.metadata.bump_purge_epoch();
        log.metadata.set_hints(newest.streams.clone(), start.next_seq);
        self.log.appender.lock().sequencer.streams = Streams::new(newest.streams.clone());
        Ok(())
    }

    /// Applies the control records before `end_seq`.
    fn apply_controls(&self, replay: &Replay, end_seq: u64) {
        let visible = replay.controls.partition_point(|(seq, _)| *seq < end_seq);
        self.log.metadata.apply(replay.controls.get(..visible).unwrap_or_default());
    }

    /// Updates the segment list so that readers see the frames up to `ends`.
    fn publish_segments(&self, ends: &[VisibleEnd]) {
        let mut list: Vec<Arc<Segment>> = self.log.segments().to_vec();
        for end in ends {
            // Drop the entry if its file was replaced. An entry without a salt was never opened, so it is
            // safe to recreate as well.
            list.retain(|segment| segment.base() != end.base || segment.salt() == Some(end.end.salt));
            if let Some(segment) = list.iter().find(|segment| segment.base() == end.base) {
                segment.set_end(end.end_seq, Some(end.end));
            } else {
                let segment = Segment::sealed(&self.log.context, end.base, end.end_seq);
                segment.set_end(end.end_seq, Some(end.end));
                list.push(Arc::new(segment));
            }
        }
        let state = self.log.metadata.read();
        list.iter().filter(|segment| state.is_freed(segment.base())).for_each(|freed| freed.set_freed());
        list.retain(|segment| !segment.is_freed());
        list.sort_by_key(|segment| segment.base());
        // A segment ends where the next segment or a freed range begins, even if an earlier scan saw more
        // frames in it.
        for (segment, next) in list.iter().zip(list.iter().skip(1)) {
            let end = state.segment_end(segment.base(), next.base());
            if segment.end_seq() > end {
                segment.set_end(end, None);
            }
        }
        drop(state);
        self.log.segments.replace(list);
    }
}

/// Returns the next state, depending on whether the scan reached the last segment.
fn state_after_scan(scanned: Result<CompletedScan>, listing: &DirectoryListing) -> State {
    let is_incomplete = match &scanned {
        Ok((_, replay)) => listing.segments.last().is_some_and(|last| *last > replay.end.next_seq),
        Err(error) => error.is_corruption(),
    };
    if is_incomplete { State::Incomplete(scanned) } else { State::Done(scanned) }
}

/// The end of the visible part of a scanned segment.
struct VisibleEnd {
    base: u64,
    end_seq: u64,
    end: FileEnd,
}

/// Returns the ends of the scanned segments, excluding frames after SeqId `visible`.
fn visible_ends(replay: &Replay, visible: u64) -> Vec<VisibleEnd> {
    let first_hidden = replay.end.unsynced.iter().find(|frame| frame.next_seq - 1 > visible);
    let mut ends = Vec::new();
    for scanned in &replay.segments {
        let (end_seq, end_position) = match first_hidden {
            Some(frame) if frame.base < scanned.base => break,
            Some(frame) if frame.base == scanned.base => (frame.first_seq, frame.position),
            _ => (scanned.end_seq, scanned.end_position),
        };
        let end = FileEnd { salt: scanned.salt, position: end_position };
        ends.push(VisibleEnd { base: scanned.base, end_seq, end });
    }
    ends
}
