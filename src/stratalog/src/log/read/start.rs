//! Checks the positions between which a caller wants to read.

use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::read::lookup;
use crate::log::read::reader::bounds;
use crate::log::read::source::RecordSource;

/// How long a follower waits for the writer to confirm the records before the start.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Fails if the log is closed, or if `range` starts after the next SeqId or belongs to another history.
pub(crate) fn check_seq_ids(
    source: &Arc<RecordSource>,
    stream: Option<StreamId>,
    range: &impl RangeBounds<SeqId>,
) -> Result<()> {
    let (first, end) = bounds(range, |seq_id| seq_id.0);
    check_position(source, stream, SeqId(first - 1))?;
    if end == u64::MAX { Ok(()) } else { check_end(source, stream, SeqId(end).previous()) }
}

/// Fails unless a reader of `stream`, or of the whole log, can resume after `seq_id`.
pub(crate) fn check_position(
    source: &Arc<RecordSource>,
    stream: Option<StreamId>,
    seq_id: SeqId,
) -> Result<()> {
    has_reached(source, || seq_id <= source.committed())?;
    stream.map_or_else(|| source.check_position(seq_id), |stream| check_in_stream(source, stream, seq_id))
}

/// Like [`check_position`], but accepts any SeqId at which a range may end.
pub(crate) fn check_end(source: &Arc<RecordSource>, stream: Option<StreamId>, seq_id: SeqId) -> Result<()> {
    let is_unused = |error: &Error| matches!(error, Error::Diverged { skipped: false, .. });
    // A follower need not catch up with an end that is acceptable already.
    if source.check_position(seq_id).is_err_and(|error| is_unused(&error)) {
        return Ok(());
    }
    check_position(source, stream, seq_id)
        .or_else(|error| if is_unused(&error) { Ok(()) } else { Err(error) })
}

/// Fails unless `seq_id` is in the history of `stream`.
///
/// Where a repair could not tell what the log had, a SeqId may belong to a record whose log offset is assigned again,
/// or to another history. The only positions there are those that the log itself gives to the stream's readers.
pub(crate) fn check_in_stream(source: &Arc<RecordSource>, stream: StreamId, seq_id: SeqId) -> Result<()> {
    source.check_position(seq_id)?;
    let Some(damage) = source.metadata.read().skipped.find_damage(seq_id) else { return Ok(()) };
    let last = LogOffset(lookup::log_offset_at(source, stream, damage.repaired)?);
    let last = lookup::seq_id_at(source, stream, last)?.unwrap_or_default();
    // A reader resumes after the end of a gap only if its stream continued there.
    let follows_gap = seq_id == damage.last && (seq_id..=damage.repaired).contains(&last);
    let is_stored = source.committed_stream(stream).is_some_and(|state| state.last_seq == seq_id.0)
        || source.metadata.purge_point(stream).seq == seq_id.0
        || source.metadata.read().stream_cursors(&stream).any(|(_, point)| point.seq == seq_id.0);
    if follows_gap || is_stored {
        return Ok(());
    }
    Err(Error::Diverged { seq_id, shared: if last < seq_id { last } else { damage.shared }, skipped: true })
}

/// Fails if the log is closed, or if `range` starts after the stream's next log offset.
pub(crate) fn check_offsets(
    source: &RecordSource,
    stream: StreamId,
    range: &impl RangeBounds<LogOffset>,
) -> Result<()> {
    let first = LogOffset(bounds(range, |offset| offset.0).0);
    let last = || source.stream_stats(stream).map_or(LogOffset(0), |stats| stats.last_log_offset);
    if has_reached(source, || first.previous() <= last())? {
        return Ok(());
    }
    Err(Error::read_past_end(stream, first, last().next()))
}

/// Evaluates `condition`. A follower that is merely behind its writer catches up first.
fn has_reached(source: &RecordSource, condition: impl Fn() -> bool) -> Result<bool> {
    source.check_open()?;
    if condition() {
        return Ok(true);
    }
    let has_unconfirmed = source.refresh()?.unconfirmed > 0;
    if has_unconfirmed && !condition() {
        source.wait_for_commit(source.committed().0, Some(CONFIRMATION_TIMEOUT))?;
    }
    Ok(condition())
}
