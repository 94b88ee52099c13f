//! The handle to a collection's cursor.

use std::time::Duration;

use super::{Collection, LogRecords};
use crate::hub::Interrupt;
use crate::ingest::backend::{CursorState, PageRequest, Peek, read_status};
use crate::ingest::status::CollectionStatus;
use crate::log::cancellation::Cancellation;
use crate::log::metadata::claims::{ClaimedCursor, HoldSlot};
use crate::sync::{Instant, thread};
use crate::{Cursor, Error, Result, SeqId};

/// The interval at which a wait looks at the cursor doubles within these limits.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Collection {
    /// Returns a handle to the cursor `name`, which stores a consumer's position. This does no I/O.
    #[must_use]
    pub fn cursor(&self, name: impl Into<String>) -> CollectionCursor {
        CollectionCursor { collection: self.clone(), name: name.into(), hold: HoldSlot::default() }
    }
}

/// A handle to a named cursor, created by [`Collection::cursor`]. See [`Collection`] for an example.
///
/// A cursor durably stores how far a consumer has processed a collection. Purges never pass it. Methods list
/// only the errors that are not [common to all](super::Ingest#errors). Those that open or move the cursor fail with
/// [`Error::Deleted`] while it has yet to [pass a deletion](Self::skip_deletion).
#[derive(Debug, Clone)]
pub struct CollectionCursor {
    collection: Collection,
    name: String,
    hold: HoldSlot,
}

#[allow(clippy::missing_errors_doc, reason = "common errors are documented on `Ingest`")]
impl CollectionCursor {
    /// Returns the cursor's position, or `None` if it does not exist.
    pub fn get(&self) -> Result<Option<Cursor>> {
        Ok(crate::ingest::backend::cursor_state(
            self.collection.backend()?,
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

    /// Takes the cursor past its collection's deletion, and then [opens](Self::open) it.
    ///
    /// A cursor outlives a deletion. Until this is called, using it fails with [`Error::Deleted`], so that a new collection of the same
    /// name cannot inherit what the consumer has stored of the old one. Erase that first. The cursor then continues as a new one
    /// would, at the oldest record. If its consumer is gone for good, [`remove`](Self::remove) it instead.
    ///
    /// A consumer of [all collections](super::Ingest::subscribe_all) that has stopped at the deletion continues by itself. One that
    /// has an [`on_delete`](crate::SubscribeOptions::on_delete) hook does not need this call, and runs its hook regardless.
    pub fn skip_deletion(&self) -> Result<Cursor> {
        let (cursor, hold) =
            self.claim()?.skip_deletion().map_err(|error| error.named(&self.collection.name))?;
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
        self.collection.backend()?;
        crate::log::metadata::claims::advance_async(
            ingest.pool(),
            ingest.0.hub.log.clone(),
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
    /// advance. [`subscribe_all`](super::Ingest::subscribe_all) delivers the records again instead, even if the collection
    /// is idle, provided that it advances the cursor for its consumer.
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
    /// a cursor with [`retire_cursor`](super::Ingest::retire_cursor). A deleted collection allows the removal, after which
    /// the consumer does not learn of the deletion.
    pub fn remove(&self) -> Result<bool> {
        self.claim()?.remove(&self.hold)
    }

    /// Counts the records after the cursor, or all unpurged records if it does not exist.
    pub fn backlog(&self) -> Result<u64> {
        self.collection.name.check()?;
        let Peek { log_offsets, cursor, .. } =
            self.collection.ingest.admin().peek(self.collection.id(), &self.name)?;
        Ok(log_offsets.end.0.saturating_sub(log_offsets.start.max(cursor.unwrap_or_default().next()).0))
    }

    /// Blocks until the cursor has passed the collection's records through `seq_id`, which its consumer has then handled.
    ///
    /// The consumer may be in any process, and need not be running yet. This polls the cursor at intervals of up to 100 ms.
    /// It does not learn why a consumer is slow, and does not shorten its [linger](crate::SubscribeOptions::linger). A
    /// record that the consumer has skipped, such as a dead letter, counts as passed.
    ///
    /// # Errors
    /// Returns [`TimedOut`](Error::TimedOut) if the timeout expires first, which an outage can delay by a few seconds.
    /// Returns [`Diverged`](Error::Diverged) if `seq_id` is not in the log, and [`Deleted`](Error::Deleted) if the record
    /// has been deleted with its collection, unless a successor of that collection has purged records since. Also fails if
    /// the collection has never had a record.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// use stratalog::ingest::{Ingest, OperationRecord};
    ///
    /// let ingest = Ingest::ephemeral()?;
    /// # let _indexer = ingest.subscribe_all(stratalog::Start::cursor("indexer"), |_, _| Ok(()))?;
    /// let seq_id = ingest.submit_embedding("acme", &OperationRecord::add("invoice-1"))?;
    /// ingest.collection("acme").cursor("indexer").wait_for(seq_id, Duration::from_secs(60))?;
    /// # Ok::<(), stratalog::Error>(())
    /// ```
    pub fn wait_for(&self, seq_id: SeqId, timeout: impl Into<Option<Duration>>) -> Result<()> {
        let deadline = timeout.into().and_then(|timeout| Instant::now().checked_add(timeout));
        self.wait_while(seq_id, deadline, || true).map(drop)
    }

    /// Like [`wait_for`](Self::wait_for), but holds no thread while it waits. Requires the `async` feature.
    ///
    /// [`Subscription::wait_for_async`](crate::Subscription::wait_for_async) says when the task is woken.
    ///
    /// # Errors
    /// See [`wait_for`](Self::wait_for).
    #[cfg(feature = "async")]
    pub async fn wait_for_async(&self, seq_id: SeqId, timeout: impl Into<Option<Duration>>) -> Result<()> {
        let Collection { ingest, name: stream, .. } = &self.collection;
        let awaited = crate::hub::Awaited { stream, consumer: &self.name, seq_id, timeout: timeout.into() };
        let cursor = self.collection.cursor(&self.name);
        ingest.0.hub.wait_async(awaited, move |timeout| cursor.wait_for(seq_id, timeout)).await
    }

    /// Like [`wait_for`](Self::wait_for), but returns `false` once `condition` no longer holds.
    pub(in crate::ingest) fn wait_while(
        &self,
        seq_id: SeqId,
        deadline: Option<Instant>,
        condition: impl Fn() -> bool,
    ) -> Result<bool> {
        self.collection.name.check()?;
        let Collection { ingest, name, .. } = &self.collection;
        let mut interval = MIN_POLL_INTERVAL;
        let mut first_life = None;
        while condition() {
            Cancellation::check_current()?;
            ingest.any_log().check_process()?;
            if ingest.any_log().is_read_only() {
                ingest.any_log().refresh()?;
            }
            let (status, state) = self.look_up(seq_id, seq_id, deadline)?;
            // A deletion moves the cursor too, which must not look as if the record had been consumed.
            let is_deleted = *first_life.get_or_insert(status.last_deleted) != status.last_deleted
                || status
                    .purged
                    .is_some_and(|point| status.is_deleted_at(point.log_offset) && seq_id <= point.seq_id);
            if is_deleted || !status.exists() && status.last_deleted.0 > 0 {
                return Err(Error::Deleted { stream: name.clone() });
            }
            if !status.exists() {
                return Err(Error::Invalid(format!("cannot wait for collection {name}: it has no records")));
            }
            // The SeqId may be a later one of another collection, which this cursor need never reach.
            let last_offset = status.log_offsets.end.previous();
            if state.cursor.is_some_and(|cursor| cursor.seq_id >= seq_id || cursor.log_offset >= last_offset)
            {
                return Ok(true);
            }
            let remaining =
                deadline.map_or(interval, |deadline| deadline.saturating_duration_since(Instant::now()));
            if remaining.is_zero() {
                return Err(Error::TimedOut { stream: name.clone(), seq_id });
            }
            thread::sleep(interval.min(remaining));
            interval = MAX_POLL_INTERVAL.min(2 * interval);
        }
        Ok(false)
    }

    /// Returns the collection's status and the cursor's state, for a thread that waits for `awaited` until `deadline`. Fails
    /// unless `position` is in the log.
    pub(in crate::ingest) fn look_up(
        &self,
        position: SeqId,
        awaited: SeqId,
        deadline: Option<Instant>,
    ) -> Result<(CollectionStatus, CursorState)> {
        let Collection { ingest, name, .. } = &self.collection;
        let request = PageRequest {
            after: position,
            cursor: Some(self.name.clone()),
            ..PageRequest::status(name.id())
        };
        let late = Interrupt::soon_after(deadline);
        let page = match late.scope(|| read_status(ingest.backend()?, request)) {
            Err(error) if late.may_have_caused(&error) => {
                Err(Error::TimedOut { stream: name.clone(), seq_id: awaited })
            }
            result => result.map_err(|error| error.named(name)),
        }?;
        let state = page.cursor.ok_or(Error::Internal("the backend has not looked up the cursor"))?;
        Ok((page.collection.status, state))
    }

    fn claim(&self) -> Result<ClaimedCursor<'_>> {
        let ingest = &self.collection.ingest;
        self.collection.backend()?;
        Ok(ClaimedCursor::new(ingest.any_log(), self.collection.id(), &self.name))
    }
}
