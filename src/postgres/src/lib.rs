//! A replicated, multi-writer stratalog backend on PostgreSQL.
//!
//! [`connect`] returns the same [`Ingest`] handle as a local log. PostgreSQL provides durability and
//! replication: each commit waits for a synchronous standby. When Patroni or a managed service promotes a new
//! primary, the backend reconnects to it. Any number of processes may write to the same collection.
//!
//! Collections are numbered independently, so a SeqId is a position only in its own collection.
//!
//! ```no_run
//! use stratalog::ingest::OperationRecord;
//!
//! # fn main() -> Result<(), stratalog::ingest::Error> {
//! let ingest = stratalog_postgres::connect("postgres://log@north,south,west/log")?;
//! ingest.submit_embedding("debian", &OperationRecord::add("libc6").embedding([0.5, -0.25]))?;
//! # Ok(())
//! # }
//! ```

mod address;
mod append;
mod backend;
mod commit;
mod connection;
mod cursors;
mod database;
mod failure;
mod open;
mod options;
mod parameters;
mod payload;
mod pool;
mod query;
mod read;
mod retention;
mod schema;
mod session;
mod status;
mod store;
mod timeline;
mod tls;
mod watch;

pub use options::PostgresOptions;
use stratalog::ingest::{Ingest, Result};

/// Connects to a log with the default options.
///
/// # Errors
/// See [`PostgresOptions::connect`].
pub fn connect(address: &str) -> Result<Ingest> {
    PostgresOptions::new().connect(address)
}
