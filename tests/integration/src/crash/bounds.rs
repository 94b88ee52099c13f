//! The work of opening a crashed log depends on neither its size nor its preallocated space.

use std::sync::Arc;
use std::time::Duration;

use stratalog::storage::{DiskStorage, SimulatedStorage, Storage};
use stratalog::{Durability, Maintenance, Options};
use testkit::faults::Faults;
use testkit::wrapped::WrappedStorage;
use testkit::{batch, open, stream, wait_until};

const CHECKPOINT_BYTES: usize = 64 << 10;
const RECORD_BYTES: usize = 2 << 10;

fn buffered_options() -> Options {
    let options =
        Options::new().durability(Durability::Buffered(None)).checkpoint_bytes(CHECKPOINT_BYTES as u64);
    options.witness_delay(Duration::from_secs(3_600))
}

/// Without maintenance, as when it cannot keep up, only the appends themselves can enforce the limit.
#[test]
fn recovery_rewrites_at_most_two_checkpoint_intervals() {
    for (segment_bytes, is_submitted) in [(64 << 10, false), (64 << 20, false), (64 << 20, true)] {
        let options = buffered_options().segment_bytes(segment_bytes).maintenance(Maintenance::Caller);
        let storage = SimulatedStorage::new(1);
        let log = open(&options, &storage);
        let mut most = 0;
        for n in 1..=500 {
            let stream = log.stream(stream(0));
            let batch = batch(n, 1, RECORD_BYTES);
            if is_submitted { stream.submit(batch).unwrap().wait() } else { stream.append(batch) }.unwrap();
            if n % 23 == 0 {
                let recovered = open(&options, &storage.after_kill());
                assert_eq!(recovered.committed().0, n);
                most = most.max(recovered.recovery().rewritten_records as usize * RECORD_BYTES);
            }
        }
        assert!(most > CHECKPOINT_BYTES, "appends waited for a sync after only {most} bytes");
        assert!(most <= 2 * CHECKPOINT_BYTES + RECORD_BYTES, "recovery rewrote {most} bytes");
    }
}

/// Large checkpoints are rare, so they cannot be relied on to sync the log before appends have to wait.
#[test]
fn background_sync_starts_before_the_limit() {
    let log = open(&buffered_options(), &SimulatedStorage::new(1));
    for n in 0..2_000 {
        log.stream(stream(n)).append(batch(0, 1, 100)).unwrap();
    }
    log.checkpoint().unwrap();
    let durable = log.durable();
    for n in 0..CHECKPOINT_BYTES * 3 / 2 / RECORD_BYTES {
        log.stream(stream(0)).append(batch(n as u64, 1, RECORD_BYTES)).unwrap();
    }
    wait_until("the log is synced", || log.durable() > durable);
}

#[test]
fn recovery_does_not_read_preallocated_space() {
    let options = Options::new().maintenance(Maintenance::Caller);
    let storage = SimulatedStorage::new(1);
    let log = open(&options, &storage);
    // Each segment is four times as large as the last, and each of these batches needs a new one.
    for bytes in [100, 900 << 10, 3_500 << 10, 2 << 20] {
        log.stream(stream(0)).append(batch(0, 1, bytes)).unwrap();
    }
    log.checkpoint().unwrap();
    log.stream(stream(0)).append(batch(0, 1, 100)).unwrap();
    let segments = log.admin().directory_stats().unwrap().segments;
    assert_eq!(segments.last().unwrap().file_bytes, 16 << 20);

    let counted = WrappedStorage::new(Arc::new(storage.after_kill()), Faults::default());
    let recovered = options.open_storage(Arc::new(counted.clone())).unwrap();
    assert_eq!((recovered.committed().0, recovered.recovery().scanned_records), (5, 1));
    let bytes = counted.bytes_read();
    assert!(bytes < 2 << 20, "recovery read {bytes} bytes");
}

/// Recovery would overlook a witness in data that the file system reports as a hole.
#[test]
fn zeros_from_is_past_all_written_data() {
    let directory = tempfile::tempdir().unwrap();
    let file = DiskStorage::create(directory.path()).unwrap().create("file", 8 << 20).unwrap();
    for position in [100, 1 << 20, 3 << 20, (8 << 20) - 1] {
        file.store_at(&[1], position).unwrap();
        assert!(file.zeros_from().is_none_or(|zeros| zeros > position), "unsynced byte at {position}");
        file.sync().unwrap();
        assert!(file.zeros_from().is_none_or(|zeros| zeros > position), "synced byte at {position}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn unused_files_of_a_crashed_session_are_released_while_the_log_stays_open() {
    let [running, crashed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let log = Options::new().maintenance(Maintenance::Caller).open(running.path()).unwrap();
    log.stream(stream(0)).append(batch(0, 1, 100)).unwrap();
    for (name, bytes) in testkit::files(running.path()) {
        std::fs::write(crashed.path().join(name), bytes).unwrap();
    }
    let recycled = crashed.path().join("00000000000000000001.free");
    std::fs::write(&recycled, [1; 4096]).unwrap();

    let recovered = Options::new().open(crashed.path()).unwrap();
    assert!(!recycled.exists());
    let is_released = || !testkit::open_files(crashed.path()).iter().any(|file| file.contains(".free"));
    wait_until("the removed file is closed", is_released);
    assert_eq!(testkit::read_all(&recovered).len(), 1);
}
