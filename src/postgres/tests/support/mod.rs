//! The server under test, and a schema for each test.
#![allow(dead_code, reason = "each test program uses a part of it")]

use std::process::{self, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use stratalog::StreamId;
use stratalog::ingest::{Ingest, OperationRecord};
use stratalog_postgres::PostgresOptions;

/// The address that `src/postgres/cluster` gives to what it runs.
pub(crate) fn address() -> String {
    std::env::var("TEST_POSTGRES").expect(
        "expected a server; run the tests with `src/postgres/cluster --one cargo test -p stratalog-postgres`",
    )
}

/// A schema that no other test has.
pub(crate) fn schema() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("test_{}_{}", process::id(), COUNT.fetch_add(1, Ordering::Relaxed))
}

pub(crate) fn options(schema: &str) -> PostgresOptions {
    // Small batches, so that one over the limit costs little.
    PostgresOptions::new().schema(schema).allow_single_node(true).connections(8).max_batch_records(100_000)
}

pub(crate) fn open(schema: &str) -> Ingest {
    options(schema).connect(&address()).unwrap()
}

pub(crate) fn collection(n: u128) -> StreamId {
    StreamId::from_u128(n)
}

pub(crate) fn record(id: impl Into<String>) -> OperationRecord {
    OperationRecord::upsert(id).embedding([0.5, -1.0])
}

/// What a statement finds, as text, by a connection that is none of the log's.
pub(crate) fn sql(address: &str, text: &str) -> String {
    let psql = std::env::var("TEST_POSTGRES_BIN").map_or("psql".to_owned(), |bin| format!("{bin}/psql"));
    let output =
        Command::new(psql).args(["-X", "-A", "-t", "-q", "-d", address, "-c", text]).output().unwrap();
    assert!(output.status.success(), "{text}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Waits until this holds.
pub(crate) fn until(what: &str, holds: impl Fn() -> bool) {
    let over = Instant::now() + Duration::from_secs(20);
    while !holds() {
        assert!(Instant::now() < over, "expected {what} within 20 s");
        thread::sleep(Duration::from_millis(5));
    }
}
