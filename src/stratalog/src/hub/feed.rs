//! The interface through which the hub reads a local log or a remote backend.

use std::fmt;
use std::ops::Bound;
#[cfg(feature = "async")]
use std::sync::Arc;
use std::sync::Weak;

use crate::error::{Error, Result};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::engine::Engine;
use crate::log::metadata::claims::CursorStore;
use crate::log::read::{lookup, start};
use crate::log::write::flush;
use crate::log::{CommitObserver, CursorUpdate, Reader, Record};
use crate::options::Maintenance;
use crate::position::{Position, ReadRange};

/// A source of committed records and cursors.
///
/// The hub may call the methods marked as non-blocking while it holds a lock.
pub(crate) trait Feed: CursorStore + fmt::Debug {
    /// Returns the SeqId up to which the stream is readable and reflected in `newest`. Non-blocking.
    fn committed(&self, stream: StreamId) -> SeqId;

    /// Returns the committed SeqId of the whole log, or 0 if streams are numbered independently. This lets a
    /// subscription to an idle stream reach its end. Non-blocking.
    fn log_committed(&self) -> SeqId;

    /// Returns the SeqId beyond which a power loss could take back what is committed. Non-blocking.
    fn durable(&self) -> SeqId {
        SeqId::MAX
    }

    /// Returns whether the records up to `seq_id` are durable, as are the forks that inherit them. Non-blocking.
    fn is_durable(&self, _seq_id: SeqId) -> bool {
        true
    }

    /// Makes the committed records up to `seq_id` durable, unless the feed is read-only.
    fn sync_through(&self, _seq_id: SeqId) -> Result<()> {
        Ok(())
    }

    /// Returns the position of the stream's newest known record. Non-blocking.
    fn newest(&self, stream: StreamId) -> Option<(SeqId, LogOffset)>;

    /// Returns the position of the stream's newest record, querying storage if necessary.
    fn fetch_newest(&self, stream: StreamId) -> Result<Option<(SeqId, LogOffset)>>;

    /// Opens a reader for the committed records with `after < SeqId <= end`.
    fn read(&self, stream: StreamId, after: SeqId, end: Option<SeqId>) -> Result<Box<dyn FeedReader>>;

    /// Returns a counter that changes whenever records that have been read may no longer be readable. Without
    /// one, consumers do not share records. Non-blocking.
    fn purge_epoch(&self) -> Option<u64> {
        None
    }

    /// Returns whether the stream is a fork, whose inherited records have older SeqIds. Non-blocking.
    fn is_fork(&self, stream: StreamId) -> bool;

    /// Fails with [`crate::Error::Purged`] if `seq_id` is before the stream's purge point.
    fn check_not_purged(&self, stream: StreamId, seq_id: SeqId) -> Result<()>;

    /// Returns the SeqId at `log_offset`, the purge point if it was purged, or `None` if it is not committed.
    fn seq_id_at(&self, stream: StreamId, log_offset: LogOffset) -> Result<Option<SeqId>>;

    /// Converts a position to a SeqId. A purged log offset maps to the purge point.
    fn resolve(&self, stream: StreamId, position: Position) -> Result<SeqId> {
        match position {
            Position::SeqId(seq_id) => Ok(seq_id),
            Position::LogOffset(LogOffset(0)) => Ok(SeqId(0)),
            Position::LogOffset(offset) => match self.seq_id_at(stream, offset)? {
                Some(seq_id) => Ok(seq_id),
                None => {
                    let (_, last) = self.fetch_newest(stream)?.unwrap_or_default();
                    let expected = format_args!("at most {last}, the last log offset of stream {stream}");
                    Err(Error::out_of_range("log_offset", expected, offset))
                }
            },
        }
    }

    /// Converts a log offset to a SeqId. Fails if records after that offset have been purged.
    fn resolve_unpurged(&self, stream: StreamId, offset: LogOffset) -> Result<SeqId> {
        let seq_id = self.resolve(stream, offset.into())?;
        // The purge point is read second, so that it covers a purge that affected the lookup.
        match self.purge_point(stream)? {
            Some(point) if offset < point.log_offset => {
                self.check_not_purged(stream, SeqId(0)).map(|()| seq_id)
            }
            Some(point) => Ok(seq_id.max(point.seq_id)),
            None => Ok(seq_id),
        }
    }

    /// Converts the position to which a cursor is to be moved.
    fn resolve_for_cursor(&self, stream: StreamId, name: &str, position: Position) -> Result<SeqId> {
        let Position::LogOffset(offset) = position else { return self.resolve(stream, position) };
        let seq_id = self.resolve_unpurged(stream, offset)?;
        // A cursor that was moved by SeqId may be past the SeqId of its own log offset.
        let cursor = self.cursor_state(stream, name)?.cursor.filter(|cursor| cursor.log_offset <= offset);
        Ok(cursor.map_or(seq_id, |cursor| seq_id.max(cursor.seq_id)))
    }

    /// Durably moves a subscription's cursor forward, provided that it still has `generation`.
    fn store_position(&self, stream: StreamId, name: &str, seq_id: SeqId, generation: u64) -> Result<()> {
        self.update_cursor(stream, name, CursorUpdate::Advance(seq_id), generation).map(drop)
    }

    /// Purges the records that every cursor has passed, unless that would free too little space.
    fn purge_consumed(&self, stream: StreamId) -> Result<()>;

    /// Returns whether the feed is read-only. Such a feed sends no notifications and must be polled.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Polls for new commits.
    fn refresh(&self) -> Result<()> {
        Ok(())
    }

    /// Fails in a forked child process. Must be called before taking any lock.
    fn check_process(&self) -> Result<()> {
        Ok(())
    }

    /// Fails if the stream has lost records, for example in a restore. Non-blocking.
    ///
    /// A feed that detects a loss notifies its observers, so that idle consumers call this and stop.
    fn check_history(&self, _stream: StreamId) -> Result<()> {
        Ok(())
    }

    /// Notifies `observer` of commits until it is dropped.
    fn observe(&self, observer: Weak<dyn CommitObserver>);

    /// Returns a random number, used to generate subscription IDs.
    fn random(&self) -> u64;
}

/// Advances a cursor on a thread pool.
#[cfg(feature = "async")]
pub(crate) async fn advance_cursor_async(
    feed: Arc<dyn Feed>,
    stream: StreamId,
    name: &str,
    to: Position,
) -> Result<crate::log::Cursor> {
    let seq_id = match to {
        Position::SeqId(seq_id) => seq_id,
        Position::LogOffset(_) => {
            let (feed, name) = (Arc::clone(&feed), name.to_owned());
            crate::pool::unblock(move || feed.resolve_for_cursor(stream, &name, to))?.await?
        }
    };
    crate::log::metadata::claims::advance_async(feed, stream, name, seq_id).await
}

/// A sequential reader of one stream.
pub(crate) trait FeedReader: Send + fmt::Debug {
    /// Returns the next record, or `None` if the reader has caught up or reached its end.
    ///
    /// The hub retries after I/O errors and outages. Any other error stops the subscription.
    fn next_record(&mut self) -> Result<Option<Record>>;
}

impl FeedReader for Reader {
    fn next_record(&mut self) -> Result<Option<Record>> {
        Reader::next_record(self)
    }
}

impl Feed for Engine {
    fn committed(&self, _stream: StreamId) -> SeqId {
        self.source.committed()
    }

    fn log_committed(&self) -> SeqId {
        self.source.committed()
    }

    fn durable(&self) -> SeqId {
        SeqId(self.store.watermarks.durable())
    }

    fn is_durable(&self, seq_id: SeqId) -> bool {
        let watermarks = &self.store.watermarks;
        watermarks.depends_on(seq_id.0) <= watermarks.durable()
    }

    fn sync_through(&self, seq_id: SeqId) -> Result<()> {
        if self.is_durable(seq_id) || self.is_read_only() {
            return Ok(());
        }
        flush::sync_through(&self.appender, seq_id.0)
    }

    fn newest(&self, stream: StreamId) -> Option<(SeqId, LogOffset)> {
        self.source.stream_stats(stream).map(|stats| (stats.last_seq_id, stats.last_log_offset))
    }

    fn fetch_newest(&self, stream: StreamId) -> Result<Option<(SeqId, LogOffset)>> {
        Ok(self.newest(stream))
    }

    fn read(&self, stream: StreamId, after: SeqId, end: Option<SeqId>) -> Result<Box<dyn FeedReader>> {
        let range = ReadRange::SeqIds(Bound::Excluded(after), end.map_or(Bound::Unbounded, Bound::Included));
        Ok(Box::new(start::read_stream(&self.source, stream, range)?))
    }

    fn purge_epoch(&self) -> Option<u64> {
        // Shared records need a timer to expire them.
        (self.options.maintenance == Maintenance::Threads).then(|| self.metadata.purge_epoch())
    }

    fn is_fork(&self, stream: StreamId) -> bool {
        self.metadata.inherited(stream).is_some()
    }

    fn check_not_purged(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        self.metadata.check_not_purged(stream, seq_id)
    }

    fn seq_id_at(&self, stream: StreamId, log_offset: LogOffset) -> Result<Option<SeqId>> {
        lookup::seq_id_at(&self.source, stream, log_offset)
    }

    fn purge_consumed(&self, stream: StreamId) -> Result<()> {
        if self.purger.may_free_segment(stream) {
            self.purger.purge_consumed(stream)?;
        }
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        self.source.is_read_only()
    }

    fn refresh(&self) -> Result<()> {
        self.source.check_open()?;
        self.source.refresh().map(drop)
    }

    fn check_process(&self) -> Result<()> {
        self.appender.check_process()
    }

    fn observe(&self, observer: Weak<dyn CommitObserver>) {
        self.appender.observers.add(observer);
    }

    fn random(&self) -> u64 {
        self.store.storage().random()
    }
}
