//! Operations for servers and migration tools.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use super::Ingest;
use crate::ingest::backend::{
    Attributes, CollectionStart, CursorState, CursorUpdate, MIGRATED_SEQ_ID, Page, PageLimits, PageRequest,
    Peek, ReadFrom, Save, Saved, answer_all,
};
use crate::ingest::lag::{self, Lag};
use crate::ingest::lease::ObservedLease;
use crate::ingest::pending::PendingAppend;
use crate::ingest::record::OperationRecord;
use crate::ingest::status::CollectionInfo;
use crate::log::CommitObserver;
use crate::log::metadata::cursors::check_cursor_name;
use crate::{Backlog, Cursor, Error, LogOffset, ProducerId, Record, Result, SeqId, StreamId, StreamName};

/// The maximum number of collections in one call to `Backend::continue_all`. A local log must fit their
/// purge points and cursors in one frame.
const CONTINUE_CHUNK: usize = 1 << 17;

/// Operations for serving or migrating a log, returned by [`Ingest::admin`]. They are not part of the
/// documented API, and can change in any release.
///
/// Methods list only the errors that are not [common to all](Ingest#errors).
#[derive(Debug, Clone, Copy)]
pub struct IngestAdmin<'a>(pub(super) &'a Ingest);

#[allow(clippy::missing_errors_doc, reason = "common errors are documented on `Ingest`")]
impl IngestAdmin<'_> {
    /// Returns whether status and cursor queries are served from memory, so that async code can call them.
    ///
    /// On every backend, async code can call [`Collection::submit`](super::Collection::submit), provided
    /// that it uses [`fail_if_full`](crate::Batch::fail_if_full) and no [`NoneWritten`](crate::Condition::NoneWritten).
    #[must_use]
    pub fn is_nonblocking(&self) -> bool {
        // A read-only log has to read its newest records to count them.
        self.0.log().is_some_and(|log| !log.engine.source.is_read_only())
    }

    /// Ensures that the writes whose [`Cancellation`](crate::log::cancellation::Cancellation) has been cancelled take effect
    /// before this process's next successful write, or not at all.
    ///
    /// This does not block, and other writes in flight still complete. A write that has returned an error
    /// needs no such call.
    pub fn fence(&self) {
        self.0.0.backend.fence();
    }

    /// Runs `call` on a thread pool, after earlier async appends have reached the backend and before later ones.
    ///
    /// `call` must not append, sync or close the log, because each of those would wait for it.
    #[cfg(feature = "async")]
    pub fn in_order<T: Send + 'static>(
        &self,
        call: Box<dyn FnOnce() -> T + Send>,
    ) -> Result<impl Future<Output = T> + Send + use<T>> {
        self.0.0.async_appends.run(call, 0)
    }

    /// Notifies `observer` of commits until it is dropped.
    pub fn observe(&self, observer: Weak<dyn CommitObserver>) -> Result<()> {
        self.0.0.backend.check_open()?;
        self.0.any_log().observe(observer);
        Ok(())
    }

    /// Makes the committed records up to `seq_id` durable, so that a server can hand them to its readers.
    ///
    /// This blocks only on a local log in a [buffered mode](crate::Durability). Concurrent calls share a sync.
    pub fn sync_through(&self, seq_id: SeqId) -> Result<()> {
        self.0.any_log().sync_through(seq_id)
    }

    /// Delivers all committed records to the collection's inline subscriptions before returning.
    pub fn deliver(&self, collection: StreamId) -> Result<()> {
        let _guard = self.0.watch(collection)?;
        self.0.0.hub.deliver_committed(collection, SeqId::MAX);
        Ok(())
    }

    /// Submits a batch unless it equals the collection's newest records, in which case it returns their
    /// position. Records from before `since`, in microseconds since the Unix epoch, do not count.
    ///
    /// This detects the retries of clients that have no producer ID. It may block to read the records.
    ///
    /// # Errors
    /// Returns the errors of [`Collection::submit`](super::Collection::submit) with
    /// [`fail_if_full`](crate::Batch::fail_if_full).
    pub fn submit_unless_repeated(
        &self,
        collection: StreamId,
        records: &[OperationRecord],
        since: i64,
    ) -> Result<PendingAppend> {
        let batch = self.0.encode(&records)?;
        if batch.is_empty() {
            return self.0.collection(collection).submit(&*batch);
        }
        self.0.check_limits(&batch)?;
        let pending = self.0.backend()?.submit_unless_repeated(collection, &batch, since)?;
        Ok(self.0.deliver_on_commit(collection, pending))
    }

    /// Returns the sequence number and input position of a producer's last batch.
    pub fn last_batch(&self, producer: ProducerId) -> Result<Option<(u64, u64)>> {
        self.0.backend()?.last_batch(producer)
    }

    /// Registers a name for listings and returns its ID, [`StreamId::named(name)`](StreamId::named).
    ///
    /// This does not create the collection, and deleting the collection removes its name.
    /// A [`Collection`](super::Collection) does this itself when it first writes.
    ///
    /// # Errors
    /// Returns [`Error::OutOfRange`] if the name is empty, and [`Error::Limit`] if it exceeds 255
    /// bytes.
    pub fn name_collection(&self, name: &str) -> Result<StreamId> {
        let collection = self.0.collection(StreamName::verbatim(name.to_owned()));
        self.0.0.backend.check_open()?;
        collection.store_name().map(|()| collection.id())
    }

    /// Returns one page of [`Ingest::collections`]: the first `limit` whose IDs follow `after`.
    pub fn list_collections(&self, after: Option<StreamId>, limit: usize) -> Result<Vec<CollectionInfo>> {
        self.0.backend()?.list_collections(after, limit)
    }

    /// Returns the name and status of each collection, whether it exists or not, with one request for many of them.
    pub fn describe(&self, ids: impl IntoIterator<Item = StreamId>) -> Result<Vec<CollectionInfo>> {
        let requests: Vec<_> = ids.into_iter().map(PageRequest::status).collect();
        let pages = answer_all(&requests, |list| self.read_many(list, PageLimits::SCAN))?;
        pages.into_iter().map(|page| Ok(page?.collection)).collect()
    }

    /// Returns whether each position is in the history of its collection, with one request for many of them.
    pub fn are_in_history(&self, positions: &[(StreamId, SeqId)]) -> Result<Vec<bool>> {
        let request = |&(id, after): &_| PageRequest { after, ..PageRequest::status(id) };
        let requests: Vec<_> = positions.iter().map(request).collect();
        let is_in_history = |page| match page {
            Ok(_) | Err(Error::Purged { .. }) => Ok(true),
            Err(Error::Diverged { .. }) => Ok(false),
            Err(error) => Err(error),
        };
        let pages = answer_all(&requests, |list| self.read_many(list, PageLimits::SCAN))?;
        pages.into_iter().map(is_in_history).collect()
    }

    /// Returns the last SeqId of the log from which this one was migrated, or 0.
    pub fn migrated_seq_id(&self) -> Result<SeqId> {
        let value = self.0.backend()?.attributes(MIGRATED_SEQ_ID.0)?.remove(MIGRATED_SEQ_ID.1);
        Ok(SeqId(value.and_then(|value| String::from_utf8(value).ok()?.parse().ok()).unwrap_or(0)))
    }

    /// See [`Backend::read_many`](crate::ingest::backend::Backend::read_many).
    pub fn read_many(&self, requests: &[PageRequest], total: PageLimits) -> Result<Vec<Result<Page>>> {
        self.0.backend()?.read_many(requests, total)
    }

    /// See [`Backend::read`](crate::ingest::backend::Backend::read).
    pub fn read(
        &self,
        collection: StreamId,
        from: ReadFrom,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<Record>> {
        self.0.backend()?.read(collection, from, max_records, max_bytes)
    }

    /// Like [`Backend::save_many`](crate::ingest::backend::Backend::save_many), but handles all saves.
    pub fn save_many(&self, saves: &[Save], may_wait: bool) -> Result<Vec<Saved>> {
        let backend = self.0.backend()?;
        answer_all(saves, |list| backend.save_many(if may_wait { &list[..1] } else { list }, may_wait))
    }

    /// Returns those of the collections that have the attribute `key`. A failover may undo that.
    pub fn having_attribute(&self, ids: &[StreamId], key: &str) -> Result<Vec<StreamId>> {
        self.0.backend()?.having_attribute(ids, key)
    }

    /// Returns the state of a collection and one of its cursors in one round trip. A failover may undo it.
    pub fn peek(&self, collection: StreamId, cursor: &str) -> Result<Peek> {
        self.0.backend()?.peek(collection, cursor)
    }

    /// Returns the first `limit` attributes whose keys are at least `start` and less than `end`, by collection.
    ///
    /// # Errors
    /// The log service does not support this method.
    pub fn find_attributes(
        &self,
        start: &str,
        end: Option<&str>,
        limit: usize,
    ) -> Result<BTreeMap<StreamId, Attributes>> {
        self.0.backend()?.find_attributes(start, end, limit)
    }

    /// Like [`Ingest::backlogs`], but lists only the collections that have the cursor, and adds their attributes.
    /// The cost does not depend on the number of other collections.
    ///
    /// # Errors
    /// The log service does not support this method.
    pub fn lagging(&self, cursor: &str) -> Result<Vec<(Backlog, Attributes)>> {
        self.0.backend()?.lagging(cursor)
    }

    /// See [`Backend::ages`](crate::ingest::backend::Backend::ages).
    pub fn ages(&self, records: &[(StreamId, LogOffset)]) -> Result<Vec<Duration>> {
        self.0.backend()?.ages(records)
    }

    /// Returns how far `cursors` are behind in `collections`, with the longest wait first. Only a cursor that is behind
    /// costs a lookup.
    ///
    /// Of the collections that the consumer of a log-wide cursor has never visited, only the ten oldest are listed. Chroma's
    /// retention cursor is left out, because it has no consumer. Deletions are listed for the log-wide cursors among `cursors`.
    pub fn lags<'a>(&self, cursors: &'a [Cursor], collections: &'a [CollectionInfo]) -> Result<Vec<Lag<'a>>> {
        lag::list(self.0.backend()?, cursors, collections)
    }

    /// Returns those of `cursors` whose consumers have yet to learn of a deletion. This looks up the log-wide cursors, and the
    /// collections that are not `known`.
    pub fn waiting_deletions<'a>(
        &self,
        cursors: &'a [Cursor],
        known: &[CollectionInfo],
    ) -> Result<Vec<&'a Cursor>> {
        let backend = self.0.backend()?;
        let log_wide = backend.cursors(StreamId::ALL)?;
        lag::waiting_deletions(backend, cursors.iter(), &lag::log_wide_names(&log_wide), known)
    }

    /// Returns the lease of each log-wide cursor, or `None` if it is free. The consumer of a local log takes none.
    pub fn leases(&self, cursors: &[&str]) -> Result<Vec<Option<ObservedLease>>> {
        ObservedLease::list(self.0.backend()?, cursors)
    }

    /// Returns the time in microseconds on the clock with which retention measures ages.
    ///
    /// Setting the system clock does not affect it. Its origin is arbitrary, and it can go back after a crash.
    ///
    /// # Errors
    /// The log service does not support this method.
    pub fn clock_micros(&self) -> Result<u64> {
        self.0.backend()?.clock_micros()
    }

    /// Returns the cursors that hold back a collection's purges: its own, and at its purge point each
    /// [log-wide](StreamId::ALL) one that it lacks, unless it is deleted.
    pub fn holding_cursors(&self, collection: StreamId) -> Result<Vec<Cursor>> {
        let backend = self.0.backend()?;
        let mut cursors = backend.cursors(collection)?;
        let mut missing = backend.cursors(StreamId::ALL)?;
        missing.retain(|log_wide| cursors.iter().all(|own| own.name != log_wide.name));
        if !missing.is_empty() {
            let status = backend.collection(collection)?;
            missing.retain(|_| !status.is_deleted_at(status.log_offsets.end.previous()));
            let (seq_id, offset) =
                status.purged.map(|point| (point.seq_id, point.log_offset)).unwrap_or_default();
            cursors.extend(
                missing.into_iter().map(|cursor| Cursor::new(collection, cursor.name, seq_id, offset)),
            );
        }
        Ok(cursors)
    }

    /// Returns the last log offset that a deletion has removed from a collection, as of the last read through this
    /// handle or later. This does not block.
    #[must_use]
    pub fn last_deleted(&self, collection: StreamId) -> LogOffset {
        self.0.any_log().last_deleted(collection)
    }

    /// Returns a cursor and its generation, for [`update_cursor`](Self::update_cursor).
    pub fn cursor_state(&self, collection: StreamId, name: &str) -> Result<CursorState> {
        crate::ingest::backend::cursor_state(self.0.backend()?, collection, name)
    }

    /// Durably changes a cursor, provided that it still has `generation`. Returns its new state, except that
    /// a removal returns the removed cursor.
    ///
    /// The other cursor methods track generations for their handle. This one is for a server, which acts for
    /// many consumers that each have their own.
    ///
    /// # Errors
    /// Returns [`Error::CursorReset`] if the generation differs, and otherwise the errors of
    /// [`advance`](super::CollectionCursor::advance) or [`rollback`](super::CollectionCursor::rollback).
    pub fn update_cursor(
        &self,
        collection: StreamId,
        name: &str,
        update: CursorUpdate,
        generation: u64,
    ) -> Result<CursorState> {
        self.0.backend()?.update_cursor(collection, name, update, generation)
    }

    /// Makes a log that has no records yet assign only the SeqId `next` and later ones.
    ///
    /// # Errors
    /// Fails if the log cannot be written. The log service does not support this method.
    #[doc(hidden)]
    pub fn continue_seq_ids(&self, next: SeqId) -> Result<()> {
        self.0.backend()?.continue_seq_ids(next)
    }

    /// Like [`Collection::continue_at`](super::Collection::continue_at) for many collections, at a far lower
    /// cost per collection.
    ///
    /// An empty collection that is already past its start keeps its next offset. Collections that hold
    /// records are left unchanged, and their sorted IDs are returned. Each collection changes atomically, so
    /// an interrupted call can be repeated.
    ///
    /// # Errors
    /// Fails without changing anything if an offset is 0 or exceeds [`LogOffset::MAX_START`], or if a cursor
    /// name is invalid. The log service does not support this method.
    pub fn continue_logs(&self, starts: BTreeMap<StreamId, CollectionStart>) -> Result<Vec<StreamId>> {
        let backend = self.0.backend()?;
        for CollectionStart { next, cursor } in starts.values() {
            let max = LogOffset::MAX_START;
            if !(LogOffset(1)..=max).contains(next) {
                return Err(Error::out_of_range("log_offset", format_args!("1 to {max}"), next));
            }
            cursor.as_deref().map_or(Ok(()), check_cursor_name)?;
        }
        let mut starts = starts.into_iter().peekable();
        let mut nonempty = Vec::new();
        while starts.peek().is_some() {
            nonempty.extend(backend.continue_all(&starts.by_ref().take(CONTINUE_CHUNK).collect())?);
        }
        nonempty.sort_unstable();
        Ok(nonempty)
    }

    /// Deletes a collection unless it has unpurged records, and returns whether it did. A batch that is
    /// submitted concurrently is never lost.
    ///
    /// # Errors
    /// The log service does not support this method.
    pub fn delete_if_empty(&self, collection: StreamId) -> Result<bool> {
        self.0.backend()?.delete_if_empty(collection)
    }

    /// Returns the next log offsets of the first `limit` deleted collections whose IDs follow `after`.
    pub fn tombstones(&self, after: Option<StreamId>, limit: usize) -> Result<BTreeMap<StreamId, LogOffset>> {
        self.0.backend()?.tombstones(after, limit)
    }

    /// Makes the writes of every process fail, or lets them succeed again. Returns the previous setting.
    ///
    /// # Errors
    /// Only a database supports this method. A directory is marked with the file
    /// [`MIGRATED`](crate::ingest::backend::MIGRATED).
    pub fn set_migrated(&self, is_migrated: bool) -> Result<bool> {
        self.0.backend()?.set_migrated(is_migrated)
    }

    /// Checks, without writing a record, that the backend can commit.
    ///
    /// # Errors
    /// Returns the reason why it cannot, such as a full volume or an unreachable server.
    pub fn check_ready(&self) -> Result<()> {
        self.0.0.backend.check_ready()
    }
}
