//! One round of enforcing a policy: marks the expired records, and purges those that no cursor protects.

use std::collections::HashMap;

use crate::error::{Error, Result};
use crate::format::control::{Control, Point};
use crate::ids::StreamId;
use crate::log::maintenance::compaction::Compactor;
use crate::log::maintenance::retention::RetentionStats;
use crate::log::maintenance::retention::log_size::LogSize;
use crate::log::maintenance::retention::stream_sizes::StreamSizes;
use crate::log::metadata::Metadata;
use crate::log::metadata::control_state::{ControlState, StreamPart};
use crate::log::read::lookup::purge_record;
use crate::log::read::source::RecordSource;
use crate::log::write::group_commit::Appender;
use crate::options::Retention;
use crate::segment::{Batches, Segment, batch_tail_bytes};

/// The maximum number of purges that share a sync. No cursor can move during such a commit.
const PURGES_PER_COMMIT: usize = 4_096;

/// The last expired record of each stream that has yet to be purged.
pub(super) type Marks = HashMap<StreamId, Point, foldhash::fast::RandomState>;

/// A policy, and what its rounds have found.
#[derive(Debug, Default)]
pub(super) struct Enforcement {
    pub(super) retention: Retention,
    /// Whether to purge records that a cursor has not consumed, unless it is the policy's protected one.
    past_cursors: bool,
    only_stream: Option<StreamId>,
    /// The committed watermark at the start of the last round, unless that has failed.
    committed: Option<u64>,
    /// All records before this SeqId have been marked.
    marked_end: u64,
    /// The fork generation when marking last restarted. A newer generation invalidates `marked_end`.
    fork_generation: u64,
    /// A mark outlasts its round if a cursor delays the purge.
    marks: Marks,
    log_size: LogSize,
    skipped: SkippedSegments,
}

impl Enforcement {
    pub(super) fn up_to_cursors(retention: Retention) -> Self {
        Enforcement { retention, ..Enforcement::default() }
    }

    pub(super) fn past_cursors(retention: Retention) -> Self {
        Enforcement { retention, past_cursors: true, ..Enforcement::default() }
    }

    /// Restricts the policy to `stream`, if there is one.
    pub(super) fn only_in(self, stream: Option<StreamId>) -> Self {
        Enforcement { only_stream: stream, ..self }
    }

    /// Returns the last failed read. It may succeed later, so the segments have to be examined again.
    pub(super) fn read_error(&self) -> Option<Error> {
        self.skipped.read_error.clone()
    }

    /// Marks the records of `stream` up to and including `upto`.
    fn mark(&mut self, stream: StreamId, upto: Point) {
        if self.only_stream.is_none_or(|only_stream| only_stream == stream) {
            let point = self.marks.entry(stream).or_default();
            *point = (*point).max(upto);
        }
    }

    /// Returns the position of the slowest cursor that the policy may not pass, if that is before `upto`.
    fn blocking_cursor(&self, state: &ControlState, stream: &StreamId, upto: Point) -> Option<Point> {
        let cursor = if self.past_cursors {
            state.cursor_or_log_wide(stream, self.retention.protected_cursor?)
        } else {
            state.slowest_cursor(stream).map(|(_, point)| point)
        };
        cursor.filter(|cursor| cursor.seq < upto.seq)
    }
}

/// Lets retention pass over a damaged segment, which can only make it keep more.
#[derive(Debug, Default)]
pub(super) struct SkippedSegments {
    read_error: Option<Error>,
}

impl SkippedSegments {
    /// Returns the result of reading `segment`, or `None` if it is skipped.
    pub(super) fn check<T>(
        &mut self,
        source: &RecordSource,
        segment: &Segment,
        result: Result<T>,
    ) -> Result<Option<T>> {
        source.check_open()?;
        if result.as_ref().is_err_and(Error::is_unreadable) {
            self.read_error = result.err();
            return Ok(None);
        }
        source.skip_unreadable(segment, result.map(Some))
    }
}

/// One round of enforcing a policy.
pub(super) struct Round<'a> {
    pub(super) metadata: &'a Metadata,
    pub(super) appender: &'a Appender,
    pub(super) source: &'a RecordSource,
    pub(super) compactor: &'a Compactor,
    pub(super) enforcement: &'a mut Enforcement,
    /// The records that the round has purged.
    pub(super) stats: RetentionStats,
}

impl Round<'_> {
    /// Purges the records before SeqId `expired_end`, and those that exceed the size limits.
    pub(super) fn run(&mut self, expired_end: u64, stream_sizes: &mut StreamSizes) -> Result<()> {
        let committed = self.source.committed().0;
        // Sizes, cursors and forks only change with a commit.
        if self.enforcement.committed == Some(committed) && expired_end <= self.enforcement.marked_end {
            return Ok(());
        }
        self.enforcement.committed = None;
        loop {
            let segments = self.source.store.segments();
            match self.mark(expired_end, stream_sizes) {
                // Compaction merged one of the segments, so continue with the current list.
                Err(error) if error.is_not_found() && self.source.any_replaced(&segments)? => {}
                result => break result?,
            }
        }
        self.purge()?;
        self.enforcement.committed = Some(committed);
        Ok(())
    }

    /// Marks the records that exceed any of the limits.
    fn mark(&mut self, expired_end: u64, stream_sizes: &mut StreamSizes) -> Result<()> {
        // A new fork may have inherited records that are marked only in its source.
        let generation = self.metadata.read().forks().generation();
        if self.enforcement.fork_generation != generation {
            self.enforcement.fork_generation = generation;
            self.enforcement.marked_end = 0;
        }
        self.mark_before(expired_end)?;
        // Measuring takes a read for each stream in each segment, which a log that is clearly within a limit is spared.
        let Retention { max_stream_bytes, max_log_bytes, .. } = self.enforcement.retention;
        let segments = &self.source.store.segments;
        if let Some(limit) = max_stream_bytes
            && segments.used_bytes()? > limit
        {
            stream_sizes.update(self.source, &mut self.enforcement.skipped)?;
            self.mark_by_stream_size(stream_sizes, limit)?;
        }
        if let Some(limit) = max_log_bytes
            && segments.used_bytes()? > limit
        {
            let Enforcement { log_size, marks, skipped, .. } = self.enforcement;
            let cutoff = log_size.cutoff(self.source, limit, marks, skipped)?;
            self.mark_before(cutoff)?;
        }
        Ok(())
    }

    /// Marks all records before SeqId `end`.
    fn mark_before(&mut self, end: u64) -> Result<()> {
        for segment in self.source.store.segments().iter().take_while(|segment| segment.base() < end) {
            let end = end.min(segment.end_seq());
            if self.enforcement.marked_end < end {
                let result = self.mark_in_segment(segment, end);
                self.enforcement.skipped.check(self.source, segment, result)?;
                self.enforcement.marked_end = end;
            }
        }
        Ok(())
    }

    /// Marks the records of `segment` before SeqId `end`, including in the forks that inherited them.
    fn mark_in_segment(&mut self, segment: &Segment, end: u64) -> Result<()> {
        let Round { metadata, enforcement, .. } = self;
        let open = segment.open_uncached()?;
        let live_ranges = |stream: &StreamId| metadata.read().live_ranges(stream);
        Batches::since(&open, enforcement.marked_end)?.last_before(end, live_ranges, |stream, point| {
            enforcement.mark(stream, point);
            let forks = metadata.read().forks().descendants(&stream);
            forks.into_iter().for_each(|(fork, last)| enforcement.mark(fork, point.min(last)));
        })
    }

    /// Marks the oldest records of each stream that exceeds `limit` bytes, including those it inherited.
    fn mark_by_stream_size(&mut self, sizes: &StreamSizes, limit: u64) -> Result<()> {
        let forks: Vec<_> = self.metadata.read().forks().fork_points().map(|(fork, _)| fork).collect();
        for stream in sizes.larger_than(limit).chain(forks) {
            let state = self.metadata.read();
            let purged = state.purge_point(&stream).unwrap_or_default().log_offset;
            let parts = [state.forks().parts(&stream), &[StreamPart::tail(stream)]].concat();
            drop(state);
            if let Some(last) = sizes.cutoff(&parts, purged, limit, |seq| self.tail_bytes(seq, purged + 1))? {
                self.enforcement.mark(stream, last);
            }
        }
        Ok(())
    }

    /// Returns the size of the batch that contains SeqId `seq`, from `log_offset` on.
    fn tail_bytes(&mut self, seq: u64, log_offset: u64) -> Result<u64> {
        let segments = self.source.store.segments();
        let Some(segment) = segments.iter().find(|segment| segment.base() <= seq && seq < segment.end_seq())
        else {
            return Ok(0);
        };
        let bytes = segment.open_uncached().and_then(|open| batch_tail_bytes(&open, seq, log_offset));
        Ok(self.enforcement.skipped.check(self.source, segment, bytes)?.unwrap_or(0))
    }

    /// Purges the marked records as far as the cursors allow, oldest first.
    fn purge(&mut self) -> Result<()> {
        let mut purges = Vec::new();
        self.enforcement
            .marks
            .retain(|stream, upto| upto.log_offset > self.metadata.purge_point(*stream).log_offset);
        for (&stream, &upto) in &self.enforcement.marks {
            let cursor = self.enforcement.blocking_cursor(&self.metadata.read(), &stream, upto);
            match cursor {
                Some(cursor) => purges.extend(purge_record(self.source, stream, cursor)?),
                None => purges.push(Control::Purge { stream, upto }),
            }
        }
        purges.sort_unstable_by_key(|purge| (purge.point().seq, purge.stream()));
        purges.chunks(PURGES_PER_COMMIT).try_for_each(|purges| self.commit(purges))
    }

    /// Commits those of `purges` that are still needed and allowed. Preparing them reads the log, so it has happened
    /// without the lock.
    fn commit(&mut self, purges: &[Control]) -> Result<()> {
        let _guard = self.metadata.locks.all();
        let mut stats = self.stats;
        let mut controls = Vec::with_capacity(purges.len());
        let mut seq_ids = Vec::with_capacity(purges.len());
        for purge in purges {
            let stream = purge.stream();
            let upto = purge.point();
            let state = self.metadata.read();
            let purged = state.purge_point(&stream).unwrap_or_default();
            let start = purged.log_offset;
            if upto.log_offset <= start || self.enforcement.blocking_cursor(&state, &stream, upto).is_some() {
                continue;
            }
            let consumed = state.slowest_cursor(&stream).map_or(upto, |(_, point)| point).log_offset;
            // A cursor that its consumer creates later would start after these records, and hide their loss.
            controls.extend(state.missing_cursors(stream).map(|name| Control::Advance {
                stream,
                name: name.to_owned(),
                to: purged,
                generation: self.metadata.generations.of_missing(stream),
            }));
            drop(state);
            stats.purged_records += upto.log_offset - start;
            stats.unconsumed_records += upto.log_offset.saturating_sub(consumed.max(start));
            seq_ids.push(self.source.first_unpurged(stream)..=upto.seq);
            controls.push(purge.clone());
        }
        self.appender.commit_controls(&controls, false)?;
        seq_ids.into_iter().for_each(|seq_ids| self.compactor.note_purge(seq_ids));
        self.stats = stats;
        Ok(())
    }
}
