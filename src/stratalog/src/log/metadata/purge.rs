//! Purging and deleting streams. This hides records; [`reclaim`] then frees the segments without live
//! records.

use crate::error::{Error, Result};
use crate::format::control::{Control, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::maintenance::reclaim;
use crate::log::metadata::cursors::log_offset_at;
use crate::telemetry::event;

/// The position up to which a stream has been purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct PurgePoint {
    /// All records of the stream up to and including this SeqId are purged.
    pub seq_id: SeqId,
    /// The log offset of the last purged record, or 0 if there is none.
    pub log_offset: LogOffset,
}

impl PurgePoint {
    /// Creates a value for a custom backend to return. To purge records, use [`Log::purge`].
    #[must_use]
    pub const fn new(seq_id: SeqId, log_offset: LogOffset) -> Self {
        PurgePoint { seq_id, log_offset }
    }

    pub(crate) fn from_point(point: Point) -> Self {
        PurgePoint { seq_id: SeqId(point.seq), log_offset: LogOffset(point.log_offset) }
    }
}

/// Implements [`Log::purge`].
pub(crate) fn purge(log: &Log, stream: StreamId, upto: SeqId) -> Result<PurgePoint> {
    let inner = log.inner();
    inner.appender.check_running()?;
    if upto > log.committed() {
        return Err(Error::NotCommitted { seq_id: upto, committed: log.committed() });
    }
    let guard = inner.metadata.lock_purges();
    let slowest = inner.metadata.read().slowest_cursor(&stream).map(|(name, point)| (name.to_owned(), point));
    if let Some((cursor, point)) = slowest.filter(|(_, point)| point.seq < upto.0) {
        return Err(Error::BlockedByCursor { stream, cursor, current: SeqId(point.seq), requested: upto });
    }
    if inner.metadata.purge_point(stream).seq < upto.0 {
        let log_offset = log_offset_at(inner, stream, upto)?;
        write_purge(inner, stream, Point { seq: upto.0, log_offset })?;
    }
    drop(guard);
    reclaim::reclaim_space(inner)?;
    Ok(PurgePoint::from_point(inner.metadata.purge_point(stream)))
}

/// Implements [`Log::purge_consumed`].
pub(crate) fn purge_consumed(log: &Log, stream: StreamId) -> Result<Option<PurgePoint>> {
    let inner = log.inner();
    inner.appender.check_running()?;
    let guard = inner.metadata.lock_purges();
    let slowest = inner.metadata.read().slowest_cursor(&stream).map(|(_, point)| point);
    let Some(slowest) = slowest else { return Ok(None) };
    write_purge(inner, stream, slowest)?;
    drop(guard);
    reclaim::reclaim_space(inner)?;
    Ok(Some(PurgePoint::from_point(inner.metadata.purge_point(stream))))
}

/// Implements [`Log::delete_stream`].
pub(crate) fn delete_stream(log: &Log, stream: StreamId) -> Result<()> {
    let inner = log.inner();
    inner.appender.check_running()?;
    let guard = (inner.metadata.lock_cursors_exclusive(), inner.metadata.lock_purges());
    let has_records = last_assigned_offset(inner, stream) > inner.metadata.purge_point(stream).log_offset;
    let has_cursors = inner.metadata.read().slowest_cursor(&stream).is_some();
    let has_attributes = inner.metadata.read().attributes().contains_stream(stream);
    inner.metadata.generations.renew_missing(stream);
    if has_records || has_cursors || has_attributes {
        // `upto` is filled in under the write lock, so that it covers concurrent appends.
        let delete = Control::Delete { stream, upto: Point::default() };
        inner.appender.commit_control(delete)?;
        event!(INFO, "deleted a stream", log = inner.storage().name(), id = stream);
    }
    drop(guard);
    inner.metadata.claims.release(stream);
    reclaim::reclaim_space(inner)
}

/// Returns the last log offset assigned in a stream, including records in flight.
pub(crate) fn last_assigned_offset(log: &LogInner, stream: StreamId) -> u64 {
    log.appender.stream(stream).map_or(0, |state| state.next_log_offset - 1)
}

fn write_purge(log: &LogInner, stream: StreamId, upto: Point) -> Result<()> {
    if let Some(purge) = purge_record(log, stream, upto)? {
        log.appender.commit_control(purge)?;
        event!(DEBUG, "purged a stream", log = log.storage().name(), id = stream, upto = upto.log_offset);
    }
    Ok(())
}

/// Returns the control record that purges a stream up to `upto`, or `None` if it is already purged that far.
pub(crate) fn purge_record(log: &LogInner, stream: StreamId, upto: Point) -> Result<Option<Control>> {
    if upto.log_offset <= log.metadata.purge_point(stream).log_offset {
        return Ok(None);
    }
    // Use the exact SeqId of the last purged record. With a later one, a cursor at that record would look
    // overrun.
    let upto = Point { seq: resolve_seq(log, stream, upto)?, ..upto };
    Ok(Some(Control::Purge { stream, upto }))
}

/// Searches backwards for the SeqId of the record at `point.log_offset`. Returns `point.seq` if it is
/// unreadable.
fn resolve_seq(log: &LogInner, stream: StreamId, point: Point) -> Result<u64> {
    let purged_seq = log.metadata.purge_point(stream).seq;
    let part = log.metadata.part(stream, point.log_offset);
    let segments = log.segments();
    let candidates = segments.iter().rev().skip_while(|segment| segment.base() > point.seq);
    for segment in candidates.take_while(|segment| segment.end_seq() > purged_seq) {
        match segment.seq_at(&part.stream, point.log_offset) {
            Ok(Some(seq)) => return Ok(seq),
            Ok(None) | Err(Error::Corrupt(_)) => {}
            Err(error) if error.is_not_found() && segment.is_freed() => {}
            // Start over if compaction has merged the segment into another one.
            Err(error) if error.is_not_found() && log.is_replaced(segment)? => {
                return resolve_seq(log, stream, point);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(point.seq)
}
