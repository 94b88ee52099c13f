//! Tests that acknowledged records survive random power cuts, including cuts during recovery.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use stratalog::storage::{SimulatedStorage, Survives};
use stratalog::{Batch, Durability, Log, Options};
use testkit::{assert_well_formed, open, payload, read_all, sampled_tests, stream, wait_until};

use super::{random_survival, seeds, try_open};

/// Runs random operations. The record with SeqId `n` always holds payload `n`.
fn run_workload(storage: &SimulatedStorage, durability: Durability, seed: u64, acknowledged: &AtomicU64) {
    let mut rng = Rng::with_seed(seed);
    let Ok(mut log) = try_open(storage, durability) else { return };
    let mut next = log.committed().0 + 1;
    for _ in 0..rng.u64(..40) {
        match rng.u64(..20) {
            0 => drop(log.checkpoint()),
            4 => {
                // Closing the log must commit a batch that has no waiter.
                let mut batch = Batch::new();
                batch.push(&payload(next, 1_500));
                let Ok(pending) = log.stream(stream(2)).submit(&batch) else { return };
                next += 1;
                drop(pending);
                if log.close().is_err() {
                    return;
                }
                acknowledged.store(next - 1, Ordering::SeqCst);
                drop(log);
                let Ok(reopened) = try_open(storage, durability) else { return };
                log = reopened;
            }
            1 => {
                let result = log.close();
                if result.is_ok() && durability != Durability::Sync {
                    acknowledged.store(next - 1, Ordering::SeqCst);
                }
                drop(log);
                let Ok(reopened) = try_open(storage, durability) else { return };
                log = reopened;
            }
            2 => thread::sleep(Duration::from_millis(4)),
            3 if log.sync().is_ok() => acknowledged.store(next - 1, Ordering::SeqCst),
            _ => {
                let mut pending = Vec::new();
                for _ in 0..1 + rng.u64(..4) {
                    let count = 1 + rng.u64(..4);
                    let mut batch = Batch::new();
                    let len = [20, 500, 3_000, 9_000][rng.usize(..4)];
                    (next..next + count).for_each(|n| batch.push(&payload(n, len)));
                    match log.stream(stream(u128::from(rng.u64(..3)))).submit(&batch) {
                        Ok(append) => pending.push(append),
                        Err(_) => return,
                    }
                    next += count;
                }
                for append in pending {
                    match append.wait() {
                        Ok(appended) if durability == Durability::Sync => {
                            acknowledged.fetch_max(appended.last_seq_id().unwrap().0, Ordering::SeqCst);
                        }
                        Ok(_) => {}
                        Err(_) => return,
                    }
                }
            }
        }
    }
    if rng.u64(..2) == 0 && log.close().is_ok() {
        acknowledged.store(next - 1, Ordering::SeqCst);
    }
}

fn check_records(log: &Log, acknowledged: u64, context: &str) -> u64 {
    let records: Vec<_> = log
        .reader(..)
        .unwrap()
        .map(|record| record.unwrap_or_else(|error| panic!("{context}: {error}")))
        .collect();
    assert_well_formed(&records);
    assert!(records.len() as u64 >= acknowledged, "{context}: {} records of {acknowledged}", records.len());
    for record in &records {
        let expected = payload(record.seq_id.0, record.payload.len());
        assert_eq!(record.payload, expected, "{context}: SeqId {}", record.seq_id);
    }
    records.len() as u64
}

fn run_seed(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let durability = [
        Durability::Sync,
        Durability::Sync,
        Durability::Buffered,
        Durability::SyncEvery(Duration::from_millis(3)),
    ][rng.usize(..4)];
    let mut storage = SimulatedStorage::new(seed);
    let mut durable = 0;
    for session in 0..4 {
        let context = format!("seed {seed}, {durability:?}, session {session}");
        // The power cut may interrupt recovery from the previous one.
        let acknowledged = Arc::new(AtomicU64::new(durable));
        storage
            .capture_at_call(1 + rng.u64(..if session == 0 { 400 } else { 250 }), Arc::clone(&acknowledged));
        if session > 0 {
            let log = try_open(&storage, durability).unwrap_or_else(|error| panic!("{context}: {error}"));
            // Recovered records are committed, so they must survive the next power cut.
            acknowledged.store(check_records(&log, durable, &context), Ordering::SeqCst);
            if rng.u64(..2) == 0 {
                drop(log.close());
            }
        }
        run_workload(&storage, durability, seed ^ (session * 0x77), &acknowledged);
        let (image, acknowledged_at_cut) = storage
            .take_capture()
            .unwrap_or_else(|| (storage.after_kill(), acknowledged.load(Ordering::SeqCst)));
        durable = acknowledged_at_cut;
        // Sometimes only the process dies, and unsynced data carries over to the next session.
        let seed = seed ^ (session << 32);
        storage =
            if rng.u64(..3) == 0 { image } else { image.after_power_cut(random_survival(&mut rng), seed) };
    }
}

fn acknowledged_records_survive(rounds: u64) {
    seeds(rounds).for_each(run_seed);
}
sampled_tests!(acknowledged_records_survive, sample = 40, exhaustive = 800);

#[test]
fn buffered_records_are_synced_in_background() {
    let (soon, never) = (Duration::from_millis(5), Duration::from_secs(3_600));
    for (durability, idle) in [(Durability::Buffered, soon), (Durability::SyncEvery(soon), never)] {
        let storage = SimulatedStorage::new(1);
        let options = Options::new().durability(durability).idle_sync_delay(idle);
        let log = open(&options, &storage);
        log.stream(stream(1)).append(["kept"]).unwrap();
        wait_until("the record is durable", || log.durable() == log.committed());
        let image = storage.after_power_cut(Survives::Nothing, 1);
        let reopened = options.open_storage(Arc::new(image)).unwrap();
        assert_eq!(read_all(&reopened).len(), 1, "{durability:?}");
    }
}
