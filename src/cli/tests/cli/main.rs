//! The `stratalog` command.
#![allow(clippy::unwrap_used)]

mod program;

mod bench;
mod by_time;
mod check;
mod clock;
mod compact;
mod connection_strings;
mod crash;
mod cursor_keeps_up_with_its_file;
mod first_run;
mod fork;
mod fork_and_compact_killed;
mod ingest;
mod ingest_state_stays_readable;
#[cfg(target_os = "linux")]
mod limits;
mod names;
mod parts_are_ingested_once;
mod progress;
mod purge;
mod purge_crash;
mod random_rounds;
mod read;
mod refusals;
mod rounds;
mod serve;
mod snapshot;
mod snapshot_killed;
mod subscribe;
mod unprivileged;
