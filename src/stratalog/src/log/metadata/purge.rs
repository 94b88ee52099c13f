//! Hiding records. The segments in which nothing is left are given back in `maintenance::reclaim`.

use crate::error::{Error, Result};
use crate::format::control::{Control, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::maintenance::reclaim;
use crate::log::metadata::cursors::log_offset_at;

/// How far a stream was purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct PurgePoint {
    /// Everything of the stream up to here is gone.
    pub seq_id: SeqId,
    /// The log_offset of the last record that is gone; 0 if there was none.
    pub log_offset: LogOffset,
}

impl PurgePoint {
    /// A purge point, for a backend that you write. To purge, see [`Log::purge`].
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
    let excluded = inner.metadata.lock_purges();
    let least = inner.metadata.read().slowest_cursor(&stream).map(|(name, at)| (name.to_owned(), at));
    if let Some((cursor, at)) = least.filter(|(_, at)| at.seq < upto.0) {
        return Err(Error::BlockedByCursor { stream, cursor, current: SeqId(at.seq), requested: upto });
    }
    if inner.metadata.purge_point(stream).seq < upto.0 {
        let log_offset = log_offset_at(inner, stream, upto)?;
        write_purge(inner, stream, Point { seq: upto.0, log_offset })?;
    }
    drop(excluded);
    reclaim::reclaim_space(inner)?;
    Ok(PurgePoint::from_point(inner.metadata.purge_point(stream)))
}

/// Implements [`Log::purge_consumed`].
pub(crate) fn purge_consumed(log: &Log, stream: StreamId) -> Result<Option<PurgePoint>> {
    let inner = log.inner();
    inner.appender.check_running()?;
    let excluded = inner.metadata.lock_purges();
    let least = inner.metadata.read().slowest_cursor(&stream).map(|(_, at)| at);
    let Some(least) = least else { return Ok(None) };
    write_purge(inner, stream, least)?;
    drop(excluded);
    reclaim::reclaim_space(inner)?;
    Ok(Some(PurgePoint::from_point(inner.metadata.purge_point(stream))))
}

/// Implements [`Log::delete_stream`].
pub(crate) fn delete_stream(log: &Log, stream: StreamId) -> Result<()> {
    let inner = log.inner();
    inner.appender.check_running()?;
    let excluded = (inner.metadata.lock_cursors_exclusive(), inner.metadata.lock_purges());
    let empty = last_assigned_offset(inner, stream) <= inner.metadata.purge_point(stream).log_offset;
    let no_cursor = inner.metadata.read().slowest_cursor(&stream).is_none();
    if !(empty && no_cursor) {
        // How far it reaches is known once it has its place in the log.
        let delete = Control::Delete { stream, upto: Point::default() };
        inner.appender.commit_control(inner, delete)?;
    }
    drop(excluded);
    reclaim::reclaim_space(inner)
}

/// The newest log_offset given out in a stream, committed or on its way.
pub(crate) fn last_assigned_offset(log: &LogInner, stream: StreamId) -> u64 {
    log.appender.stream(stream).map_or(0, |state| state.next_log_offset - 1)
}

fn write_purge(log: &LogInner, stream: StreamId, upto: Point) -> Result<()> {
    match purge_record(log, stream, upto)? {
        Some(purge) => log.appender.commit_control(log, purge).map(drop),
        None => Ok(()),
    }
}

/// What purges a stream up to a place; `None` if it is purged so far.
pub(crate) fn purge_record(log: &LogInner, stream: StreamId, upto: Point) -> Result<Option<Control>> {
    if upto.log_offset <= log.metadata.purge_point(stream).log_offset {
        return Ok(None);
    }
    // The last record that goes, not a place after it: a cursor that stands there has lost nothing.
    let upto = Point { seq: seq_of(log, stream, upto)?, ..upto };
    Ok(Some(Control::Purge { stream, upto }))
}

/// The SeqId of the record at a point, found from there backwards; the point's own if that record can't be
/// read.
fn seq_of(log: &LogInner, stream: StreamId, point: Point) -> Result<u64> {
    let least = log.metadata.purge_point(stream).seq;
    let part = log.metadata.part(stream, point.log_offset);
    let segments = log.segments();
    let before = segments.iter().rev().skip_while(|segment| segment.base() > point.seq);
    for segment in before.take_while(|segment| segment.end_seq() > least) {
        match segment.seq_of(&part.stream, point.log_offset) {
            Ok(Some(seq)) => return Ok(seq),
            Ok(None) | Err(Error::Corrupt(_)) => {}
            Err(error) if error.is_not_found() && segment.is_freed() => {}
            // It has become a part of another.
            Err(error) if error.is_not_found() && log.is_replaced(segment)? => {
                return seq_of(log, stream, point);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(point.seq)
}
