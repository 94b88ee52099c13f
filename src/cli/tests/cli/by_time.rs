//! Records by the time of their append: `--since` and `--until`; and `purge` of those that are old or too many.

use std::io::{BufRead, BufReader};
use std::sync::Arc;
use std::time::Duration;

use crate::program::*;
use stratalog::storage::DiskStorage;
use stratalog::{Batch, Maintenance, Options, Retention, SeqId, StreamId};
use testkit::clock::Clock;
use testkit::wrapped::WrappedStorage;

/// 2026-11-30T12:00:00Z, in microseconds since 1970.
const NOON: i64 = 1_796_040_000_000_000;
const MINUTE: i64 = 60_000_000;

/// Record n of 60 was appended n minutes after `noon`, every third one to "b".
fn an_hour(place: &Place, noon: i64) -> String {
    let disk = Arc::new(DiskStorage::create(&place.path("log")).unwrap());
    let clock = WrappedStorage::new(disk, Clock::default());
    let log = Options::new().segment_bytes(64 << 10).open_storage(Arc::new(clock.clone())).unwrap();
    for n in 1..=60 {
        clock.hooks.set(noon + n * MINUTE);
        let stream = StreamId::named(if n % 3 == 0 { "b" } else { "a" });
        log.append(stream, &Batch::one(&[7; 6_000])).unwrap();
    }
    log.close().unwrap();
    place.shown("log")
}

#[test]
fn records_are_printed_from_a_time_on_and_up_to_one() {
    let place = Place::new();
    let dir = an_hour(&place, NOON);
    let of = |line: &str| seq_ids(&run(&format!("{line} --dir {dir} --raw")).fine());
    let all: Vec<u64> = (1..=60).collect();
    assert_eq!(of("cat --since 2026-11-30T12:00:00Z"), all);
    assert_eq!(of("cat --since 2026-11-30T12:50:00Z"), all[49..]);
    assert_eq!(of("cat --since 2026-11-30T13:49:59.5+01:00 --until 2026-11-30T12:52:00Z"), [50, 51]);
    assert_eq!(of("cat --collection b --since 2026-11-30T12:49:00Z"), [51, 54, 57, 60]);
    assert_eq!(of("cat --until 2026-11-30T12:04:00Z"), [1, 2, 3]);
    assert_eq!(of("cat --since 2026-11-30T12:50:00Z --to 51"), [50, 51]);
    assert_eq!(of("cat --since 2026-11-30T12:50:00Z --limit 1"), [50]);
    assert_eq!(of("tail --since 2026-11-30T12:45:00Z"), all[44..]);
    assert_eq!(of("tail --collection a --since 2026-11-30T12:57:00Z --until 2026-11-30T13:00:00Z"), [58, 59]);
    assert_eq!(of("subscribe --until-idle 1ms --collection b --since 2026-11-30T12:55:00Z"), [57, 60]);
    for none in [
        "cat --since 2026-11-30T13:00:01Z",
        "cat --until 2026-11-30T12:00:00Z",
        "tail --since 2099-01-01T00:00:00Z",
    ] {
        assert_eq!(of(none), [0; 0], "{none}");
    }
    for wrong in [
        "cat --since yesterday",
        "cat --since 2h --from 3",
        "cat --until 2026-02-30T00:00:00Z",
        "tail --since 2h -n 3",
    ] {
        assert_eq!(run(&format!("{wrong} --dir {dir}")).code, Some(2), "{wrong}");
    }
}

#[test]
fn a_tail_ends_when_its_time_is_over() {
    let place = Place::new();
    let dir = place.shown("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..3)).fine();
    let soon = std::time::SystemTime::now() + Duration::from_secs(2);
    let seconds = soon.duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    // By the clock of the day it is written as.
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    let days = seconds / 86_400;
    let date =
        std::process::Command::new("date").args(["-u", "-d", &format!("@{}", days * 86_400), "+%F"]).output();
    let date = String::from_utf8(date.unwrap().stdout).unwrap();
    let until = format!("{}T{hour:02}:{minute:02}:{second:02}Z", date.trim());
    let mut tail = start(&format!("tail --dir {dir} -f --since 1h --until {until}"));
    let printed = BufReader::new(tail.stdout.take().unwrap()).lines().count();
    assert_eq!(printed, 3);
    assert!(tail.wait().unwrap().success());
}

#[test]
fn old_records_are_purged_up_to_the_cursors() {
    let place = Place::new();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_micros() as i64;
    let dir = an_hour(&place, now - 100 * MINUTE);
    run(&format!("cursors --dir {dir} --collection b --advance slow --to 12")).fine();
    let left =
        |collection: &str| seq_ids(&run(&format!("cat --dir {dir} --raw --collection {collection}")).fine());
    let purged = run(&format!("purge --dir {dir} --collection a --older-than 70m --json")).json();
    assert_eq!((&purged["purged_records"], &purged["purged_to_seq_id"]), (&20.into(), &29.into()));
    assert_eq!((left("a")[0], left("b")[0]), (31, 3));
    let purged = run(&format!("purge --dir {dir} --older-than 70m --json")).json();
    assert_eq!(purged["purged_records"], 4);
    assert_eq!((left("a")[0], left("b")[0]), (31, 15));
    let text = run(&format!("purge --dir {dir} --keep-bytes 60kB")).text();
    assert!(text.starts_with("purged   1"), "{text}");
    assert!((6..=9).contains(&left("a").len()), "{:?}", left("a"));
    assert_eq!(left("b")[0], 15);
    run(&format!("purge --dir {dir} --collection a --keep-bytes 1B")).fine();
    assert_eq!(left("a"), [59]);
    for wrong in
        ["--keep-bytes 10", "--older-than 0d", "--passed", "--to 3", "--keep-bytes 1GB --older-than 1d"]
    {
        assert_eq!(run(&format!("purge --dir {dir} {wrong}")).code, Some(2), "{wrong}");
    }
    check_whole(&dir);
}

#[test]
fn stat_says_what_a_consumer_lost() {
    let place = Place::new();
    let dir = an_hour(&place, NOON);
    run(&format!("cursors --dir {dir} --collection b --advance slow --to 12")).fine();
    assert_eq!(run(&format!("stat --dir {dir} --json")).json()["passed_cursors"], serde_json::json!([]));
    let young = Retention::new().max_age(Duration::from_secs(60));
    let options = Options::new().retention_past_cursors(young).maintenance(Maintenance::Caller);
    let log = options.open(place.path("log")).unwrap();
    log.run_maintenance().unwrap();
    log.close().unwrap();
    let stat = run(&format!("stat --dir {dir} --json")).json();
    let passed = &stat["passed_cursors"][0];
    assert_eq!(
        (&passed["collection"], &passed["cursor"]),
        (&StreamId::named("b").to_string().into(), &"slow".into())
    );
    assert_eq!((&passed["lost_records"], &passed["purged_to_seq_id"]), (&16.into(), &60.into()));
    let text = run(&format!("stat --dir {dir}")).text();
    assert!(
        text.contains("LOST") && text.contains("16 records") && text.contains("advanced to SeqId 60"),
        "{text}"
    );
    let said = run(&format!("subscribe --dir {dir} --collection b --cursor slow")).refused(1);
    assert!(said.contains("retention dropped"), "{said}");
    run(&format!("cursors --dir {dir} --collection b --advance slow --to {}", SeqId(60))).fine();
    assert!(!run(&format!("stat --dir {dir}")).text().contains("LOST"));
}

#[test]
fn a_collection_that_moves_here_keeps_its_log_offsets() {
    let place = Place::new();
    let dir = place.shown("log");
    run_with(&format!("ingest --dir {dir} --collection old"), &numbered(0..5)).fine();
    let input = place.file("moved", &numbered(0..30));
    let move_here = |options: &str| {
        run(&format!("ingest {input} --dir {dir} --collection moved --first-log-offset 5,001 {options}"))
    };
    let too_high =
        format!("ingest {input} --dir {dir} --collection moved --first-log-offset {}", i64::MAX - 1);
    assert!(run(&too_high).refused(2).contains("4611686018427387904"));
    move_here("").fine();
    let cat =
        |offset: u64| ids(&run(&format!("cat --dir {dir} --collection moved --offset {offset}")).fine());
    assert_eq!(cat(5_001), numbered_ids(0..30));
    assert_eq!(cat(5_030), ["r29"]);
    // What is complete is not written again, and what is there is not moved.
    move_here("--resume").fine();
    assert_eq!(cat(5_001).len(), 30);
    let said = move_here("").refused(2);
    assert!(said.contains("log_offset"), "{said}");
    assert_eq!(run(&format!("ingest {input} --dir {dir} --first-log-offset 7")).code, Some(2));
    check_whole(&dir);
}
