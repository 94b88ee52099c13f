//! Where records begin that were appended at an instant or later.

use std::sync::Arc;

use super::purged::is_freed;
use crate::error::{Error, Result};
use crate::format::control::Point;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::state::LogState;
use crate::segment::{OpenSegment, Segment, first_late};

impl Log {
    /// Returns the SeqId of the first record appended at or after `unix_micros` (microseconds since 1970) that a
    /// stream or one of its forks can still read, or the next SeqId if there is none.
    ///
    /// This searches the index of one segment, then skips purged batches one by one.
    ///
    /// Times never decrease, but where [`reset_time`](Log::reset_time) was called: records before that may be passed
    /// though they are dated later.
    ///
    /// ```
    /// # use stratalog::{Batch, Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # log.append(StreamId::from_u128(1), &Batch::one(b"hello"))?;
    /// let an_hour_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(3600);
    /// let unix_micros = an_hour_ago.duration_since(std::time::UNIX_EPOCH)?.as_micros() as i64;
    /// let last_hour = log.reader(log.first_seq_id_since(unix_micros)?..)?;
    /// assert_eq!(last_hour.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As reading, but for damage: what can't be read is passed.
    pub fn first_seq_id_since(&self, unix_micros: i64) -> Result<SeqId> {
        let log = self.state();
        log.core.check_open()?;
        // What is committed after this is later.
        let due = self.committed().next();
        let found = search(log, unix_micros, u64::MAX, |segment| {
            let mut first_live = None;
            segment.batch_since(unix_micros, |header| {
                first_live = log.core.metadata.read().wanted(&header.stream).first_live_in(header);
                first_live.is_some()
            })?;
            Ok(first_live)
        })?;
        Ok(found.map_or(due, SeqId))
    }

    /// As [`first_seq_id_since`](Log::first_seq_id_since), the log_offset of a stream's first record. Costs a look
    /// into the index of each segment from that instant on, up to the one that has it. In a log opened for reading
    /// only, if there is none, as [`stream`](Log::stream).
    ///
    /// # Errors
    /// As [`first_seq_id_since`](Log::first_seq_id_since).
    pub fn first_log_offset_since(&self, stream: StreamId, unix_micros: i64) -> Result<LogOffset> {
        let log = self.state();
        log.core.check_open()?;
        let known = if self.is_read_only() { None } else { Some(self.known_stream(stream)) };
        let last_seq = known.map_or(u64::MAX, |known| known.map_or(0, |known| known.last_seq_id.0));
        let mut after = log.core.metadata.purged(stream).log_offset;
        let found = loop {
            // A fork has some of its records in frames of others. Those are older.
            let part = log.core.metadata.part(stream, after + 1);
            let found = search(log, unix_micros, part.upto.seq.min(last_seq), |segment| {
                segment.log_offset_since(&part.stream, unix_micros, after)
            })?;
            let found = found.filter(|found| *found <= part.upto.log_offset);
            if found.is_some() || part.upto == Point::MAX {
                break found;
            }
            after = part.upto.log_offset;
        };
        match (found, known) {
            (Some(found), _) => Ok(LogOffset(found)),
            (None, Some(known)) => Ok(known.map_or(LogOffset(1), |known| known.last_log_offset.next())),
            (None, None) => {
                Ok(self.stream(stream)?.map_or(LogOffset(1), |known| known.last_log_offset.next()))
            }
        }
    }
}

/// The first SeqId of the first batch that was appended at `unix_micros` or later, purged or not.
pub(in crate::log) fn first_batch_since(log: &LogState, unix_micros: i64) -> Result<Option<u64>> {
    let first = |segment: &OpenSegment| segment.batch_since(unix_micros, |_| true);
    Ok(search(log, unix_micros, u64::MAX, first)?.map(|batch| batch.header.first_seq))
}

/// Looks into the segments that may hold what was appended at `unix_micros` or later, up to SeqId `last_seq`. None of
/// them stays open for it.
fn search<T>(
    log: &LogState,
    unix_micros: i64,
    last_seq: u64,
    find: impl Fn(&OpenSegment) -> Result<Option<T>>,
) -> Result<Option<T>> {
    loop {
        let segments = log.core.snapshot();
        match search_in(log, &segments, unix_micros, last_seq, &find) {
            // One of them has become a part of another.
            Err(error) if error.is_not_found() && log.any_replaced(&segments)? => {}
            found => return found,
        }
    }
}

fn search_in<T>(
    log: &LogState,
    segments: &[Arc<Segment>],
    unix_micros: i64,
    last_seq: u64,
    find: impl Fn(&OpenSegment) -> Result<Option<T>>,
) -> Result<Option<T>> {
    let begins_late = |k: usize| {
        let Some(segment) = segments.get(k) else { return Ok(None) };
        let time = readable(log, segment, segment.first_time())?;
        Ok(time.map(|first| first >= unix_micros))
    };
    // The last one that begins before may hold it too.
    let first = first_late(segments.len(), begins_late)?.saturating_sub(1);
    for segment in segments.iter().skip(first).take_while(|segment| segment.base() <= last_seq) {
        let found = readable(log, segment, segment.look().and_then(|open| find(&open)))?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Nothing is found in a segment that was freed, or whose file is not what its name says.
pub(in crate::log) fn readable<T>(
    log: &LogState,
    segment: &Segment,
    found: Result<Option<T>>,
) -> Result<Option<T>> {
    match found {
        Err(Error::Corrupt(_) | Error::Version { .. }) => Ok(None),
        Err(error) if error.is_not_found() && is_freed(log, segment)? => Ok(None),
        found => found,
    }
}
