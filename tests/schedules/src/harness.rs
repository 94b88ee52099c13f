//! The scenario runner and shared helpers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use shuttle::scheduler::{PctScheduler, RandomScheduler, ReplayScheduler, Scheduler};
use shuttle::sync::{Condvar, Mutex};
use shuttle::thread::{self, JoinHandle};
use shuttle::{Config, Runner};
use stratalog::{Batch, ConsumeError, Log, Options, Record, SeqId, StreamId};

use crate::disk::Disk;

const ITERATIONS: usize = 3_000;

/// The bug depth for the PCT scheduler. Most concurrency bugs need at most three ordering constraints.
const PCT_DEPTH: usize = 3;

/// Runs `scenario` under random schedules, then under PCT schedules, which can delay a thread for longer.
pub(crate) fn explore(scenario: impl Fn() + Copy + Send + Sync + 'static) {
    if let Ok(schedule) = std::env::var("REPLAY") {
        run(ReplayScheduler::new_from_encoded(&schedule), scenario);
        return;
    }
    let iterations = std::env::var("ITERATIONS").map_or(ITERATIONS, |n| n.parse().unwrap());
    let started = Instant::now();
    run(RandomScheduler::new(iterations), scenario);
    run(PctScheduler::new(PCT_DEPTH, iterations), scenario);
    println!("{} schedules in {:.1} s", 2 * iterations, started.elapsed().as_secs_f64());
}

fn run(scheduler: impl Scheduler + 'static, scenario: impl Fn() + Send + Sync + 'static) {
    let mut config = Config::new();
    config.stack_size = 256 << 10;
    config.silence_warnings = true;
    Runner::new(scheduler, config).run(scenario);
}

/// Returns options with small segments and no idle witness, whose timer could mask a lost wakeup.
pub(crate) fn options() -> Options {
    Options::new()
        .segment_bytes(64 << 10)
        .checkpoint_bytes(1 << 30)
        .witness_delay(Duration::from_secs(1 << 20))
}

pub(crate) fn open(options: &Options, disk: &Disk) -> Log {
    options.open_storage(Arc::new(disk.clone())).unwrap()
}

pub(crate) fn new_log() -> (Disk, Log) {
    let disk = Disk::default();
    let log = open(&options(), &disk);
    (disk, log)
}

pub(crate) fn stream(n: u128) -> StreamId {
    StreamId::from_u128(n)
}

/// Returns a unique payload that can be searched for on the disk.
pub(crate) fn payload(producer: u64, n: u64) -> Vec<u8> {
    format!("<record {n} of {producer}>").into_bytes()
}

pub(crate) fn batch(producer: u64, n: u64) -> Batch {
    Batch::one(&payload(producer, n))
}

pub(crate) fn read_all(log: &Log) -> Vec<Record> {
    log.read(..).unwrap().map(|record| record.unwrap()).collect()
}

/// Asserts that the records are durable and have consecutive SeqIds starting at 1.
pub(crate) fn assert_durable_prefix(disk: &Disk, records: &[Record]) {
    for (i, record) in records.iter().enumerate() {
        assert_eq!(record.seq_id, SeqId(i as u64 + 1));
        assert!(disk.is_durable(&record.payload), "{} is visible but not durable", record.seq_id);
    }
}

/// Spawns a thread that owns a clone of `handle`.
pub(crate) fn spawn_with<H: Clone + Send + 'static, T: Send + 'static>(
    handle: &H,
    task: impl FnOnce(H) -> T + Send + 'static,
) -> JoinHandle<T> {
    let handle = handle.clone();
    thread::spawn(move || task(handle))
}

/// Joins all threads and returns their results.
pub(crate) fn join_all<T>(threads: impl IntoIterator<Item = JoinHandle<T>>) -> Vec<T> {
    // A lazy iterator must spawn every thread before the first join, or they would run one at a time.
    let threads: Vec<_> = threads.into_iter().collect();
    threads.into_iter().map(|thread| thread.join().unwrap()).collect()
}

/// Spawns a thread that appends `count` records to stream 1.
pub(crate) fn spawn_producer(log: &Log, producer: u64, count: u64) -> JoinHandle<()> {
    spawn_with(log, move |log| {
        (0..count).for_each(|n| _ = log.stream(stream(1)).append(&batch(producer, n)).unwrap())
    })
}

/// Like [`spawn_producer`], but checks each acknowledgement and returns the SeqIds.
pub(crate) fn spawn_checked_producer(
    disk: &Disk,
    log: &Log,
    producer: u64,
    count: u64,
) -> JoinHandle<Vec<SeqId>> {
    let disk = disk.clone();
    let log = log.clone();
    thread::spawn(move || {
        let append = |n| {
            let seq_id = log.stream(stream(1)).append(&batch(producer, n)).unwrap().first_seq_id;
            assert_acknowledged(&disk, &log, seq_id, &payload(producer, n));
            seq_id
        };
        (0..count).map(append).collect()
    })
}

/// Asserts that a record is durable, committed and readable.
pub(crate) fn assert_acknowledged(disk: &Disk, log: &Log, seq_id: SeqId, payload: &[u8]) {
    assert!(disk.is_durable(payload), "{seq_id} was acknowledged before the sync that covers it");
    assert!(log.durable() >= seq_id, "{seq_id} was acknowledged but is not durable");
    assert!(log.committed() >= seq_id, "{seq_id} was acknowledged but is not committed");
    assert_eq!(log.record(seq_id).unwrap().unwrap().payload, payload);
}

/// The SeqIds delivered to a subscription.
#[derive(Default)]
pub(crate) struct Deliveries {
    seq_ids: Mutex<Vec<u64>>,
    changed: Condvar,
}

impl Deliveries {
    /// Returns a subscription callback that records every delivery.
    pub(crate) fn callback(self: &Arc<Self>) -> impl FnMut(&[Record]) -> Result<(), ConsumeError> + use<> {
        let sink = Arc::clone(self);
        move |records| {
            sink.record(records);
            Ok(())
        }
    }

    pub(crate) fn record(&self, records: &[Record]) {
        self.record_seq_ids(records.iter().map(|record| record.seq_id));
    }

    pub(crate) fn record_seq_ids(&self, seq_ids: impl Iterator<Item = SeqId>) {
        self.seq_ids.lock().unwrap().extend(seq_ids.map(|seq_id| seq_id.0));
        self.changed.notify_all();
    }

    pub(crate) fn seq_ids(&self) -> Vec<u64> {
        self.seq_ids.lock().unwrap().clone()
    }

    /// Blocks until at least `count` records have been delivered.
    pub(crate) fn wait(&self, count: usize) -> Vec<u64> {
        let mut seq_ids = self.seq_ids.lock().unwrap();
        while seq_ids.len() < count {
            seq_ids = self.changed.wait(seq_ids).unwrap();
        }
        seq_ids.clone()
    }
}
