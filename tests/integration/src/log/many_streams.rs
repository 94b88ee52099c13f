//! The costs of maintenance follow what has changed, however many streams a log has.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use stratalog::storage::{MemoryStorage, SimulatedStorage, Storage};
use stratalog::{CompactOptions, Durability, Log, LogOffset, Maintenance, Options, ReadMode, Retention};
use testkit::clock::ClockedStorage;
use testkit::wrapped::{Gate, Hooks, WrappedStorage};
use testkit::*;

/// Counts the calls and bytes that reach the storage.
#[derive(Default)]
struct Traffic {
    reads: AtomicU64,
    written_bytes: AtomicU64,
}

impl Traffic {
    fn take_reads(&self) -> u64 {
        self.reads.swap(0, Ordering::SeqCst)
    }

    fn take_written_bytes(&self) -> u64 {
        self.written_bytes.swap(0, Ordering::SeqCst)
    }
}

impl Hooks for Traffic {
    fn read(&self, _bytes: usize) -> io::Result<()> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
    fn wrote(&self, _file: &str, range: Range<u64>) {
        self.written_bytes.fetch_add(range.end - range.start, Ordering::SeqCst);
    }
    fn reports_space(&self) -> bool {
        true
    }
}

fn counted<S: Storage>(storage: S) -> WrappedStorage<Traffic, S> {
    WrappedStorage::new(Arc::new(storage), Traffic::default())
}

fn options() -> Options {
    Options::new().maintenance(Maintenance::Caller).durability(Durability::Buffered(None))
}

/// Returns options under which every read is a call to the storage.
fn positioned_options() -> Options {
    options().segment_bytes(1 << 20).read_mode(ReadMode::Positioned)
}

const STREAMS: u64 = 1_000;

/// Appends batches of `records` records and 1 KB to the streams in turn.
fn append_round_robin(log: &Log, batches: u64, records: u64) {
    let records = batch(0, records, 1_000 / records as usize);
    (0..batches).for_each(|n| _ = log.stream(stream((n % STREAMS).into())).append(&records).unwrap());
}

#[test]
fn one_purge_does_not_read_a_header_for_each_stream() {
    for records in [1, 20] {
        let storage = counted(MemoryStorage::new());
        let log = open(&positioned_options(), &storage);
        append_round_robin(&log, 4 * STREAMS, records);
        log.close().unwrap();
        storage.take_reads();
        let log = open(&positioned_options(), &storage);
        log.stream(stream(7)).purge(seq_at(&log, stream(7), 1)).unwrap();
        log.close().unwrap();
        let reads = storage.take_reads();
        assert!(reads < 150, "{reads} reads with batches of {records}");
    }
}

#[test]
fn short_session_does_not_measure_a_log_that_is_within_its_limit() {
    for limit in [Retention::new().max_log_bytes(1 << 30), Retention::new().max_stream_bytes(1 << 30)] {
        let storage = counted(MemoryStorage::new());
        for batches in [4 * STREAMS, 1] {
            storage.take_reads();
            let log = open(&positioned_options().retention_up_to_cursors(limit), &storage);
            append_round_robin(&log, batches, 1);
            log.close().unwrap();
        }
        let reads = storage.take_reads();
        assert!(reads < 50, "{reads} reads under {limit:?}");
    }
}

#[test]
fn purge_of_one_stream_does_not_make_a_round_measure_the_others() {
    let storage = counted(MemoryStorage::new());
    let limit = Retention::new().max_log_bytes(3_500_000);
    let log = open(&positioned_options().retention_up_to_cursors(limit), &storage);
    append_round_robin(&log, 4 * STREAMS, 1);
    (0..3).for_each(|_| log.run_maintenance().unwrap());
    // The first of these has records in every segment, and the second is new.
    for tenant in [7, 5_000, 7, 5_000].map(|n| log.stream(stream(n))) {
        tenant.purge(tenant.append(["consumed"]).unwrap().first_seq_id).unwrap();
        storage.take_reads();
        log.run_maintenance().unwrap();
        let reads = storage.take_reads();
        assert!(reads < 100, "{reads} reads");
    }
}

#[test]
fn round_reads_only_what_has_changed() {
    let limits = [
        Retention::new().max_log_bytes(2_500_000),
        Retention::new().max_stream_bytes(2_500),
        Retention::new().max_age(Duration::from_micros(2_500)),
    ];
    for limit in limits {
        let clock = ClockedStorage::at(0);
        let storage = counted(clock.clone());
        let log = open(&positioned_options().retention_up_to_cursors(limit), &storage);
        let mut next = 0;
        let mut append = |batches| {
            for n in next..next + batches {
                log.stream(stream((n % STREAMS).into())).append(batch(n, 1, 1_000)).unwrap();
                clock.advance(1);
            }
            next += batches;
            log.run_maintenance().unwrap();
        };
        [4 * STREAMS, 0, 0].into_iter().for_each(&mut append);
        let purged = log.stats().retention.purged_records;
        storage.take_reads();
        [10; 5].into_iter().for_each(&mut append);
        let reads = storage.take_reads();
        assert_eq!(log.stats().retention.purged_records - purged, 50, "{limit:?}");
        assert!(reads < 500, "{reads} reads for 50 appends under {limit:?}");
    }
}

/// The limit applies to each round's result, whatever the earlier ones have measured.
#[test]
fn incremental_rounds_keep_as_much_as_a_fresh_one() {
    for seed in 0..sized(4, 20) {
        let mut random = fastrand::Rng::with_seed(seed);
        let limit = Retention::new().max_log_bytes(random.u64(20_000..300_000));
        let incremental = open(&manual_options().retention_up_to_cursors(limit), &MemoryStorage::new());
        let fresh = open(&manual_options(), &MemoryStorage::new());
        let mut streams = 20;
        for step in 0..400 {
            let id = stream(random.u128(..streams));
            let records = batch(step, random.u64(1..4), random.usize(8..3_000));
            let action = random.u8(..20);
            let choice = random.usize(..1_000);
            for log in [&incremental, &fresh] {
                log.stream(id).append(&records).unwrap();
                let seq_ids: Vec<_> = log.stream(id).read(..).unwrap().map(|r| r.unwrap().seq_id).collect();
                match action {
                    0 => log.stream(id).delete().unwrap(),
                    1 => _ = log.stream(id).purge(log.committed()).unwrap(),
                    2..6 => _ = log.stream(id).purge(seq_ids[choice % seq_ids.len()]).unwrap(),
                    6 => _ = log.stream(id).fork(stream(streams), LogOffset(1)).unwrap(),
                    _ => {}
                }
            }
            streams += u128::from(action == 6);
            if random.u8(..4) == 0 {
                // Maintenance writes a witness, which the index cannot tell from a batch that it follows directly.
                for log in [&incremental, &fresh] {
                    log.stream(id).set_attribute("step", step.to_string()).unwrap();
                }
                incremental.run_maintenance().unwrap();
                fresh.apply_retention(&limit).unwrap();
                fresh.run_maintenance().unwrap();
                let remaining = |log| (0..streams).map(|n| log_offsets(log, stream(n))).collect::<Vec<_>>();
                assert_eq!(remaining(&incremental), remaining(&fresh), "seed {seed}, step {step}");
            }
        }
    }
}

#[test]
fn size_limits_leave_the_records_of_a_slow_cursor() {
    // The cursor retains 56 of the 57 records in stream 3. Of those, 42 precede the log's newest 98.
    let log_limit = (Retention::new().max_log_bytes(200_000), 42 + 98);
    let stream_limit = (Retention::new().max_stream_bytes(40_000), 56 + 6 * 19);
    for (limit, expected) in [log_limit, stream_limit] {
        let log = open(&manual_options().retention_up_to_cursors(limit), &MemoryStorage::new());
        (0..400).for_each(|n| _ = log.stream(stream(n % 7)).append([[7; 2_000]]).unwrap());
        log.stream(stream(3)).cursor("slow").advance(seq_at(&log, stream(3), 1)).unwrap();
        log.run_maintenance().unwrap();
        let remaining = read_all(&log).len();
        assert!((expected - 8..=expected).contains(&remaining), "{remaining} records remain under {limit:?}");
    }
}

/// Runs a queue that takes batches of 20 KB, and returns the bytes that it writes for each byte of its records.
fn queue_amplification<S: Storage + 'static>(
    log: &Log,
    storage: &WrappedStorage<Traffic, S>,
    batches: u64,
) -> f64 {
    let queue = log.stream("queue");
    let records = batch(0, 10, 2_000);
    storage.take_written_bytes();
    for _ in 0..batches {
        queue.purge(queue.append(&records).unwrap().last_seq_id().unwrap()).unwrap();
        log.run_maintenance().unwrap();
    }
    storage.take_written_bytes() as f64 / (batches * 20_000) as f64
}

#[test]
fn small_queue_starts_no_more_segments_if_its_volume_has_little_space() {
    let checkpoints = [8 << 30, 300 << 20].map(|free_bytes: u64| {
        let disk = SimulatedStorage::new(1);
        disk.set_capacity(Some(8 << 30));
        let storage = counted(disk.clone());
        let log = open(&options(), &storage);
        disk.set_capacity(Some(free_bytes));
        queue_amplification(&log, &storage, 200);
        log.stats().checkpoint_generation
    });
    assert!(checkpoints[1] <= checkpoints[0] + 2, "{checkpoints:?}");
}

#[test]
fn idle_streams_do_not_multiply_the_writes_of_a_queue() {
    for free_bytes in [8 << 30, 380 << 20] {
        let disk = SimulatedStorage::new(1);
        disk.set_capacity(Some(8 << 30));
        let storage = counted(disk.clone());
        let log = open(&options(), &storage);
        (0..sized(10_000, 25_000)).for_each(|n| _ = log.stream(stream(n)).append(["idle"]).unwrap());
        log.checkpoint().unwrap();
        disk.set_capacity(Some(free_bytes));
        let amplification = queue_amplification(&log, &storage, 400);
        assert!(amplification < 1.6, "{amplification} with {free_bytes} free bytes");
    }
}

#[test]
fn sessions_that_append_and_are_killed_leave_few_files() {
    let mut storage = MemoryStorage::new();
    let starts = sized(60, 200);
    for n in 0..starts {
        let log = open(&Options::new(), &storage);
        log.stream(stream(1)).append(batch(n, 1, 100)).unwrap();
        storage = in_memory(&read_files(&storage));
        assert!(segment_names(&storage).len() < 30, "start {n}: {:?}", segment_names(&storage));
    }
    assert_eq!(read_all(&open(&manual_options(), &storage)).len() as u64, starts);
}

/// Blocks or fails the calls that open the log's first segment.
#[derive(Default)]
struct FirstSegment {
    gate: Gate,
    opens: AtomicU64,
    is_unreadable: AtomicBool,
}

const FIRST_SEGMENT: &str = "00000000000000000001.segment";

impl Hooks for FirstSegment {
    fn before(&self, operation: &str, file: &str) -> io::Result<()> {
        if (operation, file) == ("open", FIRST_SEGMENT) {
            self.opens.fetch_add(1, Ordering::SeqCst);
            self.gate.pass();
        }
        Ok(())
    }
    fn bad_block(&self, file: &str) -> Option<u64> {
        (file == FIRST_SEGMENT && self.is_unreadable.load(Ordering::SeqCst)).then_some(0)
    }
}

/// Returns a closed log of several segments.
fn closed_log() -> WrappedStorage<FirstSegment, MemoryStorage> {
    let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), FirstSegment::default());
    let log = open(&manual_options(), &storage);
    fill(&log, stream(1), 60);
    log.close().unwrap();
    storage
}

fn limited_options() -> Options {
    let retention = Retention::new().max_stream_bytes(20_000);
    small_options().read_mode(ReadMode::Positioned).retention_up_to_cursors(retention)
}

#[test]
fn long_round_does_not_delay_syncs_or_preallocation() {
    let storage = closed_log();
    storage.gate.close();
    let log =
        open(&limited_options().durability(Durability::Buffered(Some(Duration::from_millis(5)))), &storage);
    storage.gate.wait_until_blocked();
    for _ in 0..3 {
        let last = fill(&log, stream(2), 20);
        wait_until("the interval's sync has happened", || log.durable() >= last);
        wait_until("the next segment is ready", || {
            storage.list().unwrap().iter().any(|file| file.name == "spare")
        });
    }
    storage.gate.open();
}

#[test]
fn unreadable_segment_is_reported_and_does_not_stop_the_rounds() {
    let storage = closed_log();
    storage.is_unreadable.store(true, Ordering::SeqCst);
    let log = open(&limited_options(), &storage);
    wait_until("the error is reported", || log.stats().background_error.is_some());
    for round in 1..=3 {
        fill(&log, stream(2), 40);
        wait_until("the limit applies", || {
            log.stream(stream(2)).purge_point().is_some_and(|purged| purged.log_offset.0 >= round * 40 - 5)
        });
    }
    storage.is_unreadable.store(false, Ordering::SeqCst);
    wait_until("the error is cleared", || log.stats().background_error.is_none());
}

#[test]
fn full_volume_advises_compaction_only_if_that_frees_space() {
    let disk = SimulatedStorage::new(1);
    disk.set_capacity(Some(8 << 20));
    let log = open(&Options::new().maintenance(Maintenance::Caller), &disk);
    let fill_volume = |log: &Log| {
        // A twentieth of each segment is too little garbage for an automatic compaction.
        let mut appends = (0..).map(|n| log.stream(stream(u128::from(n % 20 == 0))).append([[7; 4_000]]));
        appends.find_map(Result::err).unwrap()
    };
    assert!(!fill_volume(&log).to_string().contains("compact"));
    log.stream(stream(1)).delete().unwrap();
    let error = fill_volume(&log);
    assert!(error.is_volume_full() && error.to_string().contains("run `compact`"), "{error}");

    log.close().unwrap();
    let log = open(&Options::new().maintenance(Maintenance::Caller), &disk);
    assert!(fill_volume(&log).to_string().contains("run `compact`"));
    log.compact(&CompactOptions::new()).unwrap();
    log.stream(stream(0)).append([[7; 4_000]]).unwrap();
    assert!(!fill_volume(&log).to_string().contains("compact"));
}
