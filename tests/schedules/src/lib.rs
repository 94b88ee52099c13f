//! Concurrency tests that explore thread schedules with shuttle.
//!
//! The tests are only compiled with `--cfg shuttle`. See `README.md` in this crate for how to run them.
#![cfg(all(test, shuttle))]
#![allow(clippy::unwrap_used)]

mod close;
mod commit;
mod deferral;
mod delivery;
mod disk;
mod harness;
mod maintenance;
mod names;
// The rest of `testkit` uses real threads.
#[allow(unreachable_pub, reason = "testkit exports it")]
#[path = "../../testkit/src/pull.rs"]
mod pull;
mod read;
mod saver;
mod subscribe;
mod sync_failure;
mod unsubscribe;
