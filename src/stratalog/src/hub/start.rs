//! Finds the position at which a subscription or a pull consumer starts.

use super::{AnyLog, Start};
use crate::error::{Error, Result};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::metadata::claims::{ClaimedCursor, Hold};

/// The records that a consumer has asked for.
pub(super) struct Range<'a> {
    pub(super) start: &'a Start,
    pub(super) end: Option<SeqId>,
    pub(super) allow_unsynced: bool,
    pub(super) skip_purged: bool,
}

impl Range<'_> {
    /// Validates the range and returns the SeqId after which delivery starts. Has no side effects.
    pub(super) fn resolve(&self, log: &dyn AnyLog, stream: StreamId) -> Result<SeqId> {
        let start = match self.start {
            Start::Now => log.committed(stream),
            Start::Oldest => log.purge_point(stream)?.map_or(SeqId(0), |point| point.seq_id),
            Start::After(seq_id) => check_start(log, stream, *seq_id, self.skip_purged)?,
            Start::Cursor(name) => cursor_start(log, stream, name, self.skip_purged)?,
        };
        match self.end {
            Some(end) if start >= end => {
                Err(Error::out_of_range("end", format_args!("a SeqId after the start, {start}"), end))
            }
            _ => Ok(start),
        }
    }

    /// Resolves the start position, which the consumer may store, and creates its cursor if necessary. `on_new_cursor`
    /// then receives the cursor's name, and the number of records that were purged before it.
    ///
    /// This must be the caller's last fallible step, because a leaked cursor would block purges.
    pub(super) fn prepare(
        &self,
        log: &dyn AnyLog,
        stream: StreamId,
        on_new_cursor: impl Fn(&str, u64),
    ) -> Result<(SeqId, Option<Hold>)> {
        let mut after = self.resolve(log, stream)?;
        if !self.allow_unsynced {
            log.sync_through(after)?;
            // A read-only log cannot sync, so what is not durable yet counts as new.
            if *self.start == Start::Now {
                after = after.min(log.durable());
            }
        }
        let Start::Cursor(name) = self.start else { return Ok((after, None)) };
        let (cursor, hold) = ClaimedCursor::new(log, stream, name).open_with(|cursor| {
            // The records of a deleted stream are not missing from the one that has replaced it.
            on_new_cursor(name, cursor.log_offset.0.saturating_sub(log.last_deleted(stream).0));
        })?;
        Ok((cursor.seq_id, Some(hold)))
    }
}

fn check_start(log: &dyn AnyLog, stream: StreamId, start: SeqId, skip_purged: bool) -> Result<SeqId> {
    log.check_position(stream, start)?;
    // The log cannot tell whether a purged SeqId precedes a deletion.
    if skip_purged && log.last_deleted(stream) == LogOffset(0) {
        return Ok(start);
    }
    log.check_not_purged(stream, start).map(|()| start)
}

/// Returns the cursor's position, or the purge point for a new cursor. Fails if retention has purged past the
/// cursor, unless the consumer will skip those records, and if a deletion blocks it.
fn cursor_start(log: &dyn AnyLog, stream: StreamId, name: &str, skip_purged: bool) -> Result<SeqId> {
    // The purge point is read first, because another consumer may advance the cursor and purge in between.
    let purged = log.purge_point(stream)?.map_or(SeqId(0), |point| point.seq_id);
    match ClaimedCursor::new(log, stream, name).unblocked_state()?.cursor {
        Some(cursor) if cursor.seq_id >= purged || skip_purged => Ok(cursor.seq_id),
        Some(cursor) => log.check_not_purged(stream, cursor.seq_id).map(|()| cursor.seq_id),
        None if log.is_read_only() => {
            Err(Error::CursorNotFound { stream: stream.into(), name: name.to_owned() })
        }
        None => Ok(purged),
    }
}
