//! The handle to a cursor.

use super::Stream;
use crate::error::{Error, Result};
use crate::hub::AnyLog as _;
use crate::ids::SeqId;
use crate::log::metadata::claims::{ClaimedCursor, HoldSlot};
use crate::log::read::backlog;
use crate::log::{Cursor, Reader};

/// A handle to a named cursor, created by [`Stream::cursor`].
///
/// A cursor durably stores how far a consumer has processed a stream, and keeps later records from being
/// purged. It exists from the time it is first opened or advanced. Its name must have 1 to 255 bytes.
///
/// Subscriptions and [pull consumers](crate::Pull) advance their cursors for you. Each advance takes a commit, so a
/// consumer that does so itself should save once for many records.
///
/// # Examples
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let orders = stratalog::Log::open(dir.path())?.stream("orders");
/// orders.append(["created", "paid"])?;
///
/// let billing = orders.cursor("billing");
/// let mut position = billing.open()?.seq_id;
/// for record in billing.read()? {
///     let record = record?;
///     println!("{:?}", record.payload);
///     position = record.seq_id;
/// }
/// // Process the records before saving the position, so that a crash cannot skip any.
/// billing.advance(position)?;
/// assert_eq!(billing.backlog(), 0);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct StreamCursor {
    stream: Stream,
    name: String,
    hold: HoldSlot,
}

impl StreamCursor {
    pub(super) fn new(stream: Stream, name: String) -> Self {
        StreamCursor { stream, name, hold: HoldSlot::default() }
    }

    /// Returns the cursor's position, or `None` if it does not exist.
    #[must_use]
    pub fn get(&self) -> Option<Cursor> {
        self.stream.engine().cursors.state(self.stream.id, &self.name).cursor
    }

    /// Returns the position from which a consumer must resume. A missing cursor is created at the purge
    /// point.
    ///
    /// From then on, [`advance`](Self::advance) detects any rollback. [`read`](Self::read), subscriptions and
    /// pull consumers open their cursor themselves.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, and with [`Error::Deleted`] if the cursor has yet to [pass a deletion](Self::skip_deletion).
    /// Also returns any error of [`Stream::append`].
    pub fn open(&self) -> Result<Cursor> {
        let (cursor, hold) = self.claim()?.open().map_err(|error| error.named(&self.stream.name))?;
        *self.hold.lock() = Some(hold);
        Ok(cursor)
    }

    /// Takes the cursor past its stream's deletion, and then [opens](Self::open) it.
    ///
    /// A cursor outlives a deletion. Until this is called, using it fails with [`Error::Deleted`], so that a new stream of the same
    /// name cannot inherit what the consumer has stored of the old one. Erase that first. The cursor then continues as a new one
    /// would, at the oldest record. If its consumer is gone for good, [`remove`](Self::remove) it instead.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, and returns any error of [`Stream::append`].
    pub fn skip_deletion(&self) -> Result<Cursor> {
        let (cursor, hold) = self.claim()?.skip_deletion().map_err(|error| error.named(&self.stream.name))?;
        *self.hold.lock() = Some(hold);
        Ok(cursor)
    }

    /// [Opens](Self::open) the cursor and returns a reader over the records after it. Reading does not move
    /// the cursor.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`open`](Self::open). A read-only log cannot create the cursor, and returns
    /// [`Error::CursorNotFound`] if it is missing.
    pub fn read(&self) -> Result<Reader> {
        let missing = || Error::CursorNotFound { stream: self.stream.name.clone(), name: self.name.clone() };
        let cursor = if self.stream.engine().is_read_only() {
            self.stream.name.check()?;
            let state =
                ClaimedCursor::new(self.stream.engine(), self.stream.id, &self.name).unblocked_state();
            state.map_err(|error| error.named(&self.stream.name))?.cursor.ok_or_else(missing)
        } else {
            self.open()
        };
        self.stream.read_offsets(cursor?.log_offset.next()..)
    }

    /// Records that the consumer has processed the stream up to and including a SeqId.
    ///
    /// Creates the cursor if it does not exist, and does nothing if it is already at `to`. The update is
    /// committed like an append: it has the same durability, and concurrent calls share one sync.
    ///
    /// # Errors
    ///
    /// * [`Error::Diverged`] if `to` is not in the log's history.
    /// * [`Error::CursorDirection`] if the cursor is past `to`. See [`rollback`](Self::rollback).
    /// * [`Error::CursorReset`] if the cursor was rolled back and has not been [opened](Self::open) since,
    ///   which also applies after a restart, or if it was removed under a consumer. Drop the subscriptions, pull
    ///   consumers and other cursor handles that opened it earlier, and open it again.
    /// * [`Error::Deleted`] if the cursor has yet to [pass a deletion](Self::skip_deletion).
    /// * [`Error::Purged`] if `to` is before the purge point.
    /// * [`Error::OutOfRange`] if the name is empty, or [`Error::Limit`] if it exceeds 255 bytes.
    /// * Any error of [`Stream::append`].
    ///
    /// # Examples
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let orders = stratalog::Log::open(dir.path())?.stream("orders");
    /// orders.append(["created", "paid"])?;
    ///
    /// let billing = orders.cursor("billing");
    /// let mut position = billing.open()?.seq_id;
    /// # let save_total_durably = |_| std::io::Result::Ok(());
    /// let mut total = 0;
    /// for record in billing.read()? {
    ///     let record = record?;
    ///     total += record.payload.len();
    ///     position = record.seq_id;
    /// }
    /// // Save the work first. After a crash, the consumer receives whatever follows the cursor.
    /// save_total_durably(total)?;
    /// billing.advance(position)?;
    /// assert_eq!(billing.backlog(), 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn advance(&self, to: SeqId) -> Result<Cursor> {
        self.claim()?.advance(to).map_err(|error| error.named(&self.stream.name))
    }

    /// Like [`advance`](Self::advance), but waits for the commit on a thread pool instead of blocking the
    /// executor. Requires the `async` feature.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`advance`](Self::advance).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped after its first poll, the cursor may still advance, now or shortly
    /// afterwards. That never undoes a later advance, rollback or removal.
    #[cfg(feature = "async")]
    pub async fn advance_async(&self, to: SeqId) -> Result<Cursor> {
        self.stream.name.check()?;
        self.stream.engine().check_process()?;
        let engine = self.stream.log.engine.clone();
        let pool = &self.stream.log.async_appends.pool;
        crate::log::metadata::claims::advance_async(pool, engine, self.stream.id, &self.name, to)
            .await
            .map_err(|error| error.named(&self.stream.name))
    }

    /// Moves the cursor back, so that its consumer receives the records after a SeqId again.
    ///
    /// Until the cursor is [opened](Self::open) again, advancing it fails with [`Error::CursorReset`].
    ///
    /// # Errors
    ///
    /// * [`Error::CursorNotFound`] if the cursor does not exist.
    /// * [`Error::CursorDirection`] if `to` is ahead of the cursor.
    /// * [`Error::Deleted`] if the cursor has yet to [pass a deletion](Self::skip_deletion).
    /// * [`Error::Purged`] if `to` is before the purge point.
    /// * Any error of [`Stream::append`].
    pub fn rollback(&self, to: SeqId) -> Result<Cursor> {
        self.claim()?.rollback(to).map_err(|error| error.named(&self.stream.name))
    }

    /// Removes the cursor, so that it no longer blocks purges. Returns whether it existed.
    ///
    /// # Errors
    ///
    /// * [`Error::Invalid`] if the cursor is [log-wide](crate::StreamId::ALL), and its consumer would lose its
    ///   position in the stream. Remove such a cursor with `Ingest::retire_cursor`.
    /// * Any error of [`Stream::append`].
    pub fn remove(&self) -> Result<bool> {
        self.claim()?.remove(&self.hold)
    }

    /// Returns the number of records after the cursor, without reading them.
    ///
    /// If the cursor does not exist, all unpurged records are counted.
    #[must_use]
    pub fn backlog(&self) -> u64 {
        backlog::count(&self.stream.engine().source, self.stream.id, &self.name)
    }

    fn claim(&self) -> Result<ClaimedCursor<'_>> {
        self.stream.name.check()?;
        self.stream.engine().appender.check_running()?;
        Ok(ClaimedCursor::new(self.stream.engine(), self.stream.id, &self.name))
    }
}
