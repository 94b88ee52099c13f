//! The storage interface behind [`Ingest`](crate::ingest::Ingest), and building blocks for implementing it.
//!
//! To add a storage system to this project, implement [`Backend`] and pass it to
//! [`Ingest::new`](crate::ingest::Ingest::new), which provides subscriptions, pull consumers, batch limits,
//! conditions and decoding. The `stratalog-runtime` crate has a private runtime and an in-flight limit for
//! network backends.

mod cache;
mod combiner;
mod lists;
mod local;
mod remote_log;
mod repeats;
mod resend;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

pub use cache::StatusCache;
pub use lists::{MAX_LIST_LEN, Page, PageLimits, PageRequest};
pub(crate) use lists::{answer_all, cursor_state, read_status};
pub(crate) use local::LocalBackend;
pub(crate) use remote_log::RemoteLog;
pub use resend::{causes_resend, error_for_client};

pub use crate::batch::AppendOptions;
pub use crate::hub::Interrupt;
use crate::ingest::pending::PendingAppend;
use crate::ingest::status::{CollectionInfo, CollectionStatus, IngestStatus};
pub use crate::log::CollectionStart;
use crate::log::SnapshotReport;
pub use crate::log::cancellation::Epoch;
pub use crate::log::metadata::attributes::{BASE_PREFIX, INCOMPLETE, MAX_STREAM_ATTRIBUTES};
pub use crate::log::metadata::cursors::{
    CHROMA_COMPACTION_CURSOR, CHROMA_CURSORS, CHROMA_RETENTION_CURSOR, log_wide_cursor_error,
    waiting_deletion_error,
};
use crate::log::stats::CompactReport;
use crate::log::write::unreported::UnreportedFailures;
pub use crate::log::{Advance, CursorState, CursorUpdate, MIGRATED, Save, SaveReport, Saved};
use crate::{
    Appended, Backlog, Batch, CompactOptions, Cursor, Error, LogOffset, ProducerId, PurgePoint, Record,
    Result, Retention, SeqId, StreamId, StreamName,
};

/// The target number of records in one [page](Backend::read_page).
pub const PAGE_RECORDS: usize = 10_000;
/// The target number of payload bytes in one [page](Backend::read_page).
pub const PAGE_BYTES: u64 = 4 << 20;

/// The attributes of a collection, by key.
pub type Attributes = BTreeMap<String, Vec<u8>>;

/// The attribute in which the log service records that a Chroma cluster uses a collection.
pub const CHROMA_OWNER: &str = "stratalog.chroma.owner";

/// The stream and key of the attribute in which a migration records the last SeqId of its source, in decimal.
pub const MIGRATED_SEQ_ID: (StreamId, &str) = (INCOMPLETE.0, "stratalog.local.migrated-seq-id");

/// The state of a collection, which a failover may undo. See [`Backend::peek`].
#[derive(Debug, Clone)]
pub struct Peek {
    /// The log offsets of the unpurged records.
    pub log_offsets: Range<LogOffset>,
    /// The position of the requested cursor, if it exists.
    pub cursor: Option<LogOffset>,
    /// The attributes, which are at least as recent as the other fields.
    pub attributes: Attributes,
    /// A value that changes whenever the log may have lost writes, or `None` if that cannot happen while it is open.
    pub history: Option<String>,
}

/// Fails if the collection belongs to a Chroma cluster. A backend that stores collections itself must call
/// this before it [deletes](Backend::delete) one.
///
/// The collection may have acknowledged records that Chroma has yet to store elsewhere. One report that Chroma
/// has deleted it is not enough, because Chroma also reports those that it has yet to register.
pub fn check_deletable(id: StreamId, attributes: &Attributes) -> Result<()> {
    if !attributes.contains_key(CHROMA_OWNER) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "collection {id} belongs to a Chroma cluster; delete it in Chroma, after which the service removes it, \
         or use `stratalog delete --force` if it is no longer in Chroma's system database"
    )))
}

/// The properties of a backend that are fixed while it is open.
#[derive(Debug, Clone)]
pub struct BackendInfo {
    /// The address of the server, without credentials. Empty for a local log.
    pub address: String,
    /// The maximum number of records in a batch.
    pub max_batch_records: usize,
    /// The maximum encoded size of a batch, in bytes.
    pub max_batch_bytes: u64,
    /// How long an operation may wait or retry before it fails.
    pub timeout: Duration,
    /// The conditions that the backend evaluates itself.
    pub conditions: ConditionSupport,
}

impl BackendInfo {
    fn unsupported(&self, operation: &str) -> Error {
        Error::Invalid(format!("{} does not support {operation}", self.address))
    }
}

/// The kinds of [`Condition`](crate::Condition) that a backend evaluates.
///
/// If it does not support `NoneWritten`, that condition is evaluated by reading the collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionSupport {
    /// The backend checks `NextOffset` before [`Backend::submit`] returns. With [`AppendOptions::after`], a deletion is a conflict too.
    OffsetOnSubmit,
    /// The backend checks `NextOffset` when the batch is committed. With [`AppendOptions::after`], it gets `NoneWritten` for the
    /// records since the last read instead, and fails with [`Error::Conflict`] if those or a deletion may stand in the way.
    OffsetOnCommit,
    /// The backend evaluates every condition.
    All,
}

/// The position at which a read starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadFrom {
    /// The record at this log offset.
    Offset(LogOffset),
    /// The first record after this SeqId. If the collection has been deleted since, the read fails with [`Error::Deleted`].
    ///
    /// From 0, it fails with [`Error::Purged`] instead. A deletion moves cursors there, and the gRPC protocol promises their
    /// consumers that error.
    After(SeqId),
}

impl From<LogOffset> for ReadFrom {
    fn from(offset: LogOffset) -> Self {
        ReadFrom::Offset(offset)
    }
}

/// Storage for collections, their cursors and their attributes.
///
/// Methods may block and may be called from any thread. In a waker, they must fail instead of waiting. They must provide the
/// guarantees and return the errors documented on the corresponding [`Ingest`](crate::ingest::Ingest)
/// methods.
#[allow(clippy::missing_errors_doc, reason = "the errors are documented on `Ingest`")]
pub trait Backend: Send + Sync {
    /// Returns the backend's limits and capabilities.
    fn info(&self) -> &BackendInfo;

    /// Returns whether the backend stores collections itself, as opposed to calling the [`Ingest`](crate::ingest::Ingest) of a service.
    fn stores_collections(&self) -> bool {
        true
    }

    /// Fails if the backend has been closed. Must not block.
    fn check_open(&self) -> Result<()>;

    /// Enqueues a batch behind earlier ones for the collection. The batch is non-empty and within the limits, and
    /// `options` replace its own. The collection's name, if it has one, is valid and must be stored with the batch.
    ///
    /// The [`StatusCache`] must include the batch by the time the returned future succeeds.
    fn submit(
        &self,
        collection: &StreamName,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Result<PendingAppend>;

    /// Submits a batch unless it equals the newest records and none of them predates `since`, in microseconds
    /// since the Unix epoch. The default reads those records and submits conditionally.
    fn submit_unless_repeated(&self, id: StreamId, batch: &Batch, since: i64) -> Result<PendingAppend> {
        repeats::submit(self, id, batch, since)
    }

    /// Submits a batch and blocks until it is committed.
    fn append(&self, collection: &StreamName, batch: &Batch, options: &AppendOptions) -> Result<Appended>;

    /// Returns the size of the batches in the queue and the queue's limit, in bytes. Must not block.
    fn queue_usage(&self) -> (u64, u64);

    /// Returns the failed batches that [`sync`](Self::sync) and [`close`](Self::close) have to report. Must not block.
    fn unreported(&self) -> &UnreportedFailures;

    /// Waits for the batches in flight, and makes all earlier writes durable.
    fn sync(&self) -> Result<()>;

    /// Fails with [`Error::Diverged`] if the handle refuses all writes, because the log has lost one of its batches.
    fn check_appends(&self) -> Result<()> {
        Ok(())
    }

    /// Reads committed records up to both limits. The first record is returned even if it exceeds
    /// `max_bytes`. The result may stop before a record that cannot be read.
    ///
    /// The [`StatusCache`] must include any deletion that precedes the records by the time they are returned.
    fn read(&self, id: StreamId, from: ReadFrom, max_records: usize, max_bytes: u64) -> Result<Vec<Record>>;

    /// Reads as many records as is efficient for a scan. The page is empty only at the end of the collection.
    fn read_page(&self, id: StreamId, from: ReadFrom) -> Result<Vec<Record>> {
        self.read(id, from, PAGE_RECORDS, PAGE_BYTES)
    }

    /// Waits briefly for the record at `offset`. Needed only if an uncommitted batch can cause a conflict.
    fn wait_for_commit(&self, _id: StreamId, _offset: LogOffset) -> Result<()> {
        Ok(())
    }

    /// Fetches the status of a collection and refreshes its entry in the [`StatusCache`].
    ///
    /// Unlike [`read_many`](Self::read_many), this needs no access to the records, and does not queue behind large reads.
    fn collection(&self, id: StreamId) -> Result<CollectionStatus>;

    /// Reads from up to [`MAX_LIST_LEN`] collections, and refreshes their entries in the [`StatusCache`].
    ///
    /// This answers the first request, and in order as many more as fit within `total`, which is not zero. Only the first
    /// record of the first page may exceed it.
    fn read_many(&self, requests: &[PageRequest], total: PageLimits) -> Result<Vec<Result<Page>>>;

    /// Durably applies up to [`MAX_LIST_LEN`] saves in one commit. This may handle only the first of them, and returns
    /// the result of each that it has handled.
    ///
    /// A backend whose locks can be held for long returns [`Saved::Locked`] instead of delaying the other saves. With
    /// `may_wait`, there is only one save, which waits for its locks.
    fn save_many(&self, saves: &[Save], may_wait: bool) -> Result<Vec<Saved>>;

    /// Keeps the entries of collections in the [`StatusCache`] up to date while they are in use. Returns a result for
    /// each. The default suits a backend that polls for all collections in use.
    fn watch(&self, ids: &[StreamId]) -> Result<Vec<Result<()>>> {
        Ok(vec![Ok(()); ids.len()])
    }

    /// Lists up to `limit` collections that have held a record and are not deleted, in order of ID, starting
    /// after `after`.
    fn list_collections(&self, after: Option<StreamId>, limit: usize) -> Result<Vec<CollectionInfo>>;

    /// Returns the stored size of each collection's unpurged records, in bytes.
    fn collection_sizes(&self) -> Result<BTreeMap<StreamId, u64>>;

    /// Stores the name of the collection [`StreamId::named(name)`](StreamId::named). The name is valid.
    fn name_collection(&self, name: &str) -> Result<()>;

    /// Returns the sequence number and input position of a producer's last batch.
    fn last_batch(&self, producer: ProducerId) -> Result<Option<(u64, u64)>>;

    /// Returns the offset of the first unpurged record at or after a time. The default is a binary search.
    fn first_log_offset_since(&self, id: StreamId, unix_micros: i64) -> Result<LogOffset> {
        let mut range = self.collection(id)?.log_offsets;
        while !range.is_empty() {
            let middle = LogOffset(range.start.0.midpoint(range.end.0));
            match self.read(id, ReadFrom::Offset(middle), 1, 1) {
                Ok(page) if page.iter().all(|record| record.unix_micros >= unix_micros) => range.end = middle,
                Ok(_) | Err(Error::Purged { .. }) => range.start = middle.next(),
                Err(error) => return Err(error),
            }
        }
        Ok(range.start)
    }

    /// Returns the log offset of the last record at or before `seq_id`.
    fn log_offset_at(&self, id: StreamId, seq_id: SeqId) -> Result<LogOffset>;

    /// Returns the SeqId of the record at `offset`.
    fn seq_id_at(&self, id: StreamId, offset: LogOffset) -> Result<Option<SeqId>>;

    /// Returns the cursors of a collection.
    fn cursors(&self, id: StreamId) -> Result<Vec<Cursor>>;

    /// Durably applies `update` if the cursor has `generation`. The check and the update are atomic.
    fn update_cursor(
        &self,
        id: StreamId,
        name: &str,
        update: CursorUpdate,
        generation: u64,
    ) -> Result<CursorState>;

    /// Durably sets an attribute of a collection, or removes it if `value` is `None`. The value may describe
    /// the collection's earlier batches, so it must not overtake them.
    ///
    /// The key and value are valid, but the backend must enforce [`MAX_STREAM_ATTRIBUTES`].
    fn set_attribute(&self, id: StreamId, key: &str, value: Option<&[u8]>) -> Result<()>;

    /// Returns the attributes of a collection.
    fn attributes(&self, id: StreamId) -> Result<Attributes>;

    /// Returns those of the collections that have the attribute `key`, without waiting for replication.
    fn having_attribute(&self, ids: &[StreamId], key: &str) -> Result<Vec<StreamId>> {
        let mut found = Vec::new();
        for &id in ids {
            found.extend(self.attributes(id)?.contains_key(key).then_some(id));
        }
        Ok(found)
    }

    /// Returns the state of a collection and one of its cursors, without waiting for replication.
    fn peek(&self, id: StreamId, cursor: &str) -> Result<Peek> {
        let cursor = cursor_state(self, id, cursor)?.cursor.map(|cursor| cursor.log_offset);
        let log_offsets = self.collection(id)?.log_offsets;
        let attributes = self.attributes(id)?;
        Ok(Peek { log_offsets, cursor, attributes, history: None })
    }

    /// Returns the first `limit` attributes whose keys are at least `start` and less than `end`, by collection. The
    /// cost must not depend on the other attributes. Unsupported by default.
    fn find_attributes(
        &self,
        _start: &str,
        _end: Option<&str>,
        _limit: usize,
    ) -> Result<BTreeMap<StreamId, Attributes>> {
        Err(self.info().unsupported("searching for attributes"))
    }

    /// Returns the time in microseconds on the clock with which retention measures ages. Unsupported by default.
    fn clock_micros(&self) -> Result<u64> {
        Err(self.info().unsupported("reading the log's clock"))
    }

    /// Lists the collections with at least `min_records` records after the named cursor. See [`Backlog`] for what else
    /// counts as a record.
    fn backlogs(&self, name: &str, min_records: u64) -> Result<Vec<Backlog>>;

    /// Returns, for each log offset, how long ago the collection's first unpurged record at or after it was appended.
    ///
    /// An age is measured on the clock that has stamped the record. It is zero if there is no such record, or if the clock
    /// has gone back. A record whose timestamp is unreadable dates from the Unix epoch. This must not read whole batches,
    /// and makes no request for an empty list.
    ///
    /// If there is no such record because of a deletion that is waiting for a consumer, the age is that of the deletion.
    /// A log that does not know it returns a lower bound.
    fn ages(&self, records: &[(StreamId, LogOffset)]) -> Result<Vec<Duration>>;

    /// Lists the collections that have the named cursor and records after it, with their attributes. The cost must
    /// not depend on the other collections. Unsupported by default.
    fn lagging(&self, _name: &str) -> Result<Vec<(Backlog, Attributes)>> {
        Err(self.info().unsupported("listing lagging cursors"))
    }

    /// Purges through `upto`, or through the slowest cursor if it is `None`. Returns the purge point.
    ///
    /// Here and in retention, a cursor of [`StreamId::ALL`] that the collection lacks counts as one at its purge
    /// point.
    fn purge(&self, id: StreamId, upto: Option<SeqId>) -> Result<Option<PurgePoint>>;

    /// Applies a valid retention policy once, without passing a cursor. Returns the number of records purged.
    fn apply_retention(&self, retention: &Retention, id: Option<StreamId>) -> Result<u64>;

    /// Erases purged records from storage.
    fn compact(&self, options: &CompactOptions) -> Result<CompactReport>;

    /// Creates `target` from the records of `source` starting at `from`. Returns the last shared log offset.
    ///
    /// The fork inherits the source's last deletion, the attributes that start with [`BASE_PREFIX`], and those of its cursors that are not log-wide. They start at its purge
    /// point, except that one before the source's purge point stays where it is, and [Chroma's](CHROMA_CURSORS) do not go back.
    fn fork(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset>;

    /// Sets the next log offset of an empty collection.
    fn continue_at(&self, id: StreamId, next: LogOffset) -> Result<()>;

    /// Sets the next log offset of each empty collection in `starts`, and returns the non-empty ones. A deletion that is
    /// waiting for a consumer counts as a record. Unsupported by default.
    fn continue_all(&self, _starts: &BTreeMap<StreamId, CollectionStart>) -> Result<Vec<StreamId>> {
        Err(self.info().unsupported("continuing many collections at once"))
    }

    /// Makes the first record of each collection of a new log get the SeqId `next` or a later one. Unsupported by default.
    fn continue_seq_ids(&self, _next: SeqId) -> Result<()> {
        Err(self.info().unsupported("continuing the SeqIds of another log"))
    }

    /// Deletes a collection's records, cursors, attributes and name. The same commit gives the purge point a new SeqId, and puts
    /// each log-wide cursor there, with a new generation. If the collection is deleted already, it keeps its purge point, and only
    /// the cursors that it has.
    fn delete(&self, id: StreamId) -> Result<()>;

    /// Deletes a collection unless it has unpurged records, and returns whether it did. A concurrent batch
    /// is never lost. Unsupported by default.
    fn delete_if_empty(&self, _id: StreamId) -> Result<bool> {
        Err(self.info().unsupported("conditional deletion"))
    }

    /// Returns the next log offsets of the first `limit` deleted collections whose IDs follow `after`.
    fn tombstones(&self, after: Option<StreamId>, limit: usize) -> Result<BTreeMap<StreamId, LogOffset>>;

    /// Makes the writes of every process fail, or lets them succeed again, and returns the previous setting. No
    /// write commits after the log has been marked. Unsupported by default.
    fn set_migrated(&self, _is_migrated: bool) -> Result<bool> {
        Err(self.info().unsupported("being marked as migrated"))
    }

    /// Deletes all collections.
    ///
    /// Calls `on_accept` as soon as the reset is known to be permitted. It ends the caller's subscriptions.
    fn reset(&self, on_accept: &dyn Fn()) -> Result<()>;

    /// Returns the status of the log. The caller fills in the subscriptions.
    fn status(&self) -> Result<IngestStatus>;

    /// Checks that the backend can currently commit.
    fn check_ready(&self) -> Result<()> {
        Ok(())
    }

    /// Copies the log to the directory `target`. Unsupported by default.
    fn snapshot(&self, _target: &Path) -> Result<SnapshotReport> {
        Err(self.info().unsupported("snapshots; use its own backup tools"))
    }

    /// Keeps the writes cancelled so far from committing after any later write. Must not block.
    ///
    /// The default suits a backend that checks the token and orders the write in one atomic step.
    fn fence(&self) {}

    /// Waits for batches in flight and releases all resources. Must be idempotent.
    fn close(&self) -> Result<()>;
}
