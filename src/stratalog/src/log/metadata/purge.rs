//! Hiding records. The segments in which nothing is left are given back in `maintenance::reclaim`.

use crate::error::{Error, Result};
use crate::format::control::{Control, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::metadata::cursors::log_offset_at;
use crate::log::state::LogState;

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

    fn of(point: Point) -> Self {
        PurgePoint { seq_id: SeqId(point.seq), log_offset: LogOffset(point.log_offset) }
    }
}

impl Log {
    /// Purges a stream's records up to a SeqId: they can't be read any more, and a segment in which
    /// no stream has anything left gives its space back at once. Returns how far the stream is
    /// purged, which may be further by an earlier call.
    ///
    /// # Errors
    /// [`Error::Held`] if a cursor of the stream stands before `upto`; [`Error::NotCommitted`] if `upto` is
    /// not committed yet; and as [`append`](Log::append). An error of the system while space is
    /// given back leaves the purge as it is; the next one tries again.
    pub fn purge(&self, stream: StreamId, upto: SeqId) -> Result<PurgePoint> {
        let log = self.state();
        log.appender.check_running()?;
        if upto > self.committed() {
            return Err(Error::NotCommitted { what: "purge", seq_id: upto, committed: self.committed() });
        }
        let excluded = log.core.metadata.exclude_cursors_and_purges();
        let least =
            log.core.metadata.read().least_cursor(stream.as_bytes()).map(|(name, at)| (name.to_owned(), at));
        if let Some((cursor, at)) = least.filter(|(_, at)| at.seq < upto.0) {
            return Err(Error::Held { stream, cursor, at: SeqId(at.seq), asked: upto });
        }
        if log.core.metadata.purged(stream).seq < upto.0 {
            let log_offset = log_offset_at(log, stream, upto)?;
            write_purge(log, stream, Point { seq: upto.0, log_offset })?;
        }
        drop(excluded);
        log.free_dead()?;
        Ok(PurgePoint::of(log.core.metadata.purged(stream)))
    }

    /// Purges what every cursor of the stream has passed; `None` if it has no cursor: then nothing
    /// is purged.
    ///
    /// # Errors
    /// As [`purge`](Log::purge), but for `Held`.
    pub fn purge_passed(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        let log = self.state();
        log.appender.check_running()?;
        let excluded = log.core.metadata.exclude_cursors_and_purges();
        let least = log.core.metadata.read().least_cursor(stream.as_bytes()).map(|(_, at)| at);
        let Some(least) = least else { return Ok(None) };
        write_purge(log, stream, least)?;
        drop(excluded);
        log.free_dead()?;
        Ok(Some(PurgePoint::of(log.core.metadata.purged(stream))))
    }

    /// How far a stream was purged; `None` if it never was.
    #[must_use]
    pub fn purge_point(&self, stream: StreamId) -> Option<PurgePoint> {
        self.state().core.metadata.read().purged(stream.as_bytes()).map(PurgePoint::of)
    }

    /// Drops a stream: every record of it, and its cursors. Its numbers go on where they were if it is
    /// appended to again.
    ///
    /// # Errors
    /// As [`purge`](Log::purge), but for `Held`.
    pub fn delete_stream(&self, stream: StreamId) -> Result<()> {
        let log = self.state();
        log.appender.check_running()?;
        let excluded =
            (log.core.metadata.exclude_cursor_moves(), log.core.metadata.exclude_cursors_and_purges());
        let empty = newest_given_out(log, stream) <= log.core.metadata.purged(stream).log_offset;
        let no_cursor = log.core.metadata.read().least_cursor(stream.as_bytes()).is_none();
        if !(empty && no_cursor) {
            // How far it reaches is known once it has its place in the log.
            let delete = Control::Delete { stream: *stream.as_bytes(), upto: Point::default() };
            log.appender.control(&log.core, delete)?;
        }
        drop(excluded);
        log.free_dead()
    }

    /// Refuses a place in a stream before its purge point.
    pub(crate) fn check_unpurged(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        self.state().core.metadata.check_unpurged(stream, seq_id)
    }

    /// Whether a purge up to `upto` would free a segment or come close to it: the purge point and
    /// `upto` stand in different segments.
    pub(crate) fn purge_pays(&self, stream: StreamId, upto: SeqId) -> bool {
        let log = self.state();
        let segments = log.core.snapshot();
        let place = |seq: u64| segments.partition_point(|segment| segment.base() <= seq);
        place(log.core.metadata.purged(stream).seq) < place(upto.0)
    }
}

/// The newest log_offset given out in a stream, committed or on its way.
pub(crate) fn newest_given_out(log: &LogState, stream: StreamId) -> u64 {
    log.appender.stream(stream).map_or(0, |state| state.next_log_offset - 1)
}

fn write_purge(log: &LogState, stream: StreamId, upto: Point) -> Result<()> {
    match purge_upto(log, stream, upto)? {
        Some(purge) => log.appender.control(&log.core, purge).map(drop),
        None => Ok(()),
    }
}

/// What purges a stream up to a place; `None` if it is purged so far.
pub(crate) fn purge_upto(log: &LogState, stream: StreamId, upto: Point) -> Result<Option<Control>> {
    if upto.log_offset <= log.core.metadata.purged(stream).log_offset {
        return Ok(None);
    }
    // The last record that goes, not a place after it: a cursor that stands there has lost nothing.
    let upto = Point { seq: seq_of(log, stream, upto)?, ..upto };
    Ok(Some(Control::Purge { stream: *stream.as_bytes(), upto }))
}

/// The SeqId of the record at a point, found from there backwards; the point's own if that record can't be
/// read.
fn seq_of(log: &LogState, stream: StreamId, point: Point) -> Result<u64> {
    let core = &log.core;
    let least = core.metadata.purged(stream).seq;
    let part = core.metadata.part(stream, point.log_offset);
    let segments = core.snapshot();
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
