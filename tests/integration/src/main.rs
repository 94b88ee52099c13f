//! Integration tests of the library, linked into one binary.
//!
//! Tests that need a process of their own are in this crate's `tests/` directory.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod compatibility;
mod corruption;
mod crash;
mod docs;
mod frozen;
mod golden;
mod hub;
mod ingest;
mod layering;
mod log;

testkit::limit_run_time!();
