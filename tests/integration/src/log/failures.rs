//! Tests for I/O errors. A failed call either has no effect or poisons the log, and nothing is acknowledged
//! after a failed sync.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use stratalog::storage::{DiskStorage, MemoryStorage};
use stratalog::{Error, Log, Options, SeqId};
use testkit::faults::FaultyStorage;
use testkit::wrapped::{Gate, HookedStorage, no_hook};
use testkit::{
    assert_clean, assert_well_formed, batch, buffered_options, fail_if_full, open, payload, read_all,
    run_threads, small_options, stream, thinned, with_options,
};

fn open_faulty(options: &Options, storage: &FaultyStorage) -> stratalog::Result<Log> {
    options.open_storage(Arc::new(storage.clone()))
}

#[test]
fn failed_sync_poisons_log_and_fails_all_waiters() {
    let storage = FaultyStorage::default();
    let log = open_faulty(&small_options(), &storage).unwrap();
    log.stream(stream(1)).append(batch(0, 1, 100)).unwrap();
    storage.fail("sync", ErrorKind::Other);
    let threads: Vec<_> = (0..16)
        .map(|n| {
            let log = log.clone();
            thread::spawn(move || log.stream(stream(2)).append(batch(n, 1, 100)))
        })
        .collect();
    for thread in threads {
        assert!(thread.join().unwrap().is_err());
    }
    storage.heal();
    // A later sync could succeed even though the data was lost.
    assert!(matches!(log.stream(stream(1)).append(batch(1, 1, 100)), Err(Error::Poisoned(_))));
    assert!(matches!(log.stream(stream(1)).submit(batch(1, 1, 100)), Err(Error::Poisoned(_))));
    assert_eq!(log.committed(), SeqId(1));
    assert_eq!(read_all(&log).len(), 1, "committed records should stay readable");
    assert!(log.close().is_err());
    let reopened = open(&small_options(), &*storage.inner);
    assert_eq!(reopened.record(SeqId(1)).unwrap().unwrap().payload, payload(0, 100));
    assert_well_formed(&read_all(&reopened));
}

#[test]
fn appends_resume_after_disk_full() {
    for options in [small_options(), buffered_options()] {
        let storage = FaultyStorage::default();
        let log = open_faulty(&options, &storage).unwrap();
        let mut acknowledged = 0;
        storage.fail("create", ErrorKind::StorageFull);
        let mut rejected = 0;
        for n in 0..40 {
            match log.stream(stream(1)).append(batch(acknowledged, 1, 8_000)) {
                Ok(_) => acknowledged += 1,
                Err(Error::Io { source, .. }) => {
                    assert_eq!(source.kind(), ErrorKind::StorageFull);
                    rejected += 1;
                    if n > 30 {
                        storage.heal();
                    }
                }
                Err(other) => panic!("{other}"),
            }
            if n == 20 {
                storage.heal();
            }
            if n == 25 {
                storage.fail("create", ErrorKind::StorageFull);
            }
        }
        assert!(rejected > 0 && acknowledged > 0, "{rejected} {acknowledged}");
        let records = read_all(&log);
        assert_well_formed(&records);
        assert_eq!(records.len() as u64, acknowledged);
        assert!(records.iter().enumerate().all(|(k, record)| record.payload == payload(k as u64, 8_000)));
        log.close().unwrap();
        // Checkpoints must not include the rejected batches.
        assert_clean(storage.inner.as_ref());
        assert_eq!(read_all(&open(&options, &*storage.inner)), records);
    }
}

#[test]
fn failed_write_to_new_segment_does_not_break_sync() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(DiskStorage::create(directory.path()).unwrap());
    // Fail the first write after the segment file is renamed into place.
    let segments = AtomicU64::new(0);
    let before = move |operation: &str, file: &str| match operation {
        "rename" if !file.ends_with(".tmp") => {
            segments.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }
        "write" if segments.compare_exchange(1, 2, Ordering::Relaxed, Ordering::Relaxed).is_ok() => {
            Err(ErrorKind::StorageFull.into())
        }
        _ => Ok(()),
    };
    let storage = HookedStorage::around(disk.clone(), Arc::new(before), no_hook());
    let log = buffered_options().open_storage(Arc::new(storage)).unwrap();
    assert!(matches!(log.stream(stream(1)).append(batch(0, 1, 100)), Err(Error::Io { .. })));
    // The retry replaces the segment file.
    log.stream(stream(1)).append(batch(0, 1, 100)).unwrap();
    log.sync().unwrap();
    log.stream(stream(1)).append(batch(1, 1, 100)).unwrap();
    log.close().unwrap();
    assert_eq!(read_all(&buffered_options().open_storage(disk).unwrap()).len(), 2);
}

#[test]
fn segments_shrink_when_space_is_low() {
    let storage = FaultyStorage::default();
    storage.limit_file_size(100_000);
    let log = open_faulty(&Options::new(), &storage).unwrap();
    let mut acknowledged = 0;
    for _ in 0..60 {
        if log.stream(stream(1)).append(batch(acknowledged, 1, 8_000)).is_ok() {
            acknowledged += 1;
        }
    }
    assert!(acknowledged >= 55, "{acknowledged}");
    assert_eq!(read_all(&log).len() as u64, acknowledged);
}

#[test]
fn failed_appends_do_not_reappear_after_close() {
    let storage = FaultyStorage::default();
    let log = open_faulty(&small_options(), &storage).unwrap();
    log.stream(stream(1)).append(batch(0, 1, 100)).unwrap();
    storage.fail("write", ErrorKind::Other);
    assert!(matches!(log.stream(stream(1)).append(batch(66, 2, 100)), Err(Error::Io { .. })));
    assert!(matches!(log.stream(stream(3)).append(batch(77, 2, 100)), Err(Error::Io { .. })));
    storage.heal();
    log.close().unwrap();
    let log = open(&small_options(), &*storage.inner);
    assert_eq!(log.committed(), SeqId(1));
    // Only the offsets of the failed appends are reassigned.
    let appended = log.stream(stream(1)).append(batch(1, 1, 100)).unwrap();
    assert!(appended.first_seq_id.0 > 6 && appended.first_log_offset.0 == 2, "{appended:?}");
    assert_eq!(log.stream(stream(3)).append(batch(2, 1, 100)).unwrap().first_log_offset.0, 1);
    assert_well_formed(&read_all(&log));
}

/// Appends from two threads, ignoring errors. Returns the highest acknowledged SeqId.
fn run_workload(storage: &FaultyStorage, options: &Options) -> u64 {
    let acknowledged = AtomicU64::new(0);
    let Ok(log) = open_faulty(options, storage) else { return 0 };
    run_threads(2, |producer| {
        for n in 0..12 {
            if let Ok(appended) =
                log.stream(stream(producer.into())).append(batch(producer * 1000 + n * 2, 2, 3_000))
            {
                acknowledged.fetch_max(appended.last_seq_id().unwrap().0, Ordering::SeqCst);
            }
        }
    });
    let _ = log.checkpoint();
    let _ = log.close();
    acknowledged.load(Ordering::SeqCst)
}

/// Asserts that each thread's two-record batches are complete and in order.
fn assert_batches_in_order(log: &Log) {
    let records = read_all(log);
    assert_well_formed(&records);
    for producer in 0..2u64 {
        let stream_records: Vec<_> =
            records.iter().filter(|record| record.stream == stream(u128::from(producer))).collect();
        assert_eq!(stream_records.len() % 2, 0);
        let mut last = None;
        for pair in stream_records.chunks(2) {
            let number: u64 =
                String::from_utf8_lossy(&pair[0].payload).split(' ').nth(1).unwrap().parse().unwrap();
            assert_eq!(pair[0].payload, payload(number, 3_000));
            assert_eq!(pair[1].payload, payload(number + 1, 3_000));
            assert!(last < Some(number), "duplicated or out of order: {last:?} {number}");
            last = Some(number);
        }
    }
}

#[test]
fn transient_error_loses_nothing() {
    fail_each_call(false);
}

#[test]
fn permanent_error_loses_nothing() {
    fail_each_call(true);
}

fn fail_each_call(permanent: bool) {
    for options in [small_options(), buffered_options()] {
        let baseline = FaultyStorage::default();
        run_workload(&baseline, &options);
        let calls = baseline.calls();
        assert!(calls > 60, "{calls}");
        for n in thinned(1..=calls, 5) {
            let storage = FaultyStorage::default();
            storage.fail_nth(n, permanent);
            let acknowledged = run_workload(&storage, &options);
            let crashed = storage.inner.copy().unwrap();
            let log = options
                .open_storage(Arc::new(crashed.clone()))
                .unwrap_or_else(|error| panic!("call {n}: {error}"));
            assert!(log.committed().0 >= acknowledged, "call {n}: {} < {acknowledged}", log.committed());
            assert_batches_in_order(&log);
            let next = log.stream(stream(9)).append(batch(0, 1, 10)).unwrap();
            assert_eq!(next.first_seq_id.0, log.committed().0);
            drop(log);
            assert_well_formed(&read_all(&open(&options, &crashed)));
        }
    }
}

#[test]
fn failed_recovery_can_be_retried() {
    for options in [small_options(), buffered_options()] {
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        for n in 0..80 {
            log.stream(stream(u128::from(n % 3))).append(batch(n, 1, 2_500)).unwrap();
        }
        let expected = read_all(&log);
        let crashed = storage.copy().unwrap();
        for n in 1.. {
            let faulty = FaultyStorage::wrap(crashed.copy().unwrap());
            faulty.fail_nth(n, true);
            let result = open_faulty(&options, &faulty);
            let succeeded = result.is_ok();
            // Crash here, whether or not recovery succeeded.
            let image = faulty.inner.copy().unwrap();
            drop(result);
            assert_eq!(read_all(&open(&options, &image)), expected, "failed at call {n}");
            if succeeded && faulty.calls() < n {
                break;
            }
            assert!(n < 500);
        }
    }
}

#[test]
fn pending_append_reports_result_to_wait_and_await() {
    let storage = FaultyStorage::default();
    let log = open_faulty(&small_options(), &storage).unwrap();
    let pending: Vec<_> = (0..50).map(|n| log.stream(stream(1)).submit(batch(n, 1, 100)).unwrap()).collect();
    for (n, pending) in pending.into_iter().enumerate() {
        let appended = if n % 2 == 0 { pollster::block_on(pending) } else { pending.wait() };
        assert_eq!(appended.unwrap().first_seq_id, SeqId(n as u64 + 1));
    }
    storage.fail("sync", ErrorKind::Other);
    let pending: Vec<_> =
        (0..50).filter_map(|n| log.stream(stream(1)).submit(batch(n, 1, 100)).ok()).collect();
    assert!(!pending.is_empty());
    for pending in pending {
        assert!(pollster::block_on(pending).is_err());
    }
}

#[test]
fn full_queue_applies_backpressure() {
    let gate = Gate::default();
    let log =
        small_options().queue_bytes(8_192).open_storage(gate.before("sync", &MemoryStorage::new())).unwrap();
    gate.close();
    let mut rejections = 0;
    let mut pending = Vec::new();
    for n in 0..100 {
        match log.stream(stream(1)).submit(with_options(batch(n, 1, 1_000), &fail_if_full())) {
            Ok(append) => pending.push(append),
            Err(Error::QueueFull { queued_bytes, limit }) => {
                assert!(queued_bytes <= limit && limit == 8_192);
                rejections += 1;
            }
            Err(other) => panic!("{other}"),
        }
    }
    gate.open();
    assert!(rejections > 50, "{rejections}");
    for append in pending {
        append.wait().unwrap();
    }
    for n in 0..200 {
        drop(log.stream(stream(1)).submit(batch(n, 1, 1_000)).unwrap());
        assert!(log.stats().queued_bytes <= 8_192);
    }
}
