//! Kills processes while they move cursors, purge, delete streams and free segments.
//!
//! Acknowledged operations must survive, cursors must not overtake their consumers, and the log must stay
//! intact. Set `ROUNDS` to run more rounds.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog::{Batch, Durability, Log, LogOffset, Options, SeqId, StreamId};

use crate::support::*;

/// The environment variable that passes the log directory to the workload process.
const WORKLOAD_DIR: &str = "STRATALOG_TEST_WORKLOAD_DIR";
const PURGED: [u128; 2] = [1, 2];
const DELETED: u128 = 3;
const QUIET: u128 = 4;
const CURSOR: &str = "consumer";

fn rounds() -> u64 {
    env_or("ROUNDS", 8).into()
}

fn open(dir: &Path) -> stratalog::Result<Log> {
    let durability = if dir.ends_with("sync") { Durability::Sync } else { Durability::Buffered };
    Options::new().segment_bytes(64 << 10).checkpoint_bytes(128 << 10).durability(durability).open(dir)
}

/// Returns the expected payload at a log offset.
fn payload(stream: u128, offset: u64) -> Vec<u8> {
    format!("{stream}:{offset};").repeat(200).into_bytes()
}

fn last_offset(log: &Log, stream: u128) -> u64 {
    let stream = log.stream(StreamId::from_u128(stream));
    // A deleted stream has no statistics, and continues after its purge point.
    let last = stream.stats().map(|stats| stats.last_log_offset);
    last.or_else(|| Some(stream.purge_point()?.log_offset)).map_or(0, |offset| offset.0)
}

/// A record of the workload's operations, written one whole line at a time.
struct Journal(File);

impl Journal {
    fn open(dir: &Path, name: &str) -> Journal {
        Journal(File::options().create(true).append(true).open(dir.with_extension(name)).unwrap())
    }

    fn write(&mut self, event: &str, stream: u128, number: u64) {
        self.0.write_all(format!("{event} {stream} {number}\n").as_bytes()).unwrap();
    }
}

/// Appends, moves cursors, purges and deletes until it is killed.
#[test]
#[ignore = "run as a child process by the other tests"]
fn workload() {
    let dir = PathBuf::from(std::env::var_os(WORKLOAD_DIR).expect("the parent test sets the directory"));
    let log = open(&dir).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| append_forever(&log, &dir));
        consume_forever(&log, &dir);
    });
}

fn append_forever(log: &Log, dir: &Path) {
    let mut journal = Journal::open(dir, "appends");
    for iteration in 0u64.. {
        // The quiet stream is never purged, so it pins an occasional segment.
        let stream = if iteration.is_multiple_of(97) { QUIET } else { u128::from(iteration % 3) + 1 };
        let first = last_offset(log, stream) + 1;
        let mut batch = Batch::new();
        (first..first + 5).for_each(|offset| batch.push(&payload(stream, offset)));
        let appended = log.stream(StreamId::from_u128(stream)).append(&batch).unwrap();
        assert_eq!(appended.first_log_offset, LogOffset(first));
        journal.write("appended", stream, first + 4);
    }
}

fn consume_forever(log: &Log, dir: &Path) {
    let mut journal = Journal::open(dir, "consumer");
    for iteration in 0u64.. {
        for stream in PURGED {
            let id = StreamId::from_u128(stream);
            let Some(stats) = log.stream(id).stats() else { continue };
            let position = stats.last_seq_id.min(log.committed());
            if log.stream(id).cursor(CURSOR).get().is_some_and(|cursor| cursor.seq_id >= position) {
                continue;
            }
            journal.write("advance", stream, position.0);
            log.stream(id).cursor(CURSOR).advance(position).unwrap();
            journal.write("advanced", stream, position.0);
            if iteration.is_multiple_of(4) {
                let point = log.stream(id).purge_consumed().unwrap().unwrap();
                journal.write("purged", stream, point.log_offset.0);
            }
        }
        if iteration.is_multiple_of(16) {
            let before = last_offset(log, DELETED);
            journal.write("delete", DELETED, before);
            log.stream(StreamId::from_u128(DELETED)).delete().unwrap();
            journal.write("deleted", DELETED, before);
        }
    }
}

/// The last journaled value for each event and stream.
#[derive(Debug, Default)]
struct Model(BTreeMap<(String, u128), u64>);

impl Model {
    fn read(dir: &Path) -> Model {
        let mut model = Model::default();
        for name in ["appends", "consumer"] {
            let text = std::fs::read_to_string(dir.with_extension(name)).unwrap_or_default();
            for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
                let words: Vec<&str> = line.split(' ').collect();
                let key = (words[0].to_owned(), words[1].parse().unwrap());
                model.0.insert(key, words[2].parse().unwrap());
            }
        }
        model
    }

    fn last(&self, event: &str, stream: u128) -> u64 {
        self.0.get(&(event.to_owned(), stream)).copied().unwrap_or(0)
    }

    fn check(&self, log: &Log) {
        for stream in PURGED.into_iter().chain([DELETED, QUIET]) {
            let id = StreamId::from_u128(stream);
            let purged = log.stream(id).purge_point().map_or(0, |point| point.log_offset.0);
            let mut next = purged + 1;
            for record in log.stream(id).read(..).unwrap() {
                let record = record.unwrap();
                assert_eq!(record.log_offset, LogOffset(next), "stream {stream}");
                assert!(record.payload == payload(stream, next), "{stream}: {}", record.log_offset);
                next += 1;
            }
            assert!(next > self.last("appended", stream), "stream {stream}: {next}, {self:?}");
            assert_eq!((next - 1) % 5, 0, "partial batch in stream {stream}");
            let acked_purge = self.last("purged", stream).max(self.last("deleted", stream));
            assert!(purged >= acked_purge, "stream {stream}: purged up to {purged}, {self:?}");
            match log.stream(id).cursor(CURSOR).get() {
                Some(cursor) => {
                    let (acknowledged, requested) =
                        (self.last("advanced", stream), self.last("advance", stream));
                    assert!((acknowledged..=requested).contains(&cursor.seq_id.0), "{cursor:?}, {self:?}");
                    assert!(purged <= cursor.log_offset.0, "{cursor:?}, purged up to {purged}");
                }
                None => assert_eq!((self.last("advanced", stream), self.last("purged", stream)), (0, 0)),
            }
        }
        assert_eq!(log.stream(StreamId::from_u128(QUIET)).purge_point(), None);
    }
}

fn start_workload(dir: &Path) -> std::process::Child {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "purge_crash::workload", "--ignored", "--nocapture"]).env(WORKLOAD_DIR, dir);
    child.stdout(Stdio::null()).stderr(File::create(dir.with_extension("stderr")).unwrap()).spawn().unwrap()
}

fn kill_repeatedly(durability: &str) {
    let tmp = TestDir::new();
    let dir = tmp.path(durability);
    for round in 0..rounds() {
        let mut child = start_workload(&dir);
        std::thread::sleep(Duration::from_micros(5_000 + fastrand::u64(..120_000)));
        let running = child.try_wait().unwrap().is_none();
        let stderr = || std::fs::read_to_string(dir.with_extension("stderr")).unwrap();
        assert!(running, "round {round}: the workload exited early: {}", stderr());
        child.kill().unwrap();
        child.wait().unwrap();
        if !dir.is_dir() {
            continue;
        }
        let log = open(&dir).unwrap();
        Model::read(&dir).check(&log);
        log.close().unwrap();
        assert_intact(dir.to_str().unwrap());
    }
    // Deleting every stream must free the segments, regardless of earlier crashes.
    let log = open(&dir).unwrap();
    log.stream(StreamId::from_u128(1)).append(["the last"]).unwrap();
    for stream in PURGED.into_iter().chain([DELETED, QUIET]) {
        log.stream(StreamId::from_u128(stream)).delete().unwrap();
    }
    let remaining = log.admin().directory_stats().unwrap().segments;
    assert!(remaining.len() <= 2, "{remaining:?}");
    log.close().unwrap();
    assert_intact(dir.to_str().unwrap());
}

#[test]
fn synced_log_survives_kills_while_freeing_segments() {
    kill_repeatedly("sync");
}

#[test]
fn buffered_log_survives_kills_while_freeing_segments() {
    kill_repeatedly("buffered");
}

#[test]
fn concurrent_reader_sees_no_corruption() {
    let tmp = TestDir::new();
    let dir = tmp.path("buffered");
    let (stop, has_scanned) = (AtomicBool::new(false), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let Ok(log) = Log::open_read_only(&dir) else { continue };
                for stream in 1..=4 {
                    let id = StreamId::from_u128(stream);
                    let mut last = 0;
                    for record in log.stream(id).read(..).unwrap() {
                        match record {
                            Ok(record) => {
                                assert!(record.log_offset.0 > last);
                                last = record.log_offset.0;
                                assert!(record.payload == payload(stream, last), "{stream}: {last}");
                            }
                            Err(stratalog::Error::Purged { .. }) => {}
                            Err(error) => panic!("stream {stream} after {last}: {error}"),
                        }
                    }
                }
                has_scanned.store(true, Ordering::Relaxed);
            }
        });
        for round in 0..rounds() {
            let mut child = start_workload(&dir);
            if round == 0 {
                eventually("the reader completes a scan", || {
                    has_scanned.load(Ordering::Relaxed) || reader.is_finished()
                });
            }
            std::thread::sleep(Duration::from_millis(60 + 5 * (round % 10)));
            child.kill().unwrap();
            child.wait().unwrap();
            if reader.is_finished() {
                break;
            }
        }
        stop.store(true, Ordering::Relaxed);
        reader.join().unwrap();
    });
}

#[test]
fn killed_commands_are_atomic() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 30);
    let mut previous = 0;
    for round in 0..rounds() as u32 {
        run_with(&format!("ingest --dir {dir} --collection b"), &numbered(0..20)).success();
        run_with(&format!("ingest --dir {dir} --collection junk"), &numbered(0..20)).success();
        let committed = run(&format!("stat --dir {dir} --json")).json()["committed"].as_u64().unwrap();
        let requested = previous + fastrand::u64(..committed - previous + 1);
        let command = match round % 4 {
            0 | 2 => format!("cursors --dir {dir} --collection b --advance c --to {requested}"),
            1 => format!("purge --dir {dir} --collection b --consumed"),
            _ => format!("delete --dir {dir} --collection junk --yes"),
        };
        let mut child = start(&command);
        std::thread::sleep(Duration::from_micros(fastrand::u64(..20_000)));
        let _ = child.kill();
        let succeeded = child.wait().unwrap().success();
        run(&format!("recover --dir {dir}")).success();
        let position = cursor_or_none(&dir, "c").map_or(0, |cursor| cursor.0);
        let is_advance = command.starts_with("cursors");
        assert!(
            position == previous || is_advance && position == requested,
            "{command}: {position} after {previous}"
        );
        assert!(!(is_advance && succeeded) || position == requested, "{command}: {position}");
        previous = position;
        let remaining = run(&format!("cat --dir {dir} --collection b")).success();
        let stat = run(&format!("stat --dir {dir} --streams --json")).json();
        let streams = stat["stream_list"].as_array().unwrap();
        let b = streams.iter().find(|stream| stream["collection"] == "b").unwrap();
        assert_eq!(b["records"], 10 + 20 * (round + 1), "{command}");
        assert_eq!(b["live_records"], seq_ids(&remaining).len(), "{command}");
        assert_intact(&dir);
    }
}

#[test]
fn cursor_blocks_purge_after_crash() {
    let tmp = TestDir::new();
    let dir = tmp.path("sync");
    let mut child = start_workload(&dir);
    // The streams progress independently, so wait for both.
    let has_both = |model: &Model| model.last("purged", 2) > 0 && model.last("advanced", 1) > 0;
    eventually("a purge and a cursor", || has_both(&Model::read(&dir)));
    child.kill().unwrap();
    child.wait().unwrap();
    let log = open(&dir).unwrap();
    let id = StreamId::from_u128(1);
    let cursor = log.stream(id).cursor(CURSOR).get().unwrap();
    log.stream(id).append(["after the cursor"]).unwrap();
    let result = log.stream(id).purge(log.committed());
    assert!(
        matches!(result, Err(stratalog::Error::BlockedByCursor { current, .. }) if current == cursor.seq_id),
        "{result:?}"
    );
    assert!(matches!(log.stream(id).purge(SeqId(1)), Ok(point) if point.seq_id <= cursor.seq_id));
}
