//! Skips SeqIds and log offsets, so that a log or stream can continue the numbering of another.
//!
//! The skipped SeqIds form a *gap*. A new segment starts after the gap, and its first frame marks them as
//! freed. This is atomic, because recovery does not continue into a segment after an unexplained gap.
//!
//! To skip log offsets, the same frame marks them as purged. The stream then looks as if it had records in
//! the freed range, so the rest of the log needs no special handling.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::error::{Error, Resource, Result};
use crate::format::control::{Control, MAX_CONTROLS_PER_FRAME, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::control::fork::MAX_CURSORS_PER_FRAME;
use crate::log::files::SegmentStore;
use crate::log::maintenance::checkpoint::Checkpointer;
use crate::log::metadata::Metadata;
use crate::log::metadata::cursors::MAX_CURSORS;
use crate::log::write::flush;
use crate::log::write::group_commit::Appender;
use crate::log::write::group_commit::WriteGuard;
use crate::log::write::staging::WriteState;
use crate::segment::Segment;

/// The position at which an empty collection continues. See
/// [`Admin::continue_logs`](crate::ingest::Admin::continue_logs).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CollectionStart {
    /// The lowest log offset that the next record may be assigned.
    pub next: LogOffset,
    /// The name of a cursor to create at the end of the collection, unless it exists.
    pub cursor: Option<String>,
}

/// A range of skipped SeqIds, from the next unassigned SeqId up to but excluding `end`.
#[derive(Default)]
struct Gap {
    end: u64,
    /// The streams whose log offsets are also skipped, sorted by ID, each with its next log offset.
    starts: Vec<(StreamId, u64)>,
    /// The cursors to create at the end of empty streams.
    new_cursors: Vec<(StreamId, String)>,
}

/// Commits gaps.
pub(crate) struct GapWriter<'a> {
    pub(crate) store: &'a SegmentStore,
    pub(crate) metadata: &'a Metadata,
    pub(crate) appender: &'a Appender,
    pub(crate) checkpointer: &'a Checkpointer,
}

impl GapWriter<'_> {
    /// Implements [`Admin::continue_at`](crate::Admin::continue_at).
    pub(crate) fn continue_at(&self, next: SeqId) -> Result<()> {
        let state = self.appender.lock_running()?;
        check_jump("SeqId", state.sequencer.next_seq, next.0)?;
        drop(state);
        self.skip_ahead(|state| {
            let current = state.sequencer.next_seq;
            // The control record takes the SeqId just before `next`, unless that would leave the gap empty.
            let end = next.0.saturating_sub(1).max(current + 1);
            Ok((next.0 > current).then_some(Gap { end, ..Gap::default() }))
        })
    }

    /// Implements [`Stream::continue_at`](crate::Stream::continue_at).
    pub(crate) fn continue_stream_at(&self, stream: StreamId, next: LogOffset) -> Result<()> {
        self.appender.check_running()?;
        let metadata = self.metadata;
        let _guards = (metadata.lock_cursors_shared(), metadata.lock_purges());
        self.skip_ahead(|state| {
            let current = state.sequencer.streams.next_log_offset(&stream);
            check_jump("log_offset", current, next.0)?;
            let purged_offset = metadata.purge_point(stream).log_offset;
            if next.0 > current && purged_offset + 1 < current {
                return Err(Error::Invalid(format!(
                    "cannot continue stream {stream} at log offset {next}: it has records starting at \
                 log offset {}; purge or delete them first",
                    purged_offset + 1
                )));
            }
            let cursors = metadata.read().stream_cursors(&stream).count();
            Resource::StreamCursors.check(cursors, MAX_CURSORS_PER_FRAME)?;
            let end = next.0.max(state.sequencer.next_seq + 1);
            Ok((next.0 > current).then(|| Gap { end, starts: vec![(stream, next.0)], ..Gap::default() }))
        })
    }

    /// Implements [`Log::continue_streams`](crate::Log::continue_streams). All streams share one gap, and
    /// therefore one checkpoint.
    pub(crate) fn continue_streams(
        &self,
        starts: &BTreeMap<StreamId, CollectionStart>,
    ) -> Result<Vec<StreamId>> {
        self.appender.check_running()?;
        let metadata = self.metadata;
        let _guards = (metadata.lock_cursors_shared(), metadata.lock_purges());
        let mut nonempty = Vec::new();
        self.skip_ahead(|state| {
            nonempty.clear();
            let control = metadata.read();
            let mut gap = Gap { end: state.sequencer.next_seq + 1, ..Gap::default() };
            for (&stream, start) in starts {
                let end = state.sequencer.streams.next_log_offset(&stream);
                if control.purge_point(&stream).unwrap_or_default().log_offset + 1 < end {
                    nonempty.push(stream);
                    continue;
                }
                if start.next.0 > end {
                    gap.end = gap.end.max(start.next.0);
                    gap.starts.push((stream, start.next.0));
                }
                let missing = start.cursor.as_ref().filter(|name| control.cursor(&stream, name).is_none());
                gap.new_cursors.extend(missing.map(|name| (stream, name.clone())));
            }
            if gap.starts.is_empty() && gap.new_cursors.is_empty() {
                return Ok(None);
            }
            Resource::Cursors.check(control.cursor_count() + gap.new_cursors.len(), MAX_CURSORS)?;
            Ok(Some(gap))
        })?;
        Ok(nonempty)
    }

    /// Durably commits the gap that `plan` computes under the write lock. `plan` returns `None` if no gap is
    /// needed.
    fn skip_ahead(&self, mut plan: impl FnMut(&WriteState) -> Result<Option<Gap>>) -> Result<()> {
        self.appender.check_running()?;
        loop {
            let mut is_at_target = || plan(&self.appender.lock()).map(|gap| gap.is_none());
            if is_at_target()? {
                // The check included batches in flight, which may still be rolled back.
                flush::settle(self.appender)?;
                if is_at_target()? {
                    // An earlier call may have committed the gap and then failed before syncing it.
                    return flush::sync_all(self.appender);
                }
            }
            self.prepare_gap()?;
            // A checkpoint positioned before the gap must not include the gap's control records.
            let checkpoint_guard = self.checkpointer.lock();
            let committed = self.commit_gap(&mut plan)?;
            drop(checkpoint_guard);
            if committed {
                // With a checkpoint, the gap survives even if its control record is later corrupted.
                return self.checkpointer.write(false);
            }
        }
    }

    /// Returns the control records for the first frame after the gap.
    fn gap_records(&self, state: &WriteGuard<'_>, gap: &Gap) -> Vec<Control> {
        let mut controls = vec![Control::Freed { first: state.sequencer.next_seq, end: gap.end }];
        let metadata = self.metadata.read();
        let point_before = |next: u64| Point { seq: gap.end - 1, log_offset: next - 1 };
        let advance = |stream, name: &str, to| {
            let generation = metadata.cursor_generation(&stream, name);
            let generation = generation.unwrap_or_else(|| self.metadata.generations.of_missing(stream));
            Control::Advance { stream, name: name.to_owned(), to, generation }
        };
        for &(stream, next) in &gap.starts {
            let to = point_before(next);
            let cursors = metadata.stream_cursors(&stream);
            controls.extend(cursors.map(|(name, _)| advance(stream, name, to)));
            controls.push(Control::Purge { stream, upto: to });
        }
        for (stream, name) in &gap.new_cursors {
            let index = gap.starts.binary_search_by_key(stream, |(stream, _)| *stream).ok();
            let to = match index.and_then(|index| gap.starts.get(index)) {
                Some((_, next)) => point_before(*next),
                None => metadata.purge_point(stream).unwrap_or_default(),
            };
            controls.push(advance(*stream, name, to));
        }
        controls
    }

    /// Ensures that a record and a checkpoint precede the gap, as recovery requires.
    fn prepare_gap(&self) -> Result<()> {
        if is_last_segment_empty(&self.store.segments()) {
            // Recovery crosses a gap only from a non-empty segment, so write a control record that has no
            // effect.
            self.appender.commit_control(Control::noop())?;
        }
        // Recovery treats freed SeqIds in a log without a checkpoint as a sign that the checkpoint was lost.
        if self.checkpointer.generation() == 0 { self.checkpointer.write(false) } else { Ok(()) }
    }

    /// Stages the planned gap and blocks until it is committed. Returns false if the caller must start over.
    fn commit_gap(&self, plan: impl FnOnce(&WriteState) -> Result<Option<Gap>>) -> Result<bool> {
        let mut state = self.appender.lock_running()?;
        let Some(gap) = plan(&state)? else { return Ok(false) };
        if is_last_segment_empty(&self.store.segments()) {
            // Another thread started a segment and then failed to write to it.
            return Ok(false);
        }
        let controls = self.gap_records(&state, &gap);
        Resource::BatchRecords.check(controls.len(), MAX_CONTROLS_PER_FRAME)?;
        self.appender.request_witness(&mut state);
        let ticket = state
            .stage_gap(gap.end, &gap.starts, controls, self.appender.stamp(), || self.appender.new_salt())?;
        self.appender.commit(&ticket, state).map(|()| true)
    }
}

fn is_last_segment_empty(segments: &[Arc<Segment>]) -> bool {
    segments.last().is_none_or(|last| last.end_seq() == last.base())
}

/// Checks that `next` equals `current` or is a permitted jump ahead. The limit is absolute, so repeated jumps
/// cannot exhaust the number space.
fn check_jump(name: &'static str, current: u64, next: u64) -> Result<()> {
    let max = current.max(LogOffset::MAX_START.0);
    if !(current..=max).contains(&next) {
        return Err(Error::out_of_range(name, format_args!("{current} to {max}"), next));
    }
    Ok(())
}
