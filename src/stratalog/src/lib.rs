//! An embedded write-ahead log with streams, group commit and durable consumer cursors.
//!
//! A [`Log`] is a directory of append-only segment files. Any number of threads can append to it and read
//! from it. It was built as the ingest layer of a vector database, but its records are plain bytes.
//!
//! # Appending and reading
//!
//! Records are appended in a [`Batch`] to a *stream*, which is created on first use. Each record gets a
//! [`SeqId`], which increases across the whole log, and a [`LogOffset`], which counts the records of its
//! stream from 1.
//!
//! ```
//! use stratalog::{Batch, Log, LogOffset, StreamId};
//!
//! # let dir = tempfile::tempdir()?;
//! let log = Log::open(dir.path())?;
//! let orders = StreamId::named("orders");
//!
//! let mut batch = Batch::new();
//! batch.push(b"created");
//! batch.push(b"paid");
//! let appended = log.append(orders, &batch)?;
//! assert_eq!(appended.first_log_offset, LogOffset(1));
//!
//! for record in log.stream_reader(orders, ..)? {
//!     let record = record?;
//!     println!("{}: {:?}", record.log_offset, record.payload);
//! }
//! log.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Durability
//!
//! Batches are atomic: after a crash, [`Log::open`] recovers either all records of a batch or none. By
//! default [`Log::append`] returns once the batch is synced to disk, and concurrent appends share one sync.
//! Use [`Log::submit`] to keep several batches in flight or to await a commit in async code. To trade
//! protection against power loss for speed, choose another [`Durability`] in the [`Options`].
//!
//! # Tracking progress and reclaiming space
//!
//! A consumer stores its position in a named [`Cursor`] and resumes from there after a restart. Records can
//! be purged once every cursor of their stream has passed them. [`Retention`] purges automatically by age or
//! size.
//!
//! ```
//! # use stratalog::{Batch, Log, LogOffset, StreamId};
//! # let dir = tempfile::tempdir()?;
//! # let log = Log::open(dir.path())?;
//! # let orders = StreamId::named("orders");
//! # log.append(orders, &Batch::one(b"created"))?;
//! let start = log.cursor(orders, "billing").map_or(LogOffset(1), |cursor| cursor.log_offset.next());
//! for record in log.stream_reader(orders, start..)? {
//!     let record = record?;
//!     // Process the record before saving the position, so that a crash cannot skip it.
//!     log.advance_cursor(orders, "billing", record.seq_id)?;
//! }
//!
//! log.purge_consumed(orders)?;
//! assert_eq!(log.stream_reader(orders, ..)?.count(), 0);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Async code
//!
//! [`Log::submit`] returns a future for an append. The `async` feature adds `BatchStream`, a subscription
//! that implements `Stream`, and `Log::advance_cursor_async`. All of them work with any executor.
//!
//! ```toml
//! [dependencies]
//! stratalog = { version = "0.1", features = ["async"] }
//! futures-util = "0.3"
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```
//!
//! ```
//! # #[cfg(not(feature = "async"))] fn main() {}
//! # #[cfg(feature = "async")]
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     use futures_util::TryStreamExt;
//!     use stratalog::{Batch, Hub, HubOptions, Log, PullOptions, Start, StreamId};
//!
//! #   let dir = tempfile::tempdir()?;
//!     let log = Log::open(dir.path())?;
//!     let hub = log.hub();
//!     let orders = StreamId::named("orders");
//!     let options = PullOptions::new().start(Start::cursor("billing"));
//!     let mut batches = hub.pull(orders, options)?.into_stream();
//!
//!     log.submit(orders, &Batch::one(b"created"))?.await?;
//!
//!     while let Some(batch) = batches.try_next().await? {
//!         for record in &batch {
//!             println!("{:?}", record.payload);
//!         }
//!         log.advance_cursor_async(orders, "billing", batches.seq_id()).await?;
//! #       break;
//!     }
//!     Ok(log.close()?)
//! }
//! ```
//!
//! Other methods block, including those that open and close a log or create a consumer. Call them during
//! startup and shutdown, or through a function such as tokio's `spawn_blocking`.
//!
//! # Cargo features
//!
//! No feature is enabled by default.
//!
//! * `async`: streams and non-blocking cursor updates, as shown above.
//! * `metrics` and `tracing`: report to the crates of the same names. See [`telemetry`].
//! * `json`: converts between operation records and JSON Lines.
//! * `test-util`: a simulated disk for crash tests.
//!
//! # Next steps
//!
//! * [`Hub`] delivers new records to subscribers.
//! * [`AppendOptions`] makes appends conditional or idempotent.
//! * [`Log::open_read_only`] follows a log that another process is writing.
//! * [`Log::snapshot`] backs up a running log, and [`check`] verifies and repairs one.
//! * [`ingest`] adds embedding records and Chroma's producer and consumer interfaces.
//! * [`telemetry`] exports metrics and diagnostic events, and [`stats`] has the types for polling a log.

mod admin;
pub mod backend;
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
mod log;
mod options;
mod position;
mod segment;
mod snapshot;
pub mod storage;
mod stream;
mod sync;
pub mod telemetry;

pub use admin::Admin;
pub use batch::{Batch, IntoBatch};
pub use bytes::Bytes;
pub use error::{Corruption, Error, ErrorKind, Resource, Result};
#[cfg(feature = "async")]
pub use hub::BatchStream;
pub use hub::{
    ConsumeError, Delivery, Hub, PermanentError, Pull, PullOptions, Start, SubscribeOptions, Subscription,
    SubscriptionId, SubscriptionState, SubscriptionStatus,
};
pub use ids::{LogId, LogOffset, ParseIdError, ProducerId, SeqId, StreamId};
pub use log::{
    AppendOptions, Appended, Backlog, CommitObserver, Cursor, Log, PendingAppend, PurgePoint, Reader, Record,
    RecordRef, WithForks, stats,
};
pub use options::{CompactOptions, Durability, HubOptions, Maintenance, Options, ReadMode, Retention};
pub use position::{Position, ReadRange, StreamName};
pub use storage::location::Location;
pub use stream::{Stream, StreamCursor};
