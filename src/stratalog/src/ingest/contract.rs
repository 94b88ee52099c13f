//! What every ingest promises to producers, consumers and operators.
//!
//! The words are Chroma's (`Producer`, `Consumer`, `submit_embeddings`, `purge_log`). The promises are those
//! it documents, also where its own queue breaks them. A collection is a [`StreamId`]. Every call on a
//! backend that was closed fails with [`Error::Closed`](crate::Error::Closed). The suite in
//! `ingest::conformance` (feature `test-util`) holds every backend to this.

use std::ops::Range;
use std::path::Path;
use std::sync::Weak;

use super::error::{Error, Result};
use super::log_record::LogRecord;
use super::pending::PendingSubmit;
use super::record::OperationRecord;
use super::submit_options::SubmitOptions;
use crate::batch::Batch;
use crate::hub::{ConsumeError, Pull, PullOptions, SubscribeOptions, SubscriptionId, SubscriptionStatus};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::{Appended, Backlog, CommitObserver, Cursor, PurgePoint, SnapshotReport};

/// What a subscription calls: with records in order, one call at a time. `Ok`: they were taken.
/// An error, or a panic: the same records are offered again after a pause.
pub type Consume = Box<dyn FnMut(&[LogRecord]) -> Result<(), ConsumeError> + Send>;

/// Puts records into collections, and drops them.
pub trait Producer: Send + Sync {
    /// Submits a batch: after any crash all of it is there, or nothing. Returns once it is committed
    /// (under `Durability::Sync`: durable), with the SeqIds in the order of the records, also if an id
    /// occurs twice. An empty batch returns an empty list and writes nothing.
    ///
    /// # Errors
    /// [`Error::BatchSize`](super::Error::BatchSize) and [`Error::Limit`](crate::Error::Limit) over
    /// [`max_batch_size`](Self::max_batch_size) and [`max_batch_bytes`](Self::max_batch_bytes),
    /// [`Error::Record`](super::Error::Record) for a record that can't be encoded: nothing was
    /// written. Otherwise as [`Log::append`](crate::Log::append).
    fn submit_embeddings(&self, collection: StreamId, records: &[OperationRecord]) -> Result<Vec<SeqId>> {
        Ok(self.submit_with(collection, records, &SubmitOptions::new())?.seq_ids().collect())
    }

    /// Submits a batch of one.
    ///
    /// # Errors
    /// As [`submit_embeddings`](Self::submit_embeddings).
    fn submit_embedding(&self, collection: StreamId, record: &OperationRecord) -> Result<SeqId> {
        let seq_ids = self.submit_embeddings(collection, std::slice::from_ref(record))?;
        Ok(seq_ids.first().copied().unwrap_or_default())
    }

    /// As [`submit_embeddings`](Self::submit_embeddings), safe to retry or under a condition: see
    /// [`SubmitOptions`]. Returns the SeqIds and log_offsets. An empty batch writes nothing under any options.
    ///
    /// # Errors
    /// [`Error::Conflict`](crate::Error::Conflict), [`Error::IdConflict`](super::Error::IdConflict),
    /// [`Error::StaleSequence`](crate::Error::StaleSequence): nothing was written.
    /// [`Error::Purged`](crate::Error::Purged) if a condition asks for what was purged. Otherwise as
    /// [`submit_embeddings`](Self::submit_embeddings).
    fn submit_with(
        &self,
        collection: StreamId,
        records: &[OperationRecord],
        options: &SubmitOptions,
    ) -> Result<Appended> {
        match encode(records, self.max_batch_size()) {
            Ok(batch) => self.submit_batch(collection, &batch, options),
            // It may be closed, which counts more.
            Err(error) => self.submit_batch(collection, &Batch::new(), options).and(Err(error)),
        }
    }

    /// As [`submit_with`](Self::submit_with) without the wait: wait for what is returned later, or await
    /// it in any executor. Blocks only where the log's queue is full, and, with
    /// [`Condition::NoneWritten`](super::Condition::NoneWritten), while it looks at the ids; a backend may then block until
    /// the batch is written.
    ///
    /// # Errors
    /// As [`submit_with`](Self::submit_with), here or from what is returned.
    fn submit_async(
        &self,
        collection: StreamId,
        records: &[OperationRecord],
        options: &SubmitOptions,
    ) -> Result<PendingSubmit> {
        match encode(records, self.max_batch_size()) {
            Ok(batch) => self.submit_batch_async(collection, &batch, options),
            Err(error) => self.submit_batch(collection, &Batch::new(), options).and(Err(error)),
        }
    }

    /// As [`submit_with`](Self::submit_with), of records that are encoded already, by
    /// [`OperationRecord::encode_into`] or [`OperationRef::encode_into`](super::OperationRef::encode_into).
    ///
    /// # Errors
    /// As there.
    fn submit_batch(&self, collection: StreamId, batch: &Batch, options: &SubmitOptions) -> Result<Appended>;

    /// As [`submit_batch`](Self::submit_batch), without the wait.
    ///
    /// # Errors
    /// As [`submit_async`](Self::submit_async).
    fn submit_batch_async(
        &self,
        collection: StreamId,
        batch: &Batch,
        options: &SubmitOptions,
    ) -> Result<PendingSubmit>;

    /// The most records of a batch: a constant of the backend, at least 100,000 unless it was opened
    /// with less.
    fn max_batch_size(&self) -> usize;

    /// The most bytes of a batch as it is stored.
    fn max_batch_bytes(&self) -> u64;

    /// Drops what **every** registered cursor of the collection has passed. Returns up to where the
    /// collection is purged now. Without a cursor it drops nothing and returns `None`.
    ///
    /// # Errors
    /// The log's.
    fn purge_log(&self, collection: StreamId) -> Result<Option<PurgePoint>>;

    /// Drops the collection's records up to a SeqId.
    ///
    /// # Errors
    /// [`Error::BlockedByCursor`](crate::Error::BlockedByCursor) if a cursor stands before it; nothing was dropped.
    fn purge_upto(&self, collection: StreamId, seq_id: SeqId) -> Result<PurgePoint>;

    /// Begins the collection `target` with the records of `source` from a log_offset on, without a copy: the same
    /// log_offsets, the same bytes, and the same cursors. Then both go their own ways. Returns the last log_offset that
    /// both have.
    ///
    /// # Errors
    /// [`Error::StreamExists`](crate::Error::StreamExists) if `target` ever had a record or a cursor;
    /// [`Error::OutOfRange`](crate::Error::OutOfRange) if `from` is after the next log_offset of the source.
    fn fork_log(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset>;

    /// Lets the log_offsets of a collection go on at `next`, for one that moves here from another system. It must hold
    /// no record. If `next` is due already, nothing happens.
    ///
    /// # Errors
    /// [`Error::OutOfRange`](crate::Error::OutOfRange) if `next` was given out already, or skips past
    /// [`LogOffset::MAX_START`] (2^48 + 1 through the log service);
    /// [`Error::Invalid`](crate::Error::Invalid) if the collection holds records.
    fn continue_log(&self, collection: StreamId, next: LogOffset) -> Result<()>;

    /// Drops the collection with its cursors. Its numbers are not reused: a later submit continues after
    /// them.
    ///
    /// # Errors
    /// The log's.
    fn delete_log(&self, collection: StreamId) -> Result<()>;
}

/// The records as a batch.
fn encode(records: &[OperationRecord], limit: usize) -> Result<Batch> {
    if records.len() > limit {
        return Err(Error::BatchSize { size: records.len() as u64, limit: limit as u64 });
    }
    let mut batch = Batch::new();
    for (index, record) in records.iter().enumerate() {
        batch.try_push_with(|bytes| record.encode_into(bytes)).map_err(|error| {
            let id = record.id.chars().take(64).collect();
            Error::Record { index, id, error }
        })?;
    }
    Ok(batch)
}

/// Calls consumers with the records of collections, and remembers how far they applied them.
pub trait Consumer: Send + Sync {
    /// Calls `consume` with the collection's records of `start < SeqId <= end`, in SeqId order, each
    /// at least once, in batches, one call at a time, without a gap between what was there and what
    /// commits later. It sees only what is committed. See [`SubscribeOptions`] for the rest.
    ///
    /// A callback that fails gets the same records again. After a number of tries the subscription
    /// stops, and its status keeps the error. It never skips a record. A record that is not an
    /// operation record stops it in the same way, at once; those before it were taken. A call that is refused
    /// makes no cursor.
    ///
    /// # Errors
    /// [`Error::OutOfRange`](crate::Error::OutOfRange) if `start >= end`; `None` starts at the newest SeqId.
    /// [`Error::NotCommitted`](crate::Error::NotCommitted) if `start` is after the newest SeqId,
    /// [`Error::SubscriptionConflict`](crate::Error::SubscriptionConflict).
    /// [`Error::Purged`](crate::Error::Purged) if it is before the purge
    /// point; a backend may also stop the subscription with that error.
    fn subscribe(
        &self,
        collection: StreamId,
        options: SubscribeOptions,
        consume: Consume,
    ) -> Result<SubscriptionId>;

    /// Ends a subscription. When it returns, the callback is not running and will not run again.
    /// From inside the callback itself it returns at once, and no further call follows. An unknown
    /// id is no error.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed).
    fn unsubscribe(&self, id: &SubscriptionId) -> Result<()>;

    /// Returns once the inline subscriptions of the collection were called with all that is committed.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed); what kept it from looking.
    fn deliver(&self, collection: StreamId) -> Result<()>;

    /// The collection's records for a caller that asks for them, what is there and then what comes: blocking, or as a
    /// future. They come as they are stored: [`LogRecord::decode`] them.
    ///
    /// # Errors
    /// As [`subscribe`](Self::subscribe), as far as it applies.
    fn pull(&self, collection: StreamId, options: PullOptions) -> Result<Pull>;

    /// How a subscription stands; `None` if there is none of that id.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed).
    fn subscription(&self, id: &SubscriptionId) -> Result<Option<SubscriptionStatus>>;

    /// The start before every record: 0.
    fn min_seqid(&self) -> SeqId {
        SeqId(0)
    }

    /// The largest SeqId a record can have: `i64::MAX`.
    fn max_seqid(&self) -> SeqId {
        SeqId::MAX
    }

    /// How far a collection is. Cheap. Every submit that has returned is counted.
    ///
    /// # Errors
    /// The log's.
    fn collection(&self, collection: StreamId) -> Result<CollectionStatus>;

    /// The log_offsets of the committed records: from the first that is not purged up to the one that is due next. Cheap.
    /// Every submit that has returned is counted.
    ///
    /// # Errors
    /// The log's.
    fn log_offsets(&self, collection: StreamId) -> Result<Range<LogOffset>> {
        Ok(self.collection(collection)?.log_offsets)
    }

    /// Tells `observer` which collections get records, from now on and for as long as it lives: to read at one's own
    /// pace, with [`read_log`](Self::read_log).
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed).
    fn observe(&self, observer: Weak<dyn CommitObserver>) -> Result<()>;

    /// The log_offset of the last record up to a SeqId; 0 if there is none.
    ///
    /// # Errors
    /// [`Error::NotCommitted`](crate::Error::NotCommitted); errors of reading.
    fn log_offset_at(&self, collection: StreamId, seq_id: SeqId) -> Result<LogOffset>;

    /// The SeqId of the record at a log_offset, to move a cursor there; of the purge point, if it was purged. `None` if it
    /// is not committed.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed).
    fn seq_id_at(&self, collection: StreamId, log_offset: LogOffset) -> Result<Option<SeqId>>;

    /// Reads committed records from a log_offset on: up to `max_records`, and no more than `max_bytes` as stored, but for
    /// a first one that is larger. Empty where nothing is committed yet.
    ///
    /// # Errors
    /// [`Error::Purged`](crate::Error::Purged); [`Error::NotARecord`](super::Error::NotARecord) for a first record that
    /// is not an operation record; errors of reading, such as damage.
    fn read_log(
        &self,
        collection: StreamId,
        from: LogOffset,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<LogRecord>>;

    /// Stores durably that the consumer of this name has applied the collection up to a SeqId, and
    /// registers it if it is new. From then on no purge passes it. Forward only.
    ///
    /// # Errors
    /// [`Error::NotCommitted`](crate::Error::NotCommitted) after the newest SeqId,
    /// [`Error::CursorDirection`](crate::Error::CursorDirection) before the cursor.
    fn advance_cursor(&self, collection: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor>;

    /// Moves a cursor back, but not before what was purged.
    ///
    /// # Errors
    /// [`Error::CursorNotFound`](crate::Error::CursorNotFound), [`Error::Purged`](crate::Error::Purged),
    /// [`Error::CursorDirection`](crate::Error::CursorDirection) if that would be forward.
    fn rollback_cursor(&self, collection: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor>;

    /// Drops a cursor; purges no longer wait for it. False if there was none.
    ///
    /// # Errors
    /// The log's.
    fn drop_cursor(&self, collection: StreamId, name: &str) -> Result<bool>;

    /// Every cursor of a collection.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed).
    fn cursors(&self, collection: StreamId) -> Result<Vec<Cursor>>;

    /// Returns the names of a collection's cursors. This is cheap enough to call before each submit: unlike
    /// [`cursors`](Self::cursors), it does not wait until a replicated backend has replicated what it returns.
    ///
    /// # Errors
    /// As [`cursors`](Self::cursors).
    fn cursor_names(&self, collection: StreamId) -> Result<Vec<String>> {
        Ok(self.cursors(collection)?.into_iter().map(|cursor| cursor.name).collect())
    }

    /// How many records of the collection come after this cursor: not yet applied. Without such a
    /// cursor: all there are.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed).
    fn backlog(&self, collection: StreamId, name: &str) -> Result<u64>;

    /// The collections with at least so many records after the cursor of that name. Those without any are
    /// not among them: 0 counts as 1.
    ///
    /// # Errors
    /// The log's.
    fn backlogs(&self, name: &str, at_least: u64) -> Result<Vec<Backlog>>;
}

/// How far a collection is at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CollectionStatus {
    /// Every record of the collection up to this SeqId is counted. It may be after all of them.
    pub committed: SeqId,
    /// The SeqId of its newest record, purged or not; 0 if it never had one.
    pub newest_seq_id: SeqId,
    /// From the first record that is not purged up to the one that is due next.
    pub log_offsets: Range<LogOffset>,
    /// Up to where it was purged; `None` if it never was.
    pub purged: Option<PurgePoint>,
    /// It began with the records of another one. Those may be older than what was delivered of it before.
    pub is_fork: bool,
}

impl CollectionStatus {
    /// For a backend to say: a collection that never had a record.
    #[must_use]
    pub fn new(committed: SeqId) -> Self {
        let log_offsets = LogOffset(1)..LogOffset(1);
        CollectionStatus { committed, newest_seq_id: SeqId(0), log_offsets, purged: None, is_fork: false }
    }
}

/// A whole backend: producer, consumer, and what its operator does with it.
pub trait Ingest: Producer + Consumer {
    /// Whether the backend answers from memory, with locks that are held for microseconds: everything but submits that
    /// wait, reading records, and what writes. Then an executor may call it on its own threads. So it may
    /// [`submit_async`](Producer::submit_async) without a [`Condition::NoneWritten`](super::Condition::NoneWritten), where
    /// that [fails if the queue is full](SubmitOptions::fail_if_full).
    fn answers_at_once(&self) -> bool {
        false
    }

    /// Whether a submit would be committed now, as far as that can be known without one.
    ///
    /// # Errors
    /// Why not.
    fn check_ready(&self) -> Result<()> {
        Ok(())
    }

    /// Its newest SeqId, its subscriptions and cursors.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed).
    fn status(&self) -> Result<IngestStatus>;

    /// Forgets the producers whose last batch begins at `upto` or before: a retry of such a batch would be written again.
    /// Returns how many. A backend may forget by itself; then there is nothing to do.
    ///
    /// # Errors
    /// The log's.
    fn forget_producers(&self, _upto: SeqId) -> Result<u64> {
        Ok(0)
    }

    /// Copies the whole log to the directory `target`, as it is at one moment: see
    /// [`Log::snapshot`](crate::Log::snapshot).
    ///
    /// # Errors
    /// As there; [`Error::Invalid`](crate::Error::Invalid) from a backend whose log is no directory.
    fn snapshot(&self, target: &Path) -> Result<SnapshotReport> {
        let expected = "expected a log that lies in files, found another; use what it has for copies";
        Err(crate::Error::Invalid(format!("snapshot {}: {expected}", target.display())).into())
    }

    /// Ends every subscription and drops every collection with its cursors. SeqIds and log_offsets are
    /// not reused. Records that are submitted meanwhile may stay.
    ///
    /// # Errors
    /// The log's. Some of the collections may be dropped then; another call drops the rest.
    fn reset(&self) -> Result<()>;

    /// Ends every subscription, commits what is on its way and closes the log. Twice is no error.
    ///
    /// # Errors
    /// What kept it from closing cleanly; it is closed all the same.
    fn close(&self) -> Result<()>;
}

/// The state of a backend at one moment.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct IngestStatus {
    /// The newest committed SeqId; 0 if there is none.
    pub newest_seq_id: SeqId,
    /// Every subscription that was not ended by `unsubscribe`. A backend may forget some of those that are
    /// over, and counts them in `forgotten_subscriptions`.
    pub subscriptions: Vec<SubscriptionStatus>,
    /// How many subscriptions that were over are forgotten.
    pub forgotten_subscriptions: u64,
    /// Every cursor of every collection.
    pub cursors: Vec<Cursor>,
    /// Names the log: no other one has this name. Empty if the backend has none.
    pub log_id: String,
    /// The log that it is a copy of, and the last SeqId that both have.
    pub copy_of: Option<(String, SeqId)>,
    /// What the backend says of itself, for its operator: names and numbers.
    pub figures: Vec<(String, f64)>,
}

impl IngestStatus {
    /// For a backend to say: without subscriptions and cursors.
    #[must_use]
    pub fn new(newest_seq_id: SeqId) -> Self {
        IngestStatus {
            newest_seq_id,
            subscriptions: Vec::new(),
            forgotten_subscriptions: 0,
            cursors: Vec::new(),
            log_id: String::new(),
            copy_of: None,
            figures: Vec::new(),
        }
    }
}
