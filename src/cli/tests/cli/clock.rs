//! A clock that was once years ahead pins the time of every later record: `stat` says so, and `recover` ends it.

use std::sync::Arc;

use crate::program::*;
use stratalog::storage::DiskStorage;
use stratalog::{Batch, Options, StreamId};
use testkit::wrapped::{Hooks, WrappedStorage};

struct YearsAhead;

impl Hooks for YearsAhead {
    fn unix_micros(&self) -> Option<i64> {
        Some(4_700_000_000_000_000)
    }
}

#[test]
fn a_clock_that_was_ahead_is_told_and_stepped_over() {
    let place = Place::new();
    let dir = place.shown("log");
    let disk = Arc::new(DiskStorage::create(&place.path("log")).unwrap());
    let log = Options::new().open_storage(Arc::new(WrappedStorage::new(disk, YearsAhead))).unwrap();
    log.append(StreamId::from_u128(1), &Batch::one(b"x")).unwrap();
    log.close().unwrap();
    let time_of = |n: usize| {
        let lines = run(&format!("cat {dir} --raw")).text();
        let line: serde_json::Value = serde_json::from_str(lines.lines().nth(n).unwrap()).unwrap();
        line["unix_micros"].as_i64().unwrap()
    };
    run_with(&format!("ingest --dir {dir}"), &numbered(0..1)).fine();
    assert_eq!(time_of(0), time_of(1));
    let said = run(&format!("stat {dir}")).text();
    assert!(said.contains("2118-12-09") && said.contains("recover --reset-time"), "{said}");
    assert!(run(&format!("stat {dir} --json")).json()["clock_ahead_seconds"].as_u64().unwrap() > 1 << 30);

    run(&format!("recover {dir} --reset-time")).fine();
    run_with(&format!("ingest --dir {dir}"), &numbered(1..2)).fine();
    assert!(time_of(2) < time_of(1));
    assert!(!run(&format!("stat {dir}")).text().contains("clock"));
    check_whole(&dir);
}
