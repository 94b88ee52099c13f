//! End-to-end tests of the `stratalog` binary.
#![allow(clippy::unwrap_used)]

mod batches;
mod check;
mod compact;
mod crash;
mod defaults;
mod demo;
mod errors;
mod fork;
#[cfg(feature = "remote")]
mod guides;
mod help;
mod ingest;
#[cfg(feature = "remote")]
mod interleaved;
#[cfg(target_os = "linux")]
mod limits;
mod load;
mod model;
mod names;
mod other_formats;
mod partitions;
mod purge;
mod read;
#[cfg(feature = "remote")]
mod read_ahead;
#[cfg(feature = "remote")]
mod remote;
mod rows;
mod snapshot;
mod subscribe;
#[cfg(unix)]
mod suggestions;
mod support;
mod tables;
mod terminal;
mod time;
mod unprivileged;

testkit::limit_run_time!();
