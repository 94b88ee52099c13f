//! The handle to a collection's cursor.

use super::backend::Peek;
use super::{Collection, LogRecords};
use crate::log::metadata::claims::{ClaimedCursor, HoldSlot};
use crate::{Cursor, Result, SeqId};

/// A handle to a named cursor, created by [`Collection::cursor`]. See [`Collection`] for an example.
///
/// A cursor durably stores how far a consumer has processed a collection. Purges never pass it. Methods list
/// only the errors that are not [common to all](super::Ingest#errors).
#[derive(Debug, Clone)]
pub struct CollectionCursor {
    collection: Collection,
    name: String,
    hold: HoldSlot,
}

#[allow(clippy::missing_errors_doc, reason = "common errors are documented on `Ingest`")]
impl CollectionCursor {
    pub(super) fn new(collection: Collection, name: String) -> Self {
        CollectionCursor { collection, name, hold: HoldSlot::default() }
    }

    /// Returns the cursor's position, or `None` if it does not exist.
    pub fn get(&self) -> Result<Option<Cursor>> {
        Ok(crate::ingest::backend::cursor_state(
            self.collection.ingest.backend()?,
            self.collection.id(),
            &self.name,
        )?
        .cursor)
    }

    /// Returns the position from which a consumer must resume. A missing cursor is created at the purge
    /// point.
    ///
    /// From then on, [`advance`](Self::advance) detects any rollback. [`read`](Self::read), subscriptions and
    /// pull consumers open their cursor themselves.
    pub fn open(&self) -> Result<Cursor> {
        let (cursor, hold) = self.claim()?.open().map_err(|error| error.named(&self.collection.name))?;
        *self.hold.lock() = Some(hold);
        Ok(cursor)
    }

    /// [Opens](Self::open) the cursor and returns the records after it. Reading does not move the cursor.
    pub fn read(&self) -> Result<LogRecords> {
        self.collection.read(self.open()?.seq_id.next()..)
    }

    /// Durably moves the cursor forward to a SeqId, creating it if necessary.
    ///
    /// # Errors
    /// Returns [`Diverged`](crate::Error::Diverged) if `to` is not in the log, and
    /// [`CursorDirection`](crate::Error::CursorDirection) if it is before the cursor.
    ///
    /// Returns [`CursorReset`](crate::Error::CursorReset) if the cursor was rolled back or removed since it
    /// was [opened](Self::open) or first advanced through this [`Ingest`](super::Ingest), or if it has ever been
    /// rolled back and was not opened. To continue, drop the subscriptions, pull consumers and other cursor
    /// handles that opened it earlier, and open it again.
    pub fn advance(&self, to: SeqId) -> Result<Cursor> {
        self.claim()?.advance(to).map_err(|error| error.named(&self.collection.name))
    }

    /// Like [`advance`](Self::advance), but does not block the executor. Requires the `async` feature.
    ///
    /// Cancellation behaves as in [`StreamCursor::advance_async`](crate::StreamCursor::advance_async).
    #[cfg(feature = "async")]
    pub async fn advance_async(&self, to: SeqId) -> Result<Cursor> {
        let ingest = &self.collection.ingest;
        let id = self.collection.id();
        ingest.0.backend.check_open()?;
        crate::log::metadata::claims::advance_async(
            ingest.pool(),
            ingest.0.hub.feed.clone(),
            id,
            &self.name,
            to,
        )
        .await
        .map_err(|error| error.named(&self.collection.name))
    }

    /// Durably moves the cursor back to a SeqId.
    ///
    /// A consumer that is already running fails with [`CursorReset`](crate::Error::CursorReset) at its next
    /// advance. [`subscribe_all`](super::Ingest::subscribe_all) follows the rollback instead, if it advances the cursor
    /// for its consumer.
    ///
    /// # Errors
    /// Returns [`CursorNotFound`](crate::Error::CursorNotFound) if the cursor does not exist,
    /// [`Purged`](crate::Error::Purged) if `to` is before the purge point, and
    /// [`CursorDirection`](crate::Error::CursorDirection) if it is after the cursor.
    pub fn rollback(&self, to: SeqId) -> Result<Cursor> {
        self.claim()?.rollback(to).map_err(|error| error.named(&self.collection.name))
    }

    /// Removes the cursor and returns whether it existed.
    ///
    /// # Errors
    /// Fails with the kind [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the cursor belongs to
    /// [`subscribe_all`](super::Ingest::subscribe_all), which would lose its position in the collection. Remove such
    /// a cursor with [`retire_cursor`](super::Ingest::retire_cursor).
    pub fn remove(&self) -> Result<bool> {
        self.claim()?.remove(&self.hold)
    }

    /// Counts the records after the cursor, or all unpurged records if it does not exist.
    pub fn backlog(&self) -> Result<u64> {
        let Peek { log_offsets, cursor, .. } =
            self.collection.ingest.admin().peek(self.collection.id(), &self.name)?;
        Ok(log_offsets.end.0.saturating_sub(log_offsets.start.max(cursor.unwrap_or_default().next()).0))
    }

    fn claim(&self) -> Result<ClaimedCursor<'_>> {
        let ingest = &self.collection.ingest;
        ingest.0.backend.check_open()?;
        Ok(ClaimedCursor::new(ingest.feed(), self.collection.id(), &self.name))
    }
}
