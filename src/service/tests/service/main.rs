//! End-to-end tests of the service and its client.
//!
//! The tests use a log directory, or PostgreSQL if `TEST_BACKEND=postgres`. That setting does not affect
//! [`unprivileged`] or tests that call `TestLog::directory_only` or supply their own storage. Those that need
//! PostgreSQL are ignored by default; `docs/contributing.md` has the command that runs them.
#![allow(clippy::unwrap_used)]

mod access;
mod auth;
mod buffered;
mod cancellation;
mod chroma;
mod compaction;
mod configuration;
mod conformance;
mod consumers;
mod cursors;
#[cfg(feature = "postgres")]
mod differential;
mod encoding;
mod feed_checker;
mod feed_processes;
mod feeds;
mod fencing;
mod floods;
mod full_volume;
#[cfg(target_os = "linux")] // The peak memory is read from /proc.
mod header_floods;
mod hostile_input;
mod ingest_service;
mod leases;
mod legacy_clients;
mod limits;
mod log_service;
mod migrate;
mod outages;
mod pacing;
mod paused;
mod positions;
mod proxy;
mod read_costs;
mod readiness;
mod restores;
mod retries;
mod secrets;
mod shared_syncs;
mod shutdown;
mod soak;
mod support;
mod telemetry;
mod tenants;
#[cfg(feature = "tls")]
mod tls;
#[cfg(feature = "otlp")]
mod traces;
mod unattended;
mod unknown_fields;
mod unprivileged;

testkit::limit_run_time!();
