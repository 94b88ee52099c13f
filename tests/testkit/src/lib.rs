//! Shared test helpers, storage wrappers and the backend conformance suite.
#![allow(missing_docs, clippy::unwrap_used)]

pub mod clock;
pub mod conformance;
pub mod environment;
pub mod faults;
#[cfg(unix)]
pub mod footprint;
pub mod forge;
#[cfg(feature = "json")]
pub mod frozen;
pub mod many_segments;
pub mod mirror;
pub mod network;
pub mod own_process;
pub mod pull;
pub mod records;
pub mod shared_syncs;
pub mod skips;
pub mod store;
pub mod takeover;
#[cfg(unix)]
pub mod unprivileged;
pub mod waiting_tasks;
pub mod wrapped;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

// Cargo.toml says why this crate depends on anyhow, which Cargo would otherwise report as unused.
use anyhow as _;
use stratalog::internal::{self, AppendOptions};
use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{
    Batch, Condition, Durability, IntoBatch, Log, LogOffset, Maintenance, Options, ProducerId, Record, SeqId,
    StreamId, check,
};

/// Defines two tests that call the function `$name`: a quick one with the argument `$sample`, and an
/// ignored one with the argument `$exhaustive`.
#[macro_export]
macro_rules! sampled_tests {
    ($name:ident, sample = $sample:expr, exhaustive = $exhaustive:expr) => {
        mod $name {
            #[test]
            fn sweep_sample() {
                super::$name($sample);
            }

            #[test]
            #[ignore = "slow; run by .ci/run extended"]
            fn sweep_exhaustive() {
                super::$name($exhaustive);
            }
        }
    };
}

/// Returns the size of a test: `short` under plain `cargo test`, and `full` if `FULL_TESTS` is set, as in `.ci/run`.
pub fn sized<T>(short: T, full: T) -> T {
    if std::env::var_os("FULL_TESTS").is_some() { full } else { short }
}

/// Returns one in `stride` of the cases for the [short form](sized) of a test, and otherwise all of them.
pub fn thinned<I: IntoIterator>(cases: I, stride: usize) -> impl Iterator<Item = I::Item> {
    cases.into_iter().step_by(sized(stride, 1))
}

/// The time after which a wait is considered hung. It allows for very slow machines, but must stay below the
/// timeout for mutation tests.
pub const TIMEOUT: Duration = Duration::from_secs(40);

/// Fails the test because a wait has timed out.
///
/// The library catches the panics of callbacks and of its own threads, and a test need not join the threads that it starts.
/// There, only the end of the process is sure to be noticed.
#[track_caller]
pub fn time_out(description: impl Display) -> ! {
    // The test harness names a thread after its test.
    let is_test = |name: &str| !name.starts_with("stratalog") && !name.starts_with("tokio");
    if thread::current().name().is_some_and(is_test) && !stratalog::internal::in_callback() {
        panic!("timed out {description}");
    }
    // Unlike `eprintln`, this is not captured. The runner of the mutants looks for the first words.
    let location = std::panic::Location::caller();
    let _ = writeln!(std::io::stderr(), "\ntest result: FAILED. {location}: timed out {description}");
    std::process::exit(101)
}

/// Polls until `condition` holds. [Fails the test](time_out) after [`TIMEOUT`].
#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        if Instant::now() >= deadline {
            time_out(format_args!("waiting until {description}"));
        }
        thread::sleep(Duration::from_millis(1));
    }
}

/// Runs `task` on another thread and returns its result. [Fails the test](time_out) after [`TIMEOUT`].
#[track_caller]
pub fn with_timeout<T: Send + 'static>(task: impl FnOnce() -> T + Send + 'static) -> T {
    let (tx, rx) = mpsc::channel();
    thread::spawn(move || tx.send(task()));
    match rx.recv_timeout(TIMEOUT) {
        Err(mpsc::RecvTimeoutError::Timeout) => time_out("waiting for a task"),
        result => result.unwrap(),
    }
}

/// Spawns a thread that runs `task` on a clone of `handle`.
pub fn spawn_with<H: Clone + Send + 'static, T: Send + 'static>(
    handle: &H,
    task: impl FnOnce(&H) -> T + Send + 'static,
) -> JoinHandle<T> {
    let handle = handle.clone();
    thread::spawn(move || task(&handle))
}

/// Runs `task` on `count` threads, passing each its index, and waits for them all.
pub fn run_threads(count: u64, task: impl Fn(u64) + Sync) {
    let task = &task;
    thread::scope(|scope| (0..count).for_each(|index| drop(scope.spawn(move || task(index)))));
}

/// Sets a flag when dropped, so that a test's threads stop even after a panic.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the paths under `path` that this process has open. Linux only.
pub fn open_files(path: &Path) -> Vec<String> {
    let descriptors = std::fs::read_dir("/proc/self/fd").unwrap();
    let targets = descriptors.filter_map(|entry| std::fs::read_link(entry.unwrap().path()).ok());
    targets.filter(|target| target.starts_with(path)).map(|target| target.display().to_string()).collect()
}

/// Returns the number of threads in this process. Linux only.
pub fn thread_count() -> usize {
    std::fs::read_dir("/proc/self/task").unwrap().count()
}

/// Returns this process's memory mappings of files under `path`. Linux only.
pub fn mapped_files(path: &Path) -> Vec<String> {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    maps.lines().filter(|line| line.contains(path.to_str().unwrap())).map(str::to_owned).collect()
}

pub fn file_size(storage: &dyn Storage, name: &str) -> u64 {
    storage.open(name, Access::Read).unwrap().size().unwrap()
}

pub fn read_file(storage: &dyn Storage, name: &str) -> Vec<u8> {
    try_read_file(storage, name).unwrap()
}

fn try_read_file(storage: &dyn Storage, name: &str) -> io::Result<Vec<u8>> {
    let file = storage.open(name, Access::Read)?;
    let mut bytes = vec![0; file.size()? as usize];
    assert_eq!(file.read_at(&mut bytes, 0)?, bytes.len());
    Ok(bytes)
}

/// Returns the contents of every file in `storage`, by name.
pub fn read_files(storage: &dyn Storage) -> BTreeMap<String, Vec<u8>> {
    let read = |name: String| Ok((name.clone(), try_read_file(storage, &name)?));
    loop {
        match storage.list().unwrap().into_iter().map(|entry| read(entry.name)).collect::<io::Result<_>>() {
            // An open log renames files in the background.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result.unwrap(),
        }
    }
}

pub fn write_file(storage: &dyn Storage, name: &str, bytes: &[u8]) {
    storage.create(name, bytes.len() as u64).unwrap().write_at(bytes, 0).unwrap();
}

/// The inverse of [`read_files`].
pub fn in_memory(files: &BTreeMap<String, Vec<u8>>) -> MemoryStorage {
    let storage = MemoryStorage::new();
    files.iter().for_each(|(name, bytes)| write_file(&storage, name, bytes));
    storage
}

/// Returns the decoded structure of a file.
pub fn inspect(storage: &dyn Storage, name: &str) -> Vec<internal::InspectItem> {
    let mut items = Vec::new();
    let mut collect = |item| {
        items.push(item);
        Ok(())
    };
    internal::inspect(storage, name, &mut collect).unwrap();
    items
}

/// Returns the frames of a segment.
pub fn segment_frames(storage: &dyn Storage, name: &str) -> Vec<internal::Frame> {
    let as_frame = |item| if let internal::InspectItem::Frame(frame) = item { Some(frame) } else { None };
    inspect(storage, name).into_iter().filter_map(as_frame).collect()
}

/// Returns whether the header of a segment marks its file as recycled.
pub fn is_recycled(storage: &dyn Storage, name: &str) -> bool {
    matches!(inspect(storage, name).first(), Some(internal::InspectItem::Segment(header)) if header.recycled)
}

/// Returns the names of the segment files, oldest first.
pub fn segment_names(storage: &dyn Storage) -> Vec<String> {
    let mut names: Vec<_> = storage.list().unwrap().into_iter().map(|entry| entry.name).collect();
    names.retain(|name| name.ends_with(".segment"));
    names.sort_unstable();
    names
}

/// Returns the contents of every file in `directory`, by name. Subdirectories appear as empty files.
pub fn files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = std::fs::read_dir(directory).unwrap().map(Result::unwrap);
    let read = |path| std::fs::read(path).unwrap_or_default();
    entries.map(|entry| (entry.file_name().into_string().unwrap(), read(entry.path()))).collect()
}

/// Removes a directory tree, retrying while an open log creates files in it.
pub fn remove_directory(path: &Path) {
    wait_until("the directory is removed", || std::fs::remove_dir_all(path).is_ok() || !path.exists());
}

pub fn stream(n: u128) -> StreamId {
    StreamId::from_u128(n)
}

/// Returns a payload of `len` bytes (at least 8) that starts with `record {n}`.
pub fn payload(n: u64, len: usize) -> Vec<u8> {
    let mut bytes = format!("record {n} ").into_bytes();
    bytes.resize(len.max(8), (n % 251) as u8);
    bytes
}

/// Returns a batch of `count` payloads, numbered from `first`.
pub fn batch(first: u64, count: u64, len: usize) -> Batch {
    let mut batch = Batch::new();
    for n in first..first + count {
        batch.push(payload(n, len));
    }
    batch
}

/// Appends `count` 4 kB records, about 15 per small segment, and returns the last SeqId.
pub fn fill(log: &Log, stream: StreamId, count: u64) -> SeqId {
    (0..count).fold(SeqId(0), |_, n| log.stream(stream).append(batch(n, 1, 4_000)).unwrap().first_seq_id)
}

/// Returns options with 64 KiB segments and frequent checkpoints.
pub fn small_options() -> Options {
    Options::new().segment_bytes(64 << 10).checkpoint_bytes(64 << 10)
}

/// Returns [`small_options`] with buffered durability.
pub fn buffered_options() -> Options {
    small_options().durability(Durability::Buffered(None))
}

/// Returns [`small_options`] without idle witnesses.
pub fn quiet_options() -> Options {
    small_options().witness_delay(Duration::from_secs(3600))
}

/// Returns [`small_options`] without background threads.
pub fn manual_options() -> Options {
    small_options().maintenance(Maintenance::Caller)
}

#[track_caller]
pub fn open(options: &Options, storage: &(impl Storage + Clone + 'static)) -> Log {
    options.open_storage(Arc::new(storage.clone())).unwrap()
}

#[track_caller]
pub fn open_follower(options: &Options, storage: &(impl Storage + Clone + 'static)) -> Log {
    options.open_storage_read_only(Arc::new(storage.clone())).unwrap()
}

/// Simulates a killed process by keeping `log` alive forever without closing it.
pub fn abandon(log: Log) {
    static ABANDONED: Mutex<Vec<Log>> = Mutex::new(Vec::new());
    ABANDONED.lock().unwrap().push(log);
}

pub fn read_all(log: &Log) -> Vec<Record> {
    log.read(..).unwrap().map(|record| record.unwrap()).collect()
}

/// Returns the last log offset that a stream has had, even if it is deleted.
pub fn last_offset(log: &Log, stream: StreamId) -> Option<u64> {
    let last = log.stream(stream).stats().map(|stats| stats.last_log_offset);
    last.or_else(|| Some(log.stream(stream).purge_point()?.log_offset)).map(|offset| offset.0)
}

/// Returns the last valid position at or before `seq`.
pub fn position_before(log: &Log, seq: u64) -> SeqId {
    match log.check_position(SeqId(seq)) {
        Err(stratalog::Error::Diverged { previous, .. }) => previous,
        _ => SeqId(seq),
    }
}

/// Returns the SeqId of the record of `stream` at `log_offset`.
#[track_caller]
pub fn seq_at(log: &Log, stream: StreamId, log_offset: u64) -> SeqId {
    log.stream(stream).seq_id_at(LogOffset(log_offset)).unwrap().unwrap()
}

pub fn read_stream(log: &Log, stream: StreamId) -> Vec<Record> {
    log.stream(stream).read(..).unwrap().map(|record| record.unwrap()).collect()
}

/// Returns the log offsets of the live records in `stream`.
pub fn log_offsets(log: &Log, stream: StreamId) -> Vec<u64> {
    let records = read_stream(log, stream);
    assert!(!records.iter().any(|record| record.stream != stream));
    records.iter().map(|record| record.log_offset.0).collect()
}

/// Asserts that `verify` finds no corruption.
#[track_caller]
pub fn assert_clean(storage: &dyn Storage) {
    assert_clean_with(storage, "verification failed");
}

/// Like [`assert_clean`], but adds `context` to the panic message.
#[track_caller]
pub fn assert_clean_with(storage: &dyn Storage, context: &str) {
    let report = check::verify_storage(storage, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{context}: {report:#?}");
}

/// Repairs a log and moves the result into its place. Panics if the repair itself changes the log.
pub fn repair(storage: &dyn Storage) -> stratalog::Result<check::RepairReport> {
    let before = read_files(storage);
    let repaired = MemoryStorage::new();
    let result = check::repair_storage(storage, &repaired, &mut |_| {});
    assert!(read_files(storage) == before, "the repair changed its source");
    if result.is_ok() {
        before.keys().for_each(|name| storage.remove(name).unwrap());
        for (name, bytes) in read_files(&repaired) {
            write_file(storage, &name, &bytes);
        }
    } else {
        assert_eq!(repaired.list().unwrap(), [], "a failed repair left files behind");
    }
    result
}

/// Asserts that SeqIds increase, that per-stream log offsets are contiguous and that timestamps never decrease.
pub fn assert_well_formed(records: &[Record]) {
    let mut offsets = std::collections::HashMap::new();
    let mut time = i64::MIN;
    assert!(records.is_sorted_by(|a, b| a.seq_id < b.seq_id));
    for record in records {
        let expected = offsets.entry(record.stream).or_insert(0u64);
        *expected += 1;
        assert_eq!(record.log_offset, LogOffset(*expected));
        assert!(record.unix_micros >= time);
        time = record.unix_micros;
    }
}

/// Returns the options of a producer's batch.
pub fn idempotent(producer: ProducerId, sequence: u64) -> AppendOptions {
    AppendOptions { producer: Some((producer, sequence)), ..AppendOptions::default() }
}

pub fn conditional(condition: Condition) -> AppendOptions {
    AppendOptions { condition: Some(condition), ..AppendOptions::default() }
}

pub fn at_offset(next: LogOffset) -> AppendOptions {
    conditional(Condition::NextOffset(next))
}

pub fn fail_if_full() -> AppendOptions {
    AppendOptions { fail_if_full: true, ..AppendOptions::default() }
}

/// Returns a batch of `records` that carries `options`.
pub fn with_options(records: impl IntoBatch, options: &AppendOptions) -> Batch {
    let batch = records.into_batch().into_owned();
    let batch =
        options.producer.into_iter().fold(batch, |batch, (id, sequence)| batch.producer(id, sequence));
    let batch = options.condition.clone().into_iter().fold(batch, Batch::condition);
    if options.fail_if_full { batch.fail_if_full() } else { batch }
}
