//! Tests for interrupted snapshots. The copy must be complete or fail to open, and the source
//! must be unaffected.

use std::sync::Arc;

use stratalog::storage::{SimulatedStorage, Storage, Survives};
use stratalog::{Durability, Error, Log, Record, SeqId, check};
use testkit::{batch, manual_options, open, read_all, stream, thinned};

/// Returns a log with several segments, a freed segment, and records after the last checkpoint.
fn populated_log(storage: &SimulatedStorage, durability: Durability) -> Log {
    let log = open(&manual_options().durability(durability), storage);
    for n in 0..50 {
        log.stream(stream(n % 2)).append(batch(n as u64, 1, 4_000)).unwrap();
    }
    log.stream(stream(0)).cursor("reader").advance(SeqId(30)).unwrap();
    for n in 0..2 {
        log.stream(stream(n)).purge(SeqId(25)).unwrap();
    }
    log.stream(stream(0)).append(batch(50, 3, 700)).unwrap();
    log
}

/// Returns `true` for a complete snapshot, and `false` for one that is empty or rejected as unfinished.
#[track_caller]
fn is_complete(image: &SimulatedStorage, records: &[Record], context: &str) -> bool {
    let names = image.list().unwrap();
    if names.is_empty() {
        return false;
    }
    match manual_options().open_storage_read_only(Arc::new(image.clone())) {
        Err(Error::NotALog { found, .. }) => {
            assert!(found.contains("unfinished"), "{context}: {found}");
            let result = manual_options().open_storage(Arc::new(image.clone()));
            assert!(matches!(result, Err(Error::NotALog { .. })), "{context}");
            assert_eq!(image.list().unwrap(), names, "{context}");
            false
        }
        Ok(copy) => {
            assert!(
                read_all(&copy) == records,
                "{context}: {} records of {}",
                read_all(&copy).len(),
                records.len()
            );
            assert_eq!(copy.cursors().len(), 1, "{context}");
            let report = check::verify_storage(image, &mut |_| {}).unwrap();
            assert!(report.is_clean(), "{context}: {:#?}", report.findings);
            true
        }
        Err(error) => panic!("{context}: {error}"),
    }
}

#[test]
fn power_cut_leaves_a_complete_or_rejected_copy() {
    let log = populated_log(&SimulatedStorage::new(1), Durability::Sync);
    let records = read_all(&log);
    let mut complete = 0;
    let mut unfinished = 0;
    for call in 1.. {
        let target = SimulatedStorage::new(call);
        target.write_back([0, 40][call as usize % 2]);
        target.crash_at_call(call);
        let result = log.snapshot_to(&target);
        let Some(crashed) = target.crashed() else {
            result.unwrap();
            assert!(is_complete(&target.after_power_cut(Survives::Nothing, 0), &records, "not durable"));
            break;
        };
        assert!(result.is_err());
        // Few images keep the final rename but lose an earlier directory change, so sample more of those.
        let is_renamed = crashed.list().unwrap().iter().any(|entry| entry.name == "ORIGIN");
        for seed in 0..if is_renamed { 100 } else { 8 } {
            let survives = [Survives::Nothing, Survives::Everything, Survives::Chance(128)][seed % 3];
            let image = crashed.after_power_cut(survives, call * 100 + seed as u64);
            let context = format!("call {call}, {survives:?}, seed {seed}");
            if is_complete(&image, &records, &context) {
                complete += 1;
                continue;
            }
            unfinished += 1;
            if !image.list().unwrap().is_empty() {
                assert!(
                    matches!(log.snapshot_to(&image), Err(Error::InvalidDestination { .. })),
                    "{context}"
                );
            }
        }
    }
    println!("{unfinished} unfinished and {complete} complete copies");
    assert!(unfinished > 200 && complete > 0);
}

#[test]
fn retry_succeeds_after_io_error() {
    let log = populated_log(&SimulatedStorage::new(1), Durability::Sync);
    let records = read_all(&log);
    for call in thinned(1.., 3) {
        let target = SimulatedStorage::new(call);
        target.fail_call(call);
        let result = log.snapshot_to(&target);
        if target.injected() == 0 {
            result.unwrap();
            break;
        }
        let context = format!("call {call}: {result:?}");
        if result.is_ok() {
            assert!(is_complete(&target, &records, &context));
            continue;
        }
        log.snapshot_to(&target).unwrap_or_else(|error| panic!("{context}, then {error}"));
        assert!(is_complete(&target, &records, &context));
    }
    log.stream(stream(0)).append(batch(90, 1, 10)).unwrap();
}

#[test]
fn retry_succeeds_after_disk_full() {
    let log = populated_log(&SimulatedStorage::new(1), Durability::Sync);
    let target = SimulatedStorage::new(2);
    target.set_capacity(Some(100_000));
    let error = log.snapshot_to(&target).unwrap_err().to_string();
    let reason = if cfg!(windows) { "(os error 112)" } else { "No space" };
    assert!(error.contains("simulated/") && error.contains(reason), "{error}");
    assert!(!is_complete(&target, &[], "full"));
    target.set_capacity(None);
    log.snapshot_to(&target).unwrap();
    assert!(is_complete(&target, &read_all(&log), "after freeing space"));
}

#[test]
fn source_survives_crash_during_snapshot() {
    for durability in [Durability::Sync, Durability::Buffered(None)] {
        for call in thinned(1.., 3) {
            let storage = SimulatedStorage::new(call);
            let log = populated_log(&storage, durability);
            log.sync().unwrap();
            let records = read_all(&log);
            log.stream(stream(1)).append(batch(60, 1, 50)).unwrap();
            storage.crash_at_call(storage.calls() + call);
            let target = SimulatedStorage::new(0);
            let result = log.snapshot_to(&target);
            let Some(crashed) = storage.crashed() else {
                result.unwrap();
                break;
            };
            assert!(result.is_err() && !is_complete(&target, &[], &format!("call {call}")));
            let image = crashed.after_power_cut(Survives::Chance(128), call);
            let recovered = manual_options().open_storage(Arc::new(image)).unwrap();
            assert!(read_all(&recovered).starts_with(&records), "{durability:?}, call {call}");
        }
    }
}
