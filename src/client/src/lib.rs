//! A client for the stratalog log service.
//!
//! [`connect`] returns the same [`Ingest`] handle as a local log, backed by a connection to `stratalogd`.
//! Submits are retried idempotently, so no batch is written twice, and subscriptions resume after a
//! reconnect.
//!
//! Requests are retried until their [deadline](ClientOptions::deadline), if they have one. They then fail with
//! [`Unreachable`](stratalog::Error::Unreachable) if nothing was written, and otherwise with
//! [`OutcomeUnknown`](stratalog::Error::OutcomeUnknown).
//!
//! If the log is restored or replaced, a consumer whose position was lost fails with
//! [`Diverged`](stratalog::Error::Diverged). So do the writes of a client whose records were lost, until it is
//! replaced by a new one.
//!
//! # Examples
//!
//! ```no_run
//! use stratalog::Start;
//! use stratalog::ingest::OperationRecord;
//!
//! # fn main() -> Result<(), stratalog::Error> {
//! let ingest = stratalog_client::connect("http://127.0.0.1:50051")?;
//! let (tx, rx) = std::sync::mpsc::channel();
//! let _subscription = ingest.subscribe("debian", Start::Oldest, move |records| {
//!     for entry in records {
//!         tx.send(entry.record.id().to_owned())?;
//!     }
//!     Ok(())
//! })?;
//! ingest.submit_embedding("debian", &OperationRecord::add("libc6").embedding([0.5, -0.25]))?;
//! assert_eq!(rx.recv().as_deref(), Ok("libc6"));
//! # Ok(())
//! # }
//! ```

mod backend;
mod lists;
mod options;
mod rpc;
mod snapshot;
mod submit_stream;
mod watch;

pub use options::ClientOptions;
use stratalog::Result;
use stratalog::ingest::Ingest;

/// Connects to a service, such as `http://127.0.0.1:50051`, with the default options.
///
/// # Errors
/// See [`ClientOptions::connect`].
pub fn connect(address: &str) -> Result<Ingest> {
    ClientOptions::new().connect(address)
}
