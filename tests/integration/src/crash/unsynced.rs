//! Recovery and compaction must not rely on data that is only in the page cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stratalog::storage::{SimulatedStorage, Survives};
use stratalog::{CompactOptions, Durability, Error, Log};
use testkit::wrapped::{HookedStorage, no_hook};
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
