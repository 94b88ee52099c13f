//! Recovery and compaction must not rely on data that is only in the page cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{io, thread};

use parking_lot::Mutex;
use stratalog::storage::{SimulatedStorage, Survives};
use stratalog::{Batch, CompactOptions, Durability, Error, Log, Options};
use testkit::wrapped::{Gate, HookedStorage, Hooks, WrappedStorage, no_hook};
use testkit::{batch, open, read_all, read_stream, stream};

use super::unsynced_options;

fn open_after_power_cut(storage: &SimulatedStorage) -> Log {
    open(&unsynced_options(), &storage.after_power_cut(Survives::Nothing, 0))
}

/// A failed sync can mark pages clean without writing them, so syncing them again is not enough.
#[test]
fn recovered_records_are_durable_after_a_failed_recovery() {
    for call in 1..60 {
        let storage = SimulatedStorage::new(call);
        let log = open(&unsynced_options(), &storage);
        for n in 0..30 {
            log.stream(stream(0)).append(batch(n, 1, 3_000)).unwrap();
        }
        let storage = storage.after_kill();
        storage.fail_call(storage.calls() + call);
        drop(unsynced_options().open_storage(Arc::new(storage.clone())));
        // This also cancels the fault if recovery did not reach it.
        let storage = storage.after_kill();

        let _recovered = open(&unsynced_options(), &storage);
        assert_eq!(read_all(&open_after_power_cut(&storage)).len(), 30, "call {call}");
    }
}

/// A large group starts its writeback early. If that fails, the sync succeeds without writing those pages.
#[test]
fn failed_writeback_is_never_acknowledged() {
    let options = unsynced_options().durability(Durability::Sync).segment_bytes(4 << 20);
    let large = batch(0, 3, 400 << 10);
    let mut failed_writebacks = 0;
    for call in 1.. {
        let storage = SimulatedStorage::new(call);
        let failed = Arc::new(AtomicBool::new(false));
        let hook_failed = Arc::clone(&failed);
        let after = move |operation: &str, _: &str| {
            hook_failed.fetch_or(operation == "start_writeback!", Ordering::Relaxed);
            Ok(())
        };
        let log =
            open(&options, &HookedStorage::around(Arc::new(storage.clone()), no_hook(), Arc::new(after)));
        storage.fail_call(storage.calls() + call);
        let result = log.stream(stream(0)).append(&large);
        if failed.load(Ordering::Relaxed) {
            failed_writebacks += 1;
            assert!(result.is_err(), "call {call}");
            let retry = log.stream(stream(0)).append(batch(0, 1, 10));
            assert!(matches!(retry, Err(Error::Poisoned(_))), "call {call}: {retry:?}");
        }

        // Whatever the next session finds in the page cache must also survive a power cut.
        let killed = storage.after_kill();
        let recovered = open(&options, &killed);
        let count = read_all(&recovered).len();
        assert!(count == 3 || count == 0 && result.is_err(), "call {call}: {count} records");
        assert_eq!(read_all(&open_after_power_cut(&killed)).len(), count, "call {call}");
        if storage.injected() == 0 {
            break;
        }
    }
    assert!(failed_writebacks > 0);
}

/// Observes the early writeback of a buffered log, and can fail it.
#[derive(Default)]
struct Writeback {
    started: AtomicU64,
    /// A disk whose next writeback fails, and loses pages without telling the next sync.
    failing: Mutex<Option<SimulatedStorage>>,
    syncs: Gate,
}

impl Hooks for Writeback {
    fn before(&self, operation: &str, _: &str) -> io::Result<()> {
        if operation == "sync" {
            self.syncs.pass();
        } else if operation == "start_writeback" {
            self.started.fetch_add(1, Ordering::SeqCst);
            if let Some(disk) = self.failing.lock().take() {
                disk.fail_call(disk.calls() + 1);
            }
        }
        Ok(())
    }
}

fn writeback_options() -> Options {
    unsynced_options().segment_bytes(16 << 20).checkpoint_bytes(16 << 20)
}

/// Opens a buffered log, and fills it until it has started a segment of the full size.
fn open_for_writeback(disk: &SimulatedStorage) -> (Log, Arc<Writeback>) {
    let storage = WrappedStorage::new(Arc::new(disk.clone()), Writeback::default());
    let log = open(&writeback_options(), &storage);
    while log.stats().segments < 4 {
        append_bytes(&log, 200_000).unwrap();
    }
    log.sync().unwrap();
    storage.started.store(0, Ordering::SeqCst);
    (log, storage.hooks)
}

fn append_bytes(log: &Log, bytes: usize) -> stratalog::Result<()> {
    log.stream(stream(0)).append(Batch::one(vec![7; bytes])).map(drop)
}

#[test]
fn buffered_log_starts_writeback_without_calling_it_durable() {
    for bytes in [4_000, 200_000] {
        let (log, writeback) = open_for_writeback(&SimulatedStorage::new(1));
        let durable = log.durable();
        for _ in 0..(9 << 20) / bytes {
            append_bytes(&log, bytes).unwrap();
        }
        // The log checks four times, and the first chunk is not quite complete at the first check.
        assert_eq!((writeback.started.load(Ordering::SeqCst), log.durable()), (3, durable), "{bytes} bytes");
    }
}

#[test]
fn failed_writeback_poisons_a_buffered_log_and_fails_every_sync() {
    for is_syncing in [false, true] {
        let disk = SimulatedStorage::new(1);
        let (log, writeback) = open_for_writeback(&disk);
        let durable = log.durable();
        append_bytes(&log, 1 << 20).unwrap();
        *writeback.failing.lock() = Some(disk.clone());
        writeback.syncs.close();
        thread::scope(|scope| {
            let running_sync = is_syncing.then(|| scope.spawn(|| log.sync()));
            if is_syncing {
                writeback.syncs.wait_until_blocked();
            }
            let failure = (0..20).find_map(|_| append_bytes(&log, 200_000).err());
            writeback.syncs.open();
            assert!(matches!(failure, Some(Error::Poisoned(_))), "{failure:?}");
            assert!(running_sync.is_none_or(|sync| sync.join().unwrap().is_err()));
        });
        assert!(matches!(append_bytes(&log, 10), Err(Error::Poisoned(_))));
        assert!(log.sync().is_err());
        assert_eq!(log.durable(), durable);
        let count = read_all(&log).len();
        assert!(log.close().is_err());

        // The next session finds the records in the page cache, and must write them again.
        let killed = disk.after_kill();
        let _recovered = open(&writeback_options(), &killed);
        assert_eq!(read_all(&open_after_power_cut(&killed)).len(), count);
    }
}

#[test]
fn power_cut_during_compaction_does_not_undo_the_purge() {
    for call in 1.. {
        let storage = SimulatedStorage::new(call);
        let log = open(&unsynced_options().compact_in_background(None), &storage);
        for n in 0..30 {
            log.stream(stream((n < 5).into())).append(batch(n, 1, 3_000)).unwrap();
        }
        // Otherwise compaction would write the checkpoints itself, which also syncs the purge.
        log.checkpoint().unwrap();
        log.checkpoint().unwrap();
        log.stream(stream(1)).purge(log.committed()).unwrap();
        storage.crash_at_call(storage.calls() + call);
        let result = log.compact(&CompactOptions::new());

        let crashed = storage.crashed();
        let recovered = open_after_power_cut(crashed.as_ref().unwrap_or(&storage));
        let expected = if recovered.stream(stream(1)).purge_point().is_some() { 0 } else { 5 };
        assert_eq!(read_stream(&recovered, stream(1)).len(), expected, "call {call}");
        if crashed.is_none() {
            assert_eq!(result.unwrap().rewritten, 1);
            break;
        }
    }
}
