//! Checks that a log has reached the position at which a read starts.
//!
//! A position beyond the end usually comes from state that the application saved before the log lost records,
//! in a power loss or a restore. Waiting there would skip the new records that reuse the earlier positions.

use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::read::reader::{Reader, bounds};
use crate::log::read::source::RecordSource;
use crate::position::ReadRange;

/// How long a follower waits for the writer to confirm the records before the start.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Implements [`Stream::read`](crate::Stream::read).
pub(crate) fn read_stream(source: &Arc<RecordSource>, stream: StreamId, range: ReadRange) -> Result<Reader> {
    match range {
        ReadRange::LogOffsets(start, end) => {
            check_offsets(source, stream, &(start, end))?;
            Ok(Reader::for_stream(Arc::clone(source), stream, &(start, end)))
        }
        ReadRange::SeqIds(start, end) => {
            check_seq_ids(source, &(start, end))?;
            Ok(Reader::for_stream_by_seq(Arc::clone(source), stream, &(start, end)))
        }
    }
}

/// Fails if the log is closed, or if `range` starts after the next SeqId.
pub(crate) fn check_seq_ids(source: &RecordSource, range: &impl RangeBounds<SeqId>) -> Result<()> {
    let (first, _) = bounds(range, |seq_id| seq_id.0);
    if has_reached(source, || first - 1 <= source.committed().0)? {
        return Ok(());
    }
    Err(Error::NotCommitted { seq_id: SeqId(first - 1), committed: source.committed() })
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
