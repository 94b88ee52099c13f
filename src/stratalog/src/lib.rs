//! An embedded write-ahead log with streams, group commit and durable consumer cursors.
//!
//! A [`Log`] is a directory of append-only segment files. Any number of threads can append to it and read
//! from it. It was built as the ingest layer of a vector database, but its records are plain bytes.
//!
//! # Appending, reading and subscribing
//!
//! Records are appended to a [`Stream`], which is created on first use. Each record gets a [`LogOffset`],
//! which counts the records of its stream from 1, and a [`SeqId`], which increases across the whole log.
//! Either one can serve as a position.
//!
//! ```
//! use stratalog::{Log, Start};
//!
//! # let dir = tempfile::tempdir()?;
//! let log = Log::open(dir.path())?;
//! let orders = log.stream("orders");
//! orders.append(["created", "paid"])?;
//!
//! for record in orders.read(..)? {
//!     let record = record?;
//!     println!("{}: {:?}", record.log_offset, record.payload);
//! }
//!
//! // The callback receives old and new records for as long as `subscription` is alive.
//! let subscription = orders.subscribe(Start::Oldest, |records| Ok(println!("{records:?}")))?;
//! subscription.wait_for(orders.append(["shipped"])?.first_seq_id, None)?;
//! log.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Durability
//!
//! Batches are atomic: after a crash, [`Log::open`] recovers either all records of a batch or none. By
//! default [`Stream::append`] returns once the batch is synced to disk, and concurrent appends share one
//! sync. Use [`Stream::submit`] to keep several batches in flight or to await a commit in async code. To
//! trade protection against power loss for speed, choose another [`Durability`] in the [`Options`].
//!
//! # Tracking progress and reclaiming space
//!
//! A consumer stores its position in a named [cursor](StreamCursor) and resumes from there after a restart.
//! Records can be purged once every cursor of their stream has passed them. [`Retention`] purges
//! automatically by age or size.
//!
//! ```
//! # let dir = tempfile::tempdir()?;
//! # let orders = stratalog::Log::open(dir.path())?.stream("orders");
//! # orders.append(["created"])?;
//! let billing = orders.cursor("billing");
//! for record in billing.read()? {
//!     // Process the record before saving the position, so that a crash cannot skip it.
//!     billing.advance(record?.log_offset)?;
//! }
//!
//! orders.purge_consumed()?;
//! assert_eq!(orders.read(..)?.count(), 0);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Replaying after a snapshot
//!
//! An application that saves its own state needs no cursor. It stores the last applied log offset with that
//! state, purges the stream up to it, and replays the rest when it starts. If the log does not continue
//! exactly where the saved state ends, [`Stream::read`] fails instead of skipping records.
//!
//! ```
//! use std::collections::BTreeMap;
//! use std::fs::{self, File};
//! use std::io::{self, Write};
//! use std::path::{Path, PathBuf};
//!
//! use stratalog::{Log, LogOffset, Stream};
//!
//! /// A map of numbers. Each record is a key and a value, and so is each entry of the snapshot.
//! struct Store {
//!     dir: PathBuf,
//!     writes: Stream,
//!     map: BTreeMap<u64, u64>,
//!     applied: LogOffset,
//! }
//!
//! fn encode(key: u64, value: u64) -> Vec<u8> {
//!     [key.to_le_bytes(), value.to_le_bytes()].concat()
//! }
//!
//! fn decode(bytes: &[u8]) -> impl Iterator<Item = (u64, u64)> {
//!     let numbers = bytes.as_chunks().0.as_chunks().0;
//!     numbers.iter().map(|[key, value]| (u64::from_le_bytes(*key), u64::from_le_bytes(*value)))
//! }
//!
//! impl Store {
//!     fn open(dir: &Path) -> io::Result<Store> {
//!         // The log needs a directory of its own.
//!         let writes = Log::open(dir.join("log"))?.stream("writes");
//!         let snapshot = match fs::read(dir.join("snapshot")) {
//!             Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
//!             result => result?,
//!         };
//!         let (offset, entries) = snapshot.split_first_chunk().unwrap_or((&[0; 8], &[]));
//!         let mut applied = LogOffset(u64::from_le_bytes(*offset));
//!         let mut map: BTreeMap<_, _> = decode(entries).collect();
//!         for record in writes.read(applied.next()..)? {
//!             let record = record?;
//!             map.extend(decode(&record.payload));
//!             applied = record.log_offset;
//!         }
//!         Ok(Store { dir: dir.to_owned(), writes, map, applied })
//!     }
//!
//!     fn put(&mut self, key: u64, value: u64) -> io::Result<()> {
//!         self.applied = self.writes.append([encode(key, value)])?.first_log_offset;
//!         self.map.insert(key, value);
//!         Ok(())
//!     }
//!
//!     fn snapshot(&self) -> io::Result<()> {
//!         // With a buffered `Durability`, a power loss could otherwise leave the log behind the snapshot.
//!         self.writes.log().sync()?;
//!         let mut bytes = self.applied.0.to_le_bytes().to_vec();
//!         bytes.extend(self.map.iter().flat_map(|(key, value)| encode(*key, *value)));
//!         let mut file = File::create(self.dir.join("snapshot.tmp"))?;
//!         file.write_all(&bytes)?;
//!         file.sync_all()?;
//!         fs::rename(self.dir.join("snapshot.tmp"), self.dir.join("snapshot"))?;
//!         File::open(&self.dir)?.sync_all()?;
//!         // Purge only once the snapshot is durable.
//!         self.writes.purge(self.applied)?;
//!         Ok(())
//!     }
//! }
//!
//! # let dir = tempfile::tempdir()?;
//! let mut store = Store::open(dir.path())?;
//! store.put(1, 10)?;
//! store.snapshot()?;
//! store.put(2, 20)?;
//! drop(store);
//! assert_eq!(Store::open(dir.path())?.map, BTreeMap::from([(1, 10), (2, 20)]));
//! # Ok::<(), io::Error>(())
//! ```
//!
//! # Async code
//!
//! [`Stream::submit`] returns a future for an append. The `async` feature adds `BatchStream`, a subscription
//! that implements the futures `Stream` trait, and `StreamCursor::advance_async`. All of them work
//! with any executor.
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
//!     use stratalog::{Log, Start};
//!
//! #   let dir = tempfile::tempdir()?;
//!     let log = Log::open(dir.path())?;
//!     let orders = log.stream("orders");
//!     let billing = orders.cursor("billing");
//!     let mut batches = orders.pull(Start::cursor("billing"))?.into_stream();
//!
//!     orders.submit(["created"])?.await?;
//!
//!     while let Some(batch) = batches.try_next().await? {
//!         for record in &batch {
//!             println!("{:?}", record.payload);
//!         }
//!         billing.advance_async(batches.seq_id()).await?;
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
//! * [`SubscribeOptions`] makes a subscription resume from a cursor, and configures retries.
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
mod pool;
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
    RecordRef, ReverseReader, WithForks, stats,
};
pub use options::{CompactOptions, Durability, HubOptions, Maintenance, Options, ReadMode, Retention};
pub use position::{Position, ReadRange, StreamName};
pub use storage::location::Location;
pub use stream::{Stream, StreamCursor};
