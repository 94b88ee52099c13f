//! Numbers that go on further up, in a log or stream that continues another one.
//!
//! The SeqIds in between count as freed. What comes next begins a segment, and the first record of that segment
//! names them. So recovery finds both or neither: a segment after a gap that nothing explains is not reached.
//!
//! A stream is begun in the same frame. Its log_offsets up to there count as purged, and as those of records that
//! had freed SeqIds. For the rest of the log, nothing is new about it.

use std::sync::Arc;

use crate::error::{Error, Resource, Result};
use crate::format::control::{Control, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::write::fork::MAX_CURSORS_PER_FRAME;
use crate::log::write::group_commit::WriteGuard;
use crate::log::write::staging::{FrameStamp, WriteState};
use crate::segment::Segment;

/// Implements [`Log::continue_at`].
pub(crate) fn continue_at(log: &Log, next: SeqId) -> Result<()> {
    let state = log.inner().appender.lock_running()?;
    check_jump("SeqId", state.sequencer.next_seq, next.0)?;
    drop(state);
    skip(log, |state| {
        let due = state.sequencer.next_seq;
        // The record that says so takes the last one before `next`, if one is left for it.
        let end = next.0.saturating_sub(1).max(due + 1);
        Ok((next.0 > due).then_some(Gap { end, stream_start: None }))
    })
}

/// Implements [`Log::continue_stream_at`].
pub(crate) fn continue_stream_at(log: &Log, stream: StreamId, next: LogOffset) -> Result<()> {
    log.inner().appender.check_running()?;
    let metadata = &log.inner().metadata;
    let _excluded = (metadata.lock_cursors_shared(), metadata.lock_purges());
    skip(log, |state| {
        let due = state.sequencer.streams.next_log_offset(&stream);
        check_jump("log_offset", due, next.0)?;
        let purged = metadata.purge_point(stream).log_offset;
        if next.0 > due && purged + 1 < due {
            return Err(Error::Invalid(format!(
                "log_offset {next}: expected a stream without records, found those from log_offset {} on in \
                     stream {stream}; purge or delete them first",
                purged + 1
            )));
        }
        let cursors = metadata.read().stream_cursors(&stream).count();
        if cursors > MAX_CURSORS_PER_FRAME {
            let (size, limit) = (cursors as u64, MAX_CURSORS_PER_FRAME as u64);
            return Err(Error::Limit { resource: Resource::StreamCursors, size, limit });
        }
        let end = next.0.max(state.sequencer.next_seq + 1);
        Ok((next.0 > due).then_some(Gap { end, stream_start: Some((stream, next.0)) }))
    })
}

fn skip(log: &Log, plan: impl Fn(&WriteState) -> Result<Option<Gap>>) -> Result<()> {
    let inner = log.inner();
    inner.appender.check_running()?;
    let is_due = || plan(&inner.appender.lock()).map(|gap| gap.is_none());
    loop {
        if is_due()? {
            // What was given out last may be taken back.
            inner.appender.flush(inner)?;
            inner.appender.check_running()?;
            if is_due()? {
                // An earlier call may have failed after it had passed them over.
                return inner.sync_all();
            }
        }
        prepare_gap(inner)?;
        // A checkpoint of before must not know of what comes so much later.
        let no_checkpoint = inner.checkpointer.lock();
        let written = commit_gap(inner, &plan)?;
        drop(no_checkpoint);
        if written {
            // From here on, damage to the record that explains the gap costs nothing.
            return inner.checkpoint(false);
        }
    }
}

/// Whether the last segment holds nothing.
fn is_last_segment_empty(segments: &[Arc<Segment>]) -> bool {
    segments.last().is_none_or(|last| last.end_seq() == last.base())
}

/// Checks that `next` is `due` or a permitted jump ahead. The limit is absolute, so repeated jumps cannot add up.
fn check_jump(what: &'static str, due: u64, next: u64) -> Result<()> {
    let most = due.max(LogOffset::MAX_START.0);
    match (due..=most).contains(&next) {
        true => Ok(()),
        false => {
            let expected = format_args!("{due}, which is due, to {most}");
            Err(Error::out_of_range(what, expected, next))
        }
    }
}

/// SeqIds from the one that is due to before `end` are passed over.
pub(crate) struct Gap {
    pub(crate) end: u64,
    /// A stream, and the log_offset with which it goes on.
    pub(crate) stream_start: Option<(StreamId, u64)>,
}

/// What the first frame after the gap says.
fn gap_records(log: &LogInner, state: &WriteGuard<'_>, gap: &Gap) -> Vec<Control> {
    let mut controls = vec![Control::Freed { first: state.sequencer.next_seq, end: gap.end }];
    if let Some((stream, next)) = gap.stream_start {
        let to = Point { seq: gap.end - 1, log_offset: next - 1 };
        let metadata = log.metadata.read();
        let cursors = metadata.stream_cursors(&stream);
        controls.extend(cursors.map(|(name, _)| Control::Advance { stream, name: name.to_owned(), to }));
        controls.push(Control::Purge { stream, upto: to });
    }
    controls
}

/// A gap follows a record, and a checkpoint.
fn prepare_gap(log: &LogInner) -> Result<()> {
    if is_last_segment_empty(&log.segments()) {
        // Without a segment before it that holds something, the one after it is not reached. This record is
        // true, and changes nothing.
        let none = Control::Drop { stream: StreamId::NIL, name: "none".to_owned() };
        log.appender.commit_control(log, none)?;
    }
    // Freed SeqIds are in a checkpoint, or a checkpoint is missing.
    if log.checkpointer.generation() == 0 { log.checkpoint(false) } else { Ok(()) }
}

/// Writes what is planned under the lock, and blocks until it is committed. False if there is nothing to write.
fn commit_gap(log: &LogInner, plan: impl Fn(&WriteState) -> Result<Option<Gap>>) -> Result<bool> {
    let mut state = log.appender.lock_running()?;
    let Some(gap) = plan(&state)? else { return Ok(false) };
    if is_last_segment_empty(&log.segments()) {
        // Another thread has begun a segment, and its write failed.
        return Ok(false);
    }
    let controls = gap_records(log, &state, &gap);
    log.appender.request_witness(&mut state);
    let ticket = state.stage_gap(&gap, controls, FrameStamp::now(log), || log.storage().random() as u32)?;
    log.appender.commit(log, &ticket, state).map(|()| true)
}
