//! Tests that force specific interleavings to check for deadlocks and false acknowledgements.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{CompactOptions, Durability, Error, Log, Maintenance, Options, SeqId};
use testkit::wrapped::{Gate, Hook, HookedStorage, no_hook};
use testkit::{batch, open, quiet_options, small_options, spawn_with, stream, wait_until, with_timeout};

use super::wakers::on_wake;

fn open_with_hook(options: &Options, before: Hook) -> Log {
    open(options, &HookedStorage::around(Arc::new(MemoryStorage::new()), before, no_hook()))
}

/// Gives another thread time to block. The assertions hold even if it has not.
fn pause() {
    thread::sleep(Duration::from_millis(60));
}

#[test]
fn checkpoint_during_close_does_not_deadlock() {
    let gate = Gate::default();
    let hook_gate = gate.clone();
    let before: Hook = Arc::new(move |operation, name| {
        if operation == "create" && name.starts_with("checkpoint") {
            hook_gate.pass();
        }
        Ok(())
    });
    let log = open_with_hook(&quiet_options(), before);
    log.stream(stream(1)).append(batch(0, 1, 100)).unwrap();
    gate.close();
    let first = spawn_with(&log, Log::checkpoint);
    gate.wait_until_blocked();
    let second = spawn_with(&log, Log::checkpoint);
    pause();
    let closer = spawn_with(&log, Log::close);
    pause();
    gate.open();
    first.join().unwrap().unwrap();
    with_timeout(|| closer.join().unwrap()).unwrap();
    let _ = second.join().unwrap();
}

#[test]
fn buffered_append_is_invisible_until_it_is_written() {
    let gate = Gate::default();
    let options = quiet_options().durability(Durability::Buffered(None)).maintenance(Maintenance::Caller);
    let log = options.open_storage(gate.before("write", &MemoryStorage::new())).unwrap();
    let before = log.stream(stream(1)).append(batch(0, 1, 100)).unwrap().last_seq_id();
    gate.close();
    let appender = spawn_with(&log, |log| log.stream(stream(1)).append(batch(1, 1, 100)));
    gate.wait_until_blocked();
    let during = log.committed();
    gate.open();
    let after = appender.join().unwrap().unwrap().last_seq_id();
    assert_eq!((Some(during), Some(log.committed())), (before, after));
}

#[test]
fn sync_concurrent_with_failed_sync_fails() {
    let gate = Gate::default();
    let hook_gate = gate.clone();
    let phase = Arc::new(AtomicU32::new(0));
    let hook_phase = Arc::clone(&phase);
    let before: Hook = Arc::new(move |operation, name| {
        if operation == "sync" && name.starts_with("spare") && hook_phase.load(Ordering::SeqCst) == 1 {
            hook_phase.store(2, Ordering::SeqCst);
            // Block after the sync has failed but before its caller sees the error.
            hook_gate.pass();
            return Err(io::Error::other("injected"));
        }
        Ok(())
    });
    // A background sync of the spare file would consume the injected failure.
    let options = quiet_options().durability(Durability::Buffered(None)).maintenance(Maintenance::Caller);
    let log = open_with_hook(&options, before);
    log.stream(stream(1)).append(batch(0, 1, 3_000)).unwrap();
    gate.close();
    phase.store(1, Ordering::SeqCst);
    let first = spawn_with(&log, Log::sync);
    gate.wait_until_blocked();
    let second = spawn_with(&log, Log::checkpoint);
    pause();
    gate.open();
    assert!(first.join().unwrap().is_err());
    assert!(second.join().unwrap().is_err(), "a checkpoint succeeded after a failed sync");
    assert_eq!(log.durable().0, 0);
}

#[test]
fn panicking_waker_does_not_affect_other_waiters() {
    let gate = Gate::default();
    let log = quiet_options().open_storage(gate.before("write", &MemoryStorage::new())).unwrap();
    gate.close();
    let _first = log.stream(stream(1)).submit(batch(9, 1, 10)).unwrap();
    gate.wait_until_blocked();
    let mut pending = log.stream(stream(1)).submit(batch(0, 1, 10)).unwrap();
    let other = log.stream(stream(1)).submit(batch(1, 1, 10)).unwrap();
    on_wake(&mut pending, || panic!("injected panic"));
    let waiter = thread::spawn(move || other.wait());
    gate.open();
    with_timeout(|| waiter.join().unwrap()).unwrap();
    log.stream(stream(1)).append(batch(2, 1, 10)).unwrap();
}

#[test]
fn failed_checkpoint_is_retried() {
    let attempts = Arc::new(AtomicU32::new(0));
    let hook_attempts = Arc::clone(&attempts);
    let before: Hook = Arc::new(move |operation, name| {
        let is_first = operation == "create"
            && name.starts_with("checkpoint")
            && hook_attempts.fetch_add(1, Ordering::SeqCst) == 0;
        if is_first { Err(io::Error::other("injected failure")) } else { Ok(()) }
    });
    let log = open_with_hook(&small_options(), before);
    log.stream(stream(1)).append(batch(0, 3, 30_000)).unwrap();
    wait_until("a checkpoint is written", || log.stats().checkpoint_generation > 0);
    assert!(attempts.load(Ordering::SeqCst) > 1);
}

/// Compaction opens the last segment twice: to total the file sizes, then to inspect it.
#[test]
fn compaction_tolerates_last_segment_being_freed() {
    let slot = Arc::new(Mutex::new(None::<Log>));
    let opens = AtomicU32::new(0);
    let hook_slot = Arc::clone(&slot);
    let before: Hook = Arc::new(move |operation, name| {
        let log = hook_slot.lock().clone().filter(|_| operation == "open" && name.ends_with(".segment"));
        if let Some(log) = log.filter(|_| opens.fetch_add(1, Ordering::SeqCst) == 1) {
            (0..9).for_each(|n| assert!(log.stream(stream(2)).append(batch(n, 1, 20_000)).is_ok()));
            for id in [1, 2] {
                log.stream(stream(id)).purge(log.committed()).unwrap();
            }
            assert!(
                log.admin()
                    .directory_stats()
                    .unwrap()
                    .segments
                    .iter()
                    .all(|segment| segment.first_seq_id.0 > 1)
            );
        }
        Ok(())
    });
    let log = open_with_hook(&quiet_options(), before);
    log.stream(stream(1)).append(batch(0, 3, 100)).unwrap();
    log.stream(stream(1)).purge(SeqId(1)).unwrap();
    *slot.lock() = Some(log.clone());
    log.compact(&CompactOptions::new()).unwrap();
    slot.lock().take();
}

/// Another writer may own the directory after a close, so no change may still be in flight.
#[test]
fn closing_poisoned_log_waits_for_group_in_flight() {
    close_poisoned_log_during("write", 10);
    // This record does not fit in the active segment.
    close_poisoned_log_during("rename", 40_000);
}

fn close_poisoned_log_during(change: &'static str, record_bytes: usize) {
    let gate = Gate::default();
    let fail = Arc::new(AtomicBool::new(false));
    let changed = Arc::new(AtomicBool::new(false));
    let hook_gate = gate.clone();
    let hook_fail = Arc::clone(&fail);
    let hook_changed = Arc::clone(&changed);
    let sync_gate = Gate::default();
    let hook_sync_gate = sync_gate.clone();
    let before = move |operation: &str, _: &str| {
        if operation == change {
            hook_gate.pass();
        }
        if operation == "sync" && hook_fail.swap(false, Ordering::SeqCst) {
            hook_sync_gate.pass();
            return Err(io::Error::other("injected failure"));
        }
        Ok(())
    };
    let after = move |operation: &str, _: &str| {
        hook_changed.fetch_or(operation.starts_with(change), Ordering::SeqCst);
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), Arc::new(after));
    let options = small_options().durability(Durability::Buffered(None)).maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(storage)).unwrap();
    log.stream(stream(1)).append(batch(0, 1, 40_000)).unwrap();
    thread::scope(|scope| {
        // The sync starts first, because it would otherwise wait for the append.
        sync_gate.close();
        fail.store(true, Ordering::SeqCst);
        let sync = scope.spawn(|| log.sync());
        sync_gate.wait_until_blocked();
        gate.close();
        changed.store(false, Ordering::SeqCst);
        let appender = scope.spawn(|| log.stream(stream(1)).append(batch(1, 1, record_bytes)));
        gate.wait_until_blocked();
        sync_gate.open();
        sync.join().unwrap().unwrap_err();
        let closer = scope.spawn(|| {
            assert!(matches!(log.close(), Err(Error::Poisoned(_))));
            changed.load(Ordering::SeqCst)
        });
        // Give `close` time to return early, which would be a bug.
        thread::sleep(Duration::from_millis(50));
        gate.open();
        appender.join().unwrap().unwrap_err();
        assert!(closer.join().unwrap(), "a {change} finished after the log was closed");
    });
}

#[test]
fn storage_rejects_directory_changes_after_close() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Arc::new(DiskStorage::existing(dir.path()).unwrap());
    let log = small_options().open_storage(storage.clone()).unwrap();
    storage.create("before", 1).unwrap();
    log.stream(stream(1)).append(batch(0, 1, 100)).unwrap();
    log.close().unwrap();
    let changes =
        [storage.create("after", 1).map(drop), storage.rename("before", "after"), storage.remove("before")];
    for change in changes {
        let error = change.unwrap_err().to_string();
        assert!(error.contains("the log was closed"), "{error}");
    }
    let log = small_options().open_storage(storage.clone()).unwrap();
    storage.remove("before").unwrap();
    drop(log);
}
