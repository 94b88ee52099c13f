//! An embedded, segmented, append-only write-ahead log: the ingest layer of a vector database.
//!
//! Producers append batches of records to streams; each record gets a [`SeqId`], ascending over
//! the whole log, and a [`LogOffset`], dense in its stream. A batch is durable when its append
//! returns, all of it or nothing survives a crash, and readers see it, in order, from the moment
//! it is committed. A [`Hub`] calls subscribers; cursors remember how far each consumer came; what all
//! of them have passed can be purged. [`ingest`] is what a vector database needs on top.

mod batch;
pub mod check;
mod error;
mod format;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod hub;
mod ids;
pub mod ingest;
mod inspect;
mod log;
mod options;
mod segment;
mod snapshot;
pub mod storage;
mod sync;

pub use batch::Batch;
pub use error::{Corruption, Error, ErrorKind, Result};
pub use format::{FORMAT_VERSION, MAX_BATCH_RECORDS, MAX_BODY_BYTES, MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES};
pub use hub::{
    ConsumeError, Delivery, Feed, FeedReader, PermanentError, Hub, HubOptions, PendingDelivery, Pull, PullOptions,
    Start, SubscribeOptions, SubscriptionId, SubscriptionState, SubscriptionStatus, Subscriptions,
};
pub use ids::{LogId, LogOffset, ParseStreamIdError, ProducerId, SeqId, StreamId};
pub use log::{
    AppendOptions, Appended, Backlog, CheckpointStats, CommitObserver, CommitStats, CompactReport,
    CompactionStats, Cursor, DirectoryStats, FileStats, Holder, Log, LogStats, Observers, Origin,
    PassedCursor, PendingAppend, PurgePoint, Reader, Record, RecordRef, RecoveryReport, RetentionStats,
    SegmentStats, SnapshotOptions, SnapshotReport, StreamStats, TornTail, Watermarks, WithForks,
};
pub use options::{CompactOptions, Durability, Maintenance, Options, ReadMode, Retention};
