//! Timestamps: `--since`, `--until`, retention and clock skew.

use std::io::{BufRead, BufReader};
use std::sync::Arc;
use std::time::Duration;

use stratalog::ingest::IngestOptions;
use stratalog::storage::DiskStorage;
use stratalog::{Batch, Maintenance, Options, Retention, SeqId, StreamId};
use testkit::clock::Clock;
use testkit::wrapped::WrappedStorage;

use crate::support::*;

/// 2026-11-30T12:00:00Z, in microseconds since the Unix epoch.
const NOON: i64 = 1_796_040_000_000_000;
const MINUTE: i64 = 60_000_000;

/// Creates a log of 60 records, one per minute after `noon`. Every third goes to "b" and the rest to "a".
fn hour_long_log(tmp: &TestDir, noon: i64) -> String {
    let disk = Arc::new(DiskStorage::create(tmp.path("log")).unwrap());
    let clock = WrappedStorage::new(disk, Clock::default());
    let log = Options::new().segment_bytes(64 << 10).open_storage(Arc::new(clock.clone())).unwrap();
    for n in 1..=60 {
        clock.hooks.set(noon + n * MINUTE);
        let stream = StreamId::named(if n % 3 == 0 { "b" } else { "a" });
        log.stream(stream).append(Batch::one([7; 6_000])).unwrap();
    }
    log.close().unwrap();
    tmp.arg("log")
}

#[test]
fn since_and_until_select_time_range() {
    let tmp = TestDir::new();
    let dir = hour_long_log(&tmp, NOON);
    let query = |line: &str| seq_ids(&run(&format!("{line} --dir {dir} --raw")).success());
    let all: Vec<u64> = (1..=60).collect();
    assert_eq!(query("cat --since 2026-11-30T12:00:00Z"), all);
    assert_eq!(query("cat --since 2026-11-30T12:50:00Z"), all[49..]);
    assert_eq!(query("cat --since 2026-11-30T13:49:59.5+01:00 --until 2026-11-30T12:52:00Z"), [50, 51]);
    assert_eq!(query("cat --collection b --since 2026-11-30T12:49:00Z"), [51, 54, 57, 60]);
    assert_eq!(query("cat --until 2026-11-30T12:04:00Z"), [1, 2, 3]);
    assert_eq!(query("cat --since 2026-11-30T12:50:00Z --to 51"), [50, 51]);
    assert_eq!(query("cat --since 2026-11-30T12:50:00Z --limit 1"), [50]);
    assert_eq!(query("tail --since 2026-11-30T12:45:00Z"), all[44..]);
    assert_eq!(
        query("tail --collection a --since 2026-11-30T12:57:00Z --until 2026-11-30T13:00:00Z"),
        [58, 59]
    );
    assert_eq!(query("tail --until 2026-11-30T12:45:00Z"), all[34..44]);
    assert_eq!(query("tail --until 2026-11-30T12:04:00Z"), [1, 2, 3]);
    assert_eq!(query("tail -n 2 --collection b --until 2026-11-30T12:30:00Z"), [24, 27]);
    assert_eq!(query("tail -n 2 --until 2099-01-01T00:00:00Z"), [59, 60]);
    assert_eq!(query("subscribe --until-idle 1ms --collection b --since 2026-11-30T12:55:00Z"), [57, 60]);
    for empty_query in [
        "cat --since 2026-11-30T13:00:01Z",
        "cat --until 2026-11-30T12:00:00Z",
        "tail --until 2026-11-30T12:00:00Z",
        "tail -n 0 --until 2026-11-30T12:30:00Z",
        "tail --since 2099-01-01T00:00:00Z",
    ] {
        assert_eq!(query(empty_query), [0; 0], "{empty_query}");
    }
    for invalid in [
        "cat --since yesterday",
        "cat --since 2h --from 3",
        "cat --until 2026-02-30T00:00:00Z",
        "tail --since 2h -n 3",
    ] {
        assert_eq!(run(&format!("{invalid} --dir {dir}")).code, Some(2), "{invalid}");
    }
}

#[test]
fn tail_exits_at_until_time() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..3)).success();
    let until = jiff::Timestamp::now() + Duration::from_millis(300);
    let mut tail = start(&format!("tail --dir {dir} -f --since 1h --until {until}"));
    assert_eq!(BufReader::new(tail.stdout.take().unwrap()).lines().count(), 3);
    assert!(tail.wait().unwrap().success());
}

#[test]
fn tail_until_waits_for_the_recovery_of_a_crashed_writer() {
    let tmp = TestDir::new();
    // Without maintenance, nothing confirms the last commit.
    let log =
        IngestOptions::new().log(Options::new().maintenance(Maintenance::Caller)).open(tmp.path("live"));
    let log = log.unwrap();
    append_lines(&log, "a", &numbered(0..1));
    append_lines(&log, "a", &numbered(1..2));
    copy_dir(&tmp.path("live"), &tmp.path("crashed"));
    let dir = tmp.arg("crashed");
    let mut tail = start(&format!("tail --dir {dir} -f --until 2099-01-01T00:00:00Z"));
    let lines = stdout_lines(&mut tail);
    expect_record(&lines, "r0");
    run(&format!("recover --dir {dir}")).success();
    expect_record(&lines, "r1");
    tail.kill().unwrap();
    tail.wait().unwrap();
}

#[test]
fn purge_by_age_and_size_stops_at_cursors() {
    let tmp = TestDir::new();
    let now = jiff::Timestamp::now().as_microsecond();
    let dir = hour_long_log(&tmp, now - 100 * MINUTE);
    run(&format!("cursors --dir {dir} --collection b --advance slow --to 12")).success();
    let remaining = |collection: &str| {
        seq_ids(&run(&format!("cat --dir {dir} --raw --collection {collection}")).success())
    };
    let purged = run(&format!("purge --dir {dir} --collection a --older-than 70m --json")).json();
    assert_eq!((&purged["purged_records"], &purged["purged_to_seq_id"]), (&20.into(), &29.into()));
    assert_eq!((remaining("a")[0], remaining("b")[0]), (31, 3));
    let purged = run(&format!("purge --dir {dir} --older-than 70m --json")).json();
    assert_eq!(purged["purged_records"], 4);
    assert_eq!((remaining("a")[0], remaining("b")[0]), (31, 15));
    let text = run(&format!("purge --dir {dir} --keep-bytes 60kB")).text();
    assert!(text.starts_with("purged   1"), "{text}");
    assert!((6..=9).contains(&remaining("a").len()), "{:?}", remaining("a"));
    assert_eq!(remaining("b")[0], 15);
    run(&format!("purge --dir {dir} --collection a --keep-bytes 1B")).success();
    assert_eq!(remaining("a"), [59]);
    for invalid in ["--keep-bytes 10", "--older-than 0d", "--to 3", "--keep-bytes 1GB --older-than 1d"] {
        assert_eq!(run(&format!("purge --dir {dir} {invalid}")).code, Some(2), "{invalid}");
    }
    assert_intact(&dir);
}

#[test]
fn stat_reports_cursors_overrun_by_retention() {
    let tmp = TestDir::new();
    let dir = hour_long_log(&tmp, NOON);
    run(&format!("cursors --dir {dir} --collection b --advance slow --to 12")).success();
    assert_eq!(run(&format!("stat --dir {dir} --json")).json()["overrun_cursors"], serde_json::json!([]));
    let retention = Retention::new().max_age(Duration::from_secs(60));
    let options = Options::new().retention_past_cursors(retention).maintenance(Maintenance::Caller);
    let log = options.open(tmp.path("log")).unwrap();
    log.admin().reset_time().unwrap();
    log.run_maintenance().unwrap();
    log.close().unwrap();
    let stat = run(&format!("stat --dir {dir} --json")).json();
    let overrun = &stat["overrun_cursors"][0];
    assert_eq!(
        (&overrun["collection"], &overrun["cursor"]),
        (&StreamId::named("b").to_string().into(), &"slow".into())
    );
    assert_eq!((&overrun["lost_records"], &overrun["purged_to_seq_id"]), (&16.into(), &60.into()));
    let text = run(&format!("stat --dir {dir}")).text();
    assert!(
        text.contains("LOST") && text.contains("16 records") && text.contains("advanced to SeqId 60"),
        "{text}"
    );
    assert!(run(&format!("cursors --dir {dir}")).text().starts_with("LOST"));
    run(&format!("subscribe --dir {dir} --collection b --cursor slow")).fails_with(1, "retention dropped");
    run(&format!("cursors --dir {dir} --collection b --advance slow --to {}", SeqId(60))).success();
    assert!(!run(&format!("stat --dir {dir}")).text().contains("LOST"));
}

#[test]
fn future_timestamps_are_reported_and_can_be_reset() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let disk = Arc::new(DiskStorage::create(tmp.path("log")).unwrap());
    let storage = WrappedStorage::new(disk, Clock::default());
    storage.set(4_700_000_000_000_000);
    let log = Options::new().open_storage(Arc::new(storage)).unwrap();
    log.stream(StreamId::from_u128(1)).append(["x"]).unwrap();
    log.close().unwrap();
    let timestamp = |n: usize| {
        let lines = run(&format!("cat {dir} --raw")).text();
        let line: serde_json::Value = serde_json::from_str(lines.lines().nth(n).unwrap()).unwrap();
        line["unix_micros"].as_i64().unwrap()
    };
    run_with(&format!("ingest --dir {dir}"), &numbered(0..1)).success();
    assert_eq!(timestamp(0), timestamp(1));
    let text = run(&format!("stat {dir}")).text();
    assert!(text.contains("2118-12-09") && text.contains("recover --reset-time"), "{text}");
    assert!(run(&format!("stat {dir} --json")).json()["clock_ahead_seconds"].as_u64().unwrap() > 1 << 30);

    run(&format!("recover {dir} --reset-time")).success();
    run_with(&format!("ingest --dir {dir}"), &numbered(1..2)).success();
    assert!(timestamp(2) < timestamp(1));
    assert!(!run(&format!("stat {dir}")).text().contains("clock"));
    assert_intact(&dir);
}
