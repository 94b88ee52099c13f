//! A log gives back the space that it does not need, and accounts for the space that it occupies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{io, thread};

use stratalog::stats::DiskUsage;
use stratalog::storage::{DiskStorage, MemoryStorage, SimulatedStorage, Storage, Survives};
use stratalog::{CompactOptions, Durability, Error, Log, Maintenance, Options};
use testkit::clock::ClockedStorage;
use testkit::wrapped::{Gate, Hooks, WrappedStorage};
use testkit::{
    assert_clean, batch, file_size, open, payload, read_stream, run_threads, segment_names, stream,
    wait_until,
};

const MIB: u64 = 1 << 20;
const RECORD_BYTES: usize = 100_000;

fn usage(log: &Log) -> DiskUsage {
    let usage = log.admin().disk_usage().unwrap();
    let DiskUsage { segment_bytes, preallocated_bytes, reserve_bytes, pinned_bytes, other_bytes, .. } = usage;
    assert_eq!(
        usage.log_bytes,
        segment_bytes + preallocated_bytes + reserve_bytes + pinned_bytes + other_bytes
    );
    usage
}

fn volume() -> SimulatedStorage {
    let disk = SimulatedStorage::new(1);
    disk.set_capacity(Some(512 * MIB));
    disk
}

/// Lets ten seconds pass.
fn pause(disk: &SimulatedStorage) {
    disk.set_clock(disk.unix_micros() + 10_000_000);
}

fn append(log: &Log, records: std::ops::Range<u64>, streams: u64) {
    for n in records {
        log.stream(stream((n % streams).into())).append(batch(n, 1, RECORD_BYTES)).unwrap();
    }
}

fn become_idle(log: &Log, disk: &SimulatedStorage) {
    for _ in 0..4 {
        log.run_maintenance().unwrap();
        pause(disk);
    }
}

#[test]
fn preallocation_follows_the_write_rate_and_loses_no_record() {
    for durability in [Durability::Sync, Durability::Buffered(None)] {
        let disk = volume();
        let options = Options::new().durability(durability).maintenance(Maintenance::Caller);
        let log = open(&options, &disk);
        for round in 0..3 {
            append(&log, round * 20..round * 20 + 20, 1);
            log.run_maintenance().unwrap();
            // That is a megabyte a second.
            disk.set_clock(disk.unix_micros() + 2_000_000);
        }
        assert!(usage(&log).preallocated_bytes > 30 * MIB, "{:?}", usage(&log));
        become_idle(&log, &disk);
        // The spare is as large as the largest segment, and the active one keeps an eighth of the log's size.
        assert!(usage(&log).preallocated_bytes < 6 * MIB, "{:?}", usage(&log));

        // These records fill the truncated segment and start the next one.
        append(&log, 60..80, 1);
        log.sync().unwrap();
        for survives in [Survives::Nothing, Survives::Chance(128)] {
            let disk = disk.after_power_cut(survives, 1);
            let records = read_stream(&open(&options, &disk), stream(0));
            assert!(
                records
                    .into_iter()
                    .map(|record| record.payload)
                    .eq((0..80).map(|n| payload(n, RECORD_BYTES)))
            );
            assert_clean(&disk);
        }
        log.stream(stream(0)).delete().unwrap();
        log.compact(&CompactOptions::new()).unwrap();
        become_idle(&log, &disk);
        assert!(usage(&log).log_bytes < 2 * MIB, "{:?}", usage(&log));
    }
}

#[test]
fn in_memory_log_is_readable_after_releasing_space() {
    let storage = ClockedStorage::at(0);
    let log =
        Options::new().maintenance(Maintenance::Caller).open_storage(Arc::new(storage.clone())).unwrap();
    append(&log, 0..20, 1);
    // Reading maps the active segment.
    assert_eq!(read_stream(&log, stream(0)).len(), 20);
    let active = || file_size(&storage, segment_names(&storage).last().unwrap());
    let capacity = active();
    for _ in 0..4 {
        log.run_maintenance().unwrap();
        storage.advance(10_000_000);
    }
    assert!(active() < capacity);

    append(&log, 20..40, 1);
    let payloads = read_stream(&log, stream(0)).into_iter().map(|record| record.payload);
    assert!(payloads.eq((0..40).map(|n| payload(n, RECORD_BYTES))));
}

#[test]
fn setting_the_clock_does_not_make_a_busy_log_look_idle() {
    let disk = volume();
    let log = open(&Options::new().maintenance(Maintenance::Caller), &disk);
    append(&log, 0..14, 1);
    for _ in 0..4 {
        log.run_maintenance().unwrap();
        disk.set_clock(disk.unix_micros() - 10_000_000);
    }
    assert!(usage(&log).preallocated_bytes > 16 * MIB, "{:?}", usage(&log));
}

#[test]
fn crash_while_releasing_space_loses_nothing() {
    let options = Options::new().durability(Durability::BUFFERED).maintenance(Maintenance::Caller);
    for call in (1..).step_by(3) {
        let disk = volume();
        let log = open(&options, &disk);
        append(&log, 0..3, 1);
        log.run_maintenance().unwrap();
        disk.crash_at_call(disk.calls() + call);
        let compacted = log.compact(&CompactOptions::new());
        let synced = log.stream(stream(0)).append(batch(3, 1, RECORD_BYTES)).and_then(|_| log.sync());
        let usage = log.admin().disk_usage();
        let Some(crashed) = disk.crashed() else {
            assert!(compacted.is_ok() && synced.is_ok() && usage.unwrap().preallocated_bytes < MIB / 2);
            return;
        };
        let disk = crashed.after_power_cut(Survives::Chance(128), call);
        assert!(read_stream(&open(&options, &disk), stream(0)).len() >= 3, "call {call}");
        assert_clean(&disk);
    }
}

#[test]
fn appends_and_followers_continue_while_space_is_released() {
    for durability in [Durability::Sync, Durability::Buffered(None)] {
        let directory = tempfile::tempdir().unwrap();
        let log = Options::new().durability(durability).open(directory.path()).unwrap();
        let follower = Log::open_read_only(directory.path()).unwrap();
        run_threads(3, |id| {
            let stream = stream(id.into());
            for n in 0..150 {
                log.stream(stream).append(batch(n, 1, 6_000)).unwrap();
                if n % 5 == 0 {
                    log.compact(&CompactOptions::new()).unwrap();
                    follower.refresh().unwrap();
                }
            }
        });
        log.close().unwrap();
        follower.refresh().unwrap();
        for id in 0..3 {
            let payloads = read_stream(&follower, stream(id)).into_iter().map(|record| record.payload);
            assert!(payloads.eq((0..150).map(|n| payload(n, 6_000))));
        }
        assert_clean(&DiskStorage::existing(directory.path()).unwrap());
    }
}

#[test]
fn compaction_releases_space_while_a_witness_is_being_written() {
    const QUARANTINED: &str = "00000000000000000001-9000.aside";

    #[derive(Default)]
    struct SlowWrites {
        /// Holds up a compaction at its last step before it releases space.
        last_step: Gate,
        started: AtomicUsize,
    }

    impl Hooks for SlowWrites {
        fn before(&self, operation: &str, file: &str) -> io::Result<()> {
            if operation == "remove" && file == QUARANTINED {
                self.last_step.pass();
            } else if operation == "write" && file.starts_with("spare") {
                // The active segment was opened under that name.
                self.started.fetch_add(1, Ordering::SeqCst);
                thread::sleep(Duration::from_millis(30));
            }
            Ok(())
        }
    }

    let disk = WrappedStorage::new(Arc::new(MemoryStorage::new()), SlowWrites::default());
    let log = open(&Options::new(), &disk);
    append(&log, 0..14, 1);
    disk.create(QUARANTINED, 64).unwrap();
    disk.last_step.close();
    // A scoped thread would keep a failed test waiting at the gate.
    let compaction = thread::spawn({
        let log = log.clone();
        move || log.compact(&CompactOptions::new().remove_quarantined(true)).unwrap()
    });
    disk.last_step.wait_until_blocked();
    disk.started.store(0, Ordering::SeqCst);
    log.stream(stream(0)).append(["record"]).unwrap();
    wait_until("a witness follows the record", || disk.started.load(Ordering::SeqCst) >= 2);
    disk.last_step.open();
    compaction.join().unwrap();
    let usage = usage(&log);
    assert!(usage.preallocated_bytes < MIB, "{usage:?}");
}

#[test]
fn idle_log_releases_space_without_being_called() {
    let disk = volume();
    let log = open(&Options::new(), &disk);
    append(&log, 0..14, 1);
    wait_until("the spare is allocated", || usage(&log).preallocated_bytes > 16 * MIB);
    wait_until("the space is released", || {
        pause(&disk);
        usage(&log).preallocated_bytes < MIB
    });
}

#[test]
fn idle_log_can_be_compacted_after_another_program_fills_the_volume() {
    for records in [2, 12, 50, 200] {
        let disk = volume();
        let log = open(&Options::new().maintenance(Maintenance::Caller), &disk);
        append(&log, 0..records, 2);
        become_idle(&log, &disk);
        let before = usage(&log);
        disk.set_capacity(Some(before.log_bytes));
        log.stream(stream(0)).delete().unwrap();
        assert!(usage(&log).segment_bytes < before.segment_bytes * 6 / 10, "{records}: {:?}", usage(&log));
        assert_eq!(read_stream(&log, stream(1)).len() as u64, records / 2);
    }
}

#[cfg(all(target_os = "linux", not(portable)))] // `pinned_bytes` needs /proc.
#[test]
fn removed_files_count_until_their_readers_are_dropped() {
    for mode in [stratalog::ReadMode::Mapped, stratalog::ReadMode::Positioned] {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::new().maintenance(Maintenance::Caller).read_mode(mode);
        let log = options.open(directory.path()).unwrap();
        append(&log, 0..10, 1);
        let mut reader = log.read(..).unwrap();
        reader.next().unwrap().unwrap();
        log.stream(stream(0)).delete().unwrap();
        assert_eq!(usage(&log).pinned_bytes, 256 << 10, "{mode:?}");
        drop(reader);
        assert_eq!(usage(&log).pinned_bytes, 0, "{mode:?}");
    }
}

/// The directory is locked through the storage's own descriptor.
#[test]
fn second_writer_on_the_same_storage_does_not_release_the_lock() {
    let directory = tempfile::tempdir().unwrap();
    let storage = Arc::new(DiskStorage::create(directory.path()).unwrap());
    let _log = Options::new().open_storage(storage.clone()).unwrap();
    assert!(matches!(Options::new().open_storage(storage), Err(Error::Locked { .. })));
    assert_eq!(std::fs::remove_file(directory.path().join("LOCK")).is_ok(), cfg!(unix));
    assert!(matches!(Log::open(directory.path()), Err(Error::Locked { .. })));
}
