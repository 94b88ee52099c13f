//! Recovery and compaction must not rely on data that is only in the page cache.

use std::sync::Arc;

use stratalog::storage::{SimulatedStorage, Survives};
use stratalog::{CompactOptions, Log};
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
        storage.fail_call(0);

        let _recovered = open(&unsynced_options(), &storage);
        assert_eq!(read_all(&open_after_power_cut(&storage)).len(), 30, "call {call}");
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
