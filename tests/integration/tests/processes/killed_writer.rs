//! Kills a process that appends, purges and compacts, while this one has its files open.

use std::env;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use stratalog::storage::DiskStorage;
use stratalog::{CompactOptions, Durability, Error, Log, LogOffset, Options};
use testkit::environment::Feature;
use testkit::{assert_clean, fill, payload, read_all, small_options, stream};

const TEST: &str = "killed_writer::acknowledged_records_survive";
const DIRECTORY: &str = "STRATALOG_TEST_DIRECTORY";
const ROUND: &str = "STRATALOG_TEST_ROUND";

fn options(round: u64) -> Options {
    small_options().durability(if round.is_multiple_of(2) {
        Durability::Sync
    } else {
        Durability::Buffered(None)
    })
}

/// Returns the number of records in stream 1, after checking their contents.
fn checked_count(log: &Log) -> u64 {
    let records: Vec<_> = read_all(log).into_iter().filter(|record| record.stream == stream(1)).collect();
    for (n, record) in (1..).zip(&records) {
        assert!(record.log_offset == LogOffset(n) && record.payload == payload(n, 500), "record {n}");
    }
    records.len() as u64
}

/// Prints the number of each acknowledged record of stream 1. Stream 2 provides garbage to compact.
fn write_until_killed(directory: &Path, round: u64) {
    let log = options(round).open(directory).unwrap();
    for n in checked_count(&log) + 1..=u64::MAX {
        log.stream(stream(1)).append([payload(n, 500)]).unwrap();
        println!("\nack {n}");
        let garbage = fill(&log, stream(2), 4);
        if n.is_multiple_of(5) {
            log.stream(stream(2)).purge(garbage).unwrap();
            log.compact(&CompactOptions::new()).unwrap();
        }
    }
}

#[test]
fn acknowledged_records_survive() {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    if let (Some(directory), Some(round)) = (env::var_os(DIRECTORY), number(ROUND)) {
        return write_until_killed(directory.as_ref(), round);
    }
    let dir = tempfile::tempdir().unwrap();
    let knows_holder = Feature::ProcessIds.allows("the process ID in the error");
    let mut reader = None;
    for round in 0..number("KILLS").unwrap_or(6) {
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args(["--exact", TEST, "--nocapture"])
            .env(DIRECTORY, dir.path())
            .env(ROUND, round.to_string());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut acks = lines.filter_map(|line| line.strip_prefix("ack ")?.parse::<u64>().ok());
        let before_kill = acks.nth(5 + round as usize % 7).unwrap();
        let second_writer = options(round).open(dir.path()).map(drop);
        std::thread::sleep(std::time::Duration::from_micros(fastrand::u64(..20_000)));
        let early_exit = child.try_wait().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(early_exit, None);
        let Err(Error::Locked { pid, .. }) = second_writer else { panic!("{second_writer:?}") };
        assert!(pid.map_or(!knows_holder, |pid| pid == child.id()), "{pid:?}");

        let acknowledged = acks.last().unwrap_or(before_kill);
        let log = options(round).open(dir.path()).unwrap();
        assert!((acknowledged..=acknowledged + 1).contains(&checked_count(&log)), "round {round}");
        log.close().unwrap();
        assert_clean(&DiskStorage::existing(dir.path()).unwrap());
        // The next writer has to replace and remove the files that this reader keeps open.
        checked_count(reader.insert(Log::open_read_only(dir.path()).unwrap()));
    }
}
