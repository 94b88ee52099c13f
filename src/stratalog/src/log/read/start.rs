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

/// Fails unless `seq_id` is in the log's history, and a repair has not ended `stream` before it.
///
/// If a repair cannot tell that a stream had further records, their log offsets are assigned again, so the stream's
/// history parts there. Any other lost record keeps its offset and, like a purged one, remains a position.
pub(crate) fn check_in_stream(source: &Arc<RecordSource>, stream: StreamId, seq_id: SeqId) -> Result<()> {
    source.check_position(seq_id)?;
    let Some((_, repaired)) = source.metadata.read().skipped.find_damage(seq_id) else { return Ok(()) };
    let last = LogOffset(lookup::log_offset_at(source, stream, repaired)?);
    let shared = lookup::seq_id_at(source, stream, last)?.unwrap_or_default();
    // The stream's last records may be lost, and known only from a checkpoint or a cursor.
    let end =
        source.committed_stream(stream).map(|state| SeqId(state.last_seq)).filter(|end| *end <= repaired);
    let has_cursor = source.metadata.read().stream_cursors(&stream).any(|(_, point)| point.seq == seq_id.0);
    if has_cursor || seq_id <= end.unwrap_or_default().max(shared) {
        return Ok(());
    }
    Err(Error::Diverged { seq_id, shared, skipped: true })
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
