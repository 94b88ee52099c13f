//! A log in PostgreSQL. Run it with a server: `src/postgres/cluster --one cargo test -p stratalog-postgres`.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

#[path = "../support/mod.rs"]
mod support;

mod conformance;
mod cursors;
mod damage;
mod databases;
mod delayed;
mod encrypted;
mod failed_batch;
mod files;
mod freed;
mod moved;
mod order;
mod pooler;
mod processes;
mod promotion;
mod refusals;
mod served_and_killed;
mod several_servers;
mod shard_identity;
