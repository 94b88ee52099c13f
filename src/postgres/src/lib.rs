//! A log in PostgreSQL: for when one machine is not enough.
//!
//! [`PostgresIngest`] keeps the contract of [`stratalog::ingest`] in a database. Replication, election and durability are
//! PostgreSQL's: each commit waits until a standby has it, too (quorum commit). When a server fails, Patroni or a managed
//! service makes another one the leader, and this crate follows it. Any number of programs may write one collection.
//!
//! Each collection has numbers of its own: the SeqId of a record is its log_offset.
//!
//! ```no_run
//! use stratalog::StreamId;
//! use stratalog::ingest::{OperationRecord, Producer};
//! use stratalog_postgres::PostgresIngest;
//!
//! # fn main() -> Result<(), stratalog::ingest::Error> {
//! let ingest = PostgresIngest::connect("postgres://log@north,south,west/log")?;
//! let collection = StreamId::named("debian");
//! ingest.submit_embedding(collection, &OperationRecord::add("libc6").embedding([0.5, -0.25]))?;
//! # Ok(())
//! # }
//! ```

mod address;
mod append;
mod backend;
mod barrier;
mod consume;
mod cursors;
mod database;
mod drop;
mod failure;
mod feed;
mod fork_elsewhere;
mod known;
mod lifetime;
mod migrate;
mod options;
mod payload;
mod pool;
mod query;
mod read;
mod security;
mod session;
mod shards;
mod submit;
mod tls;
mod watch;

pub use backend::PostgresIngest;
pub use options::PostgresOptions;
