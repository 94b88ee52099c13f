//! Tests that need PostgreSQL. Mark each with `#[ignore]`, so that `cargo test` passes without a server.
//! This runs all but the slowest:
//!
//! ```sh
//! src/postgres/cluster --one cargo test -p stratalog-postgres -- --include-ignored --skip failover:: --skip pg_upgrade_
//! ```
//!
//! Most tests use their own schema on that shared server. A test that changes server-wide settings, blocks
//! commits or stops a node must start a [`servers::PrivateServer`] instead.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod administration;
mod append;
mod clocks;
mod commits;
mod connect;
mod corruption;
mod costs;
mod daemon;
mod deadlines;
mod failover;
mod fencing;
mod groups;
mod libpq;
mod polls;
mod pooler;
mod quorum;
mod resends;
mod restores;
mod retention;
mod schema;
mod servers;
mod service;
mod squash;
mod support;
mod tenants;
mod upgrades;
mod vacuum;
mod versions;

testkit::limit_run_time!();
