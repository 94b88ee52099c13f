//! Tests of what recovery skips, ignores and makes durable.

use std::sync::Arc;

use stratalog::SeqId;
use stratalog::storage::{MemoryStorage, SimulatedStorage, Storage, Survives};
use testkit::{batch, open, read_all, read_file, segment_names, sized, small_options, stream};

use super::unsynced_options;

#[test]
fn clean_close_needs_no_recovery() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    log.stream(stream(1)).append(batch(0, 100, 900)).unwrap();
    log.close().unwrap();
    let log = open(&small_options(), &storage);
    assert!(log.recovery().clean);
    assert_eq!(log.recovery().scanned_bytes, 0);
    assert_eq!(log.stream(stream(1)).append(batch(100, 1, 9)).unwrap().first_log_offset.0, 101);
}

#[test]
fn stale_frames_in_reused_file_are_ignored() {
    let old = MemoryStorage::new();
    let log = open(&small_options(), &old);
    for n in 0..20 {
        log.stream(stream(1)).append(batch(n, 1, 300)).unwrap();
    }
    let old = old.copy().unwrap();
    let bytes = read_file(&old, &segment_names(&old)[0]);

    // Reuse the file, so that a stale frame with the expected SeqId follows the first new frame.
    let storage = MemoryStorage::new();
    storage.create("spare", bytes.len() as u64).unwrap().write_at(&bytes, 0).unwrap();
    // Advance the generator so that this log gets a different salt.
    storage.random();
    let log = open(&small_options(), &storage);
    log.stream(stream(1)).append(batch(0, 1, 300)).unwrap();
    let recovered = open(&small_options(), &storage.copy().unwrap());
    assert_eq!(recovered.committed(), SeqId(1));
    assert_eq!(read_all(&recovered), read_all(&log));
}

/// A recovery must not rely on data that an earlier, killed recovery wrote but did not sync.
#[test]
fn second_recovery_is_durable() {
    let storage = SimulatedStorage::new(1);
    let log = open(&unsynced_options(), &storage);
    log.stream(stream(1)).append(batch(1, 2, 300)).unwrap();
    log.sync().unwrap();
    log.stream(stream(1)).append(batch(3, 2, 9_000)).unwrap();
    log.stream(stream(2)).append(batch(5, 1, 20)).unwrap();
    let killed = storage.after_kill();
    let mut crashes = 0;
    for call in 1..80 {
        let first = killed.after_kill();
        first.crash_at_call(call);
        drop(unsynced_options().open_storage(Arc::new(first.clone())));
        let Some(second) = first.crashed() else { break };
        let log = open(&unsynced_options(), &second);
        assert_eq!(read_all(&log).len(), 5);
        for seed in 0..sized(6, 30) {
            let survives = [Survives::Nothing, Survives::Everything, Survives::Chance(128)][seed % 3];
            let image = second.after_power_cut(survives, seed as u64);
            let log = unsynced_options().open_storage(Arc::new(image)).unwrap();
            assert_eq!(read_all(&log).len(), 5, "killed at call {call}, {survives:?}, seed {seed}");
        }
        crashes += 1;
    }
    assert!(crashes > 10, "{crashes}");
}
