//! What a hub delivers from.

use std::fmt;
use std::ops::Bound;
use std::sync::Weak;

use crate::error::{Error, Result};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::{CommitObserver, Cursor, Log, PurgePoint, Reader, Record};

/// Streams of committed records, and the cursors on them: what [`Subscriptions`](super::Subscriptions) deliver from. A
/// log is one; write another for a backend of yours.
///
/// Some methods are asked under locks, where the text says *from memory*: they wait for nothing.
pub trait Feed: Send + Sync + fmt::Debug {
    /// Every committed record of the stream up to this SeqId is known to [`newest`](Self::newest) and can be read. From
    /// memory.
    fn committed(&self, stream: StreamId) -> SeqId;

    /// As [`committed`](Self::committed), for every stream there is, where streams share one order; elsewhere 0. It may
    /// pass the end of a subscription whose own stream is silent. From memory.
    fn committed_in_all(&self) -> SeqId;

    /// The newest record of the stream. From memory.
    fn newest(&self, stream: StreamId) -> Option<(SeqId, LogOffset)>;

    /// As [`newest`](Self::newest), and looks at what is not known yet.
    ///
    /// # Errors
    /// What kept it from looking.
    fn look_for_newest(&self, stream: StreamId) -> Result<Option<(SeqId, LogOffset)>> {
        Ok(self.newest(stream))
    }

    /// Reads what is committed in a stream after a SeqId, up to another one.
    ///
    /// # Errors
    /// As reading.
    fn read(&self, stream: StreamId, after: SeqId, end: Option<SeqId>) -> Result<Box<dyn FeedReader>>;

    /// Whether the stream began with records of another one. They are older than what was committed before them. From
    /// memory.
    fn is_fork(&self, stream: StreamId) -> bool;

    /// Up to where the stream is purged.
    ///
    /// # Errors
    /// What kept it from looking.
    fn purge_point(&self, stream: StreamId) -> Result<Option<PurgePoint>>;

    /// Refuses a place in a stream before its purge point.
    ///
    /// # Errors
    /// [`Error::Purged`], and what kept it from looking.
    fn check_unpurged(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        match self.purge_point(stream)? {
            Some(PurgePoint { seq_id: purged, log_offset, .. }) if seq_id < purged => {
                Err(Error::Purged { stream, seq_id: purged, log_offset, past_cursor: false })
            }
            _ => Ok(()),
        }
    }

    /// A cursor of the stream, if there is one of that name.
    ///
    /// # Errors
    /// What kept it from looking.
    fn cursor(&self, stream: StreamId, name: &str) -> Result<Option<Cursor>>;

    /// Moves a cursor forward, durably, and makes it if it is new.
    ///
    /// # Errors
    /// [`Error::CursorDirection`] if it is further; [`Error::Purged`] for a new one before the purge point.
    fn advance_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor>;

    /// Purges what every cursor of the stream has passed, if that frees enough to be worth it.
    ///
    /// # Errors
    /// What kept it from that.
    fn purge_passed(&self, stream: StreamId) -> Result<()>;

    /// Nothing can be written through it, and it tells of no commit: [`refresh`](Self::refresh) has to ask.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Looks for what was committed since.
    ///
    /// # Errors
    /// What kept it from looking.
    fn refresh(&self) -> Result<()> {
        Ok(())
    }

    /// Refuses a process that was forked from the one that opened it. Before any lock.
    ///
    /// # Errors
    /// [`Error::Forked`].
    fn check_process(&self) -> Result<()> {
        Ok(())
    }

    /// Checks that the stream has not lost records since the feed was opened, for example through a restore. From memory.
    /// A feed that detects a loss notifies its observers, so that idle consumers call this.
    ///
    /// # Errors
    /// The loss. It stops the stream's subscriptions and fails its pulls.
    fn check_history(&self, _stream: StreamId) -> Result<()> {
        Ok(())
    }

    /// Tells `observer` of every commit from now on, for as long as it lives.
    fn observe(&self, observer: Weak<dyn CommitObserver>);

    /// A number that cannot be predicted.
    fn random(&self) -> u64;
}

/// Records of one stream, in order.
pub trait FeedReader: Send + fmt::Debug {
    /// The next record; `None` if nothing more was committed yet, or the end is reached.
    ///
    /// # Errors
    /// As reading. After [`Error::Io`] and [`Error::Backend`] it is tried again from the last record that was taken;
    /// any other ends the subscription.
    fn next_record(&mut self) -> Result<Option<Record>>;
}

impl FeedReader for Reader {
    fn next_record(&mut self) -> Result<Option<Record>> {
        Reader::next_record(self)
    }
}

impl Feed for Log {
    fn committed(&self, _all_share_one_order: StreamId) -> SeqId {
        Log::committed(self)
    }

    fn committed_in_all(&self) -> SeqId {
        Log::committed(self)
    }

    fn newest(&self, stream: StreamId) -> Option<(SeqId, LogOffset)> {
        self.cached_stream_stats(stream).map(|stats| (stats.last_seq_id, stats.last_log_offset))
    }

    fn look_for_newest(&self, stream: StreamId) -> Result<Option<(SeqId, LogOffset)>> {
        Ok(self.stream(stream)?.map(|stats| (stats.last_seq_id, stats.last_log_offset)))
    }

    fn read(&self, stream: StreamId, after: SeqId, end: Option<SeqId>) -> Result<Box<dyn FeedReader>> {
        let end = end.map_or(Bound::Unbounded, Bound::Included);
        Ok(Box::new(self.stream_reader_by_seq_id(stream, (Bound::Excluded(after), end))?))
    }

    fn is_fork(&self, stream: StreamId) -> bool {
        Log::is_fork(self, stream)
    }

    fn purge_point(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        Ok(Log::purge_point(self, stream))
    }

    fn check_unpurged(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        Log::check_not_purged(self, stream, seq_id)
    }

    fn cursor(&self, stream: StreamId, name: &str) -> Result<Option<Cursor>> {
        Ok(Log::cursor(self, stream, name))
    }

    fn advance_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        Log::advance_cursor(self, stream, name, seq_id)
    }

    fn purge_passed(&self, stream: StreamId) -> Result<()> {
        let least = self.stream_cursors(stream).into_iter().map(|cursor| cursor.seq_id).min();
        match least {
            Some(least) if self.purge_crosses_segment(stream, least) => {
                Log::purge_consumed(self, stream).map(drop)
            }
            _ => Ok(()),
        }
    }

    fn is_read_only(&self) -> bool {
        Log::is_read_only(self)
    }

    fn refresh(&self) -> Result<()> {
        Log::refresh(self).map(drop)
    }

    fn check_process(&self) -> Result<()> {
        Log::check_process(self)
    }

    fn observe(&self, observer: Weak<dyn CommitObserver>) {
        Log::observe(self, observer);
    }

    fn random(&self) -> u64 {
        Log::random(self)
    }
}
