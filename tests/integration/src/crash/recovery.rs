//! Tests that recovery yields a prefix of complete batches that includes every acknowledged one.

use std::sync::Arc;

use stratalog::SeqId;
use stratalog::storage::{Access, MemoryStorage, SimulatedStorage, Storage, Survives};
use testkit::{
    assert_well_formed, batch, buffered_options, open, payload, read_all, read_file, sampled_tests,
    segment_names, small_options, stream,
};

use super::unsynced_options;

#[test]
fn acknowledged_records_survive_crash() {
    for options in [small_options(), buffered_options()] {
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        for n in 0..600 {
            log.stream(stream(u128::from(n % 9))).append(batch(n * 2, 2, 250)).unwrap();
            if n % 97 == 0 {
                let crashed = storage.copy().unwrap();
                let recovered = open(&options, &crashed);
                assert!(!recovered.recovery().clean);
                assert_eq!(read_all(&recovered), read_all(&log), "after batch {n}");
            }
        }
    }
}

#[test]
fn repeated_crashes_lose_nothing() {
    let mut storage = MemoryStorage::new();
    let mut written = 0;
    for session in 0..40u64 {
        let log = open(&if session % 2 == 0 { small_options() } else { buffered_options() }, &storage);
        assert_eq!(log.committed(), SeqId(written));
        for n in 0..session * 3 {
            log.stream(stream(u128::from(n % 2))).append(batch(written, 1, 500)).unwrap();
            written += 1;
        }
        storage = storage.copy().unwrap();
    }
    let log = open(&small_options(), &storage);
    let records = read_all(&log);
    assert_well_formed(&records);
    assert_eq!(records.len() as u64, written);
    assert!(records.iter().enumerate().all(|(k, record)| record.payload == payload(k as u64, 500)));
}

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

fn truncation_leaves_prefix(stride: usize) {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    for n in 0..12 {
        log.stream(stream(1)).append(batch(n * 3, 3, 100 + n as usize)).unwrap();
    }
    let expected = read_all(&log);
    let crashed = storage.copy().unwrap();
    let name = segment_names(&crashed).pop().unwrap();
    let size = crashed.open(&name, Access::Read).unwrap().size().unwrap().min(12_000);
    let mut prefixes = 0;
    for len in (0..size).rev().step_by(stride) {
        let truncated = crashed.copy().unwrap();
        truncated.open(&name, Access::Write).unwrap().set_len(len).unwrap();
        match small_options().open_storage(Arc::new(truncated.clone())) {
            Ok(log) => {
                let recovered = read_all(&log);
                assert_eq!(recovered, expected[..recovered.len()], "truncated to {len}");
                assert_eq!(recovered.len() % 3, 0, "partial batch, truncated to {len}");
                prefixes += 1;
                log.stream(stream(2)).append(batch(0, 1, 10)).unwrap();
            }
            Err(error) => assert!(error.is_corruption(), "truncated to {len}: {error}"),
        }
    }
    assert!(prefixes > 1_000 / stride, "{prefixes}");
}
sampled_tests!(truncation_leaves_prefix, sample = 37, exhaustive = 1);

#[test]
fn recovery_is_idempotent() {
    let storage = MemoryStorage::new();
    let log = open(&buffered_options(), &storage);
    for n in 0..300 {
        log.stream(stream(u128::from(n % 3))).append(batch(n, 1, 700)).unwrap();
    }
    let expected = read_all(&log);
    let mut crashed = storage.copy().unwrap();
    for _ in 0..5 {
        // Recover, then crash again before appending anything.
        let recovered = open(&buffered_options(), &crashed);
        assert_eq!(read_all(&recovered), expected);
        let copy = crashed.copy().unwrap();
        drop(recovered);
        crashed = copy;
    }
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
        for seed in 0..30 {
            let survives = [Survives::Nothing, Survives::Everything, Survives::Chance(128)][seed % 3];
            let image = second.after_power_cut(survives, seed as u64);
            let log = unsynced_options().open_storage(Arc::new(image)).unwrap();
            assert_eq!(read_all(&log).len(), 5, "killed at call {call}, {survives:?}, seed {seed}");
        }
        crashes += 1;
    }
    assert!(crashes > 10, "{crashes}");
}
