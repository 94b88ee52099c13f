//! A snapshot that is cut off at any storage call is no log, or it is whole, and is finished by the next try; the log
//! that it was taken of has lost nothing.

use std::sync::Arc;

use stratalog::storage::{SimulatedStorage, Storage, Survives};
use stratalog::{Durability, Error, Log, Maintenance, Options, Record, SeqId, check};
use testkit::{all, batch, stream};

fn options() -> Options {
    Options::new().segment_bytes(64 << 10).checkpoint_bytes(64 << 10).maintenance(Maintenance::Caller)
}

/// Some segments, one of them freed, and a few records after the last checkpoint.
fn filled(storage: &SimulatedStorage, durability: Durability) -> Log {
    let log = options().durability(durability).open_storage(Arc::new(storage.clone())).unwrap();
    for n in 0..50 {
        log.append(stream(n % 2), &batch(n as u64, 1, 4_000)).unwrap();
    }
    log.advance_cursor(stream(0), "reader", SeqId(30)).unwrap();
    for n in 0..2 {
        log.purge(stream(n), SeqId(25)).unwrap();
    }
    log.append(stream(0), &batch(50, 3, 700)).unwrap();
    log
}

/// What is left is nothing, or what no call takes for a log, or all of it. True if it is all.
#[track_caller]
fn is_whole(left: &SimulatedStorage, records: &[Record], when: &str) -> bool {
    let names = left.list().unwrap();
    if names.is_empty() {
        return false;
    }
    match options().open_storage_read_only(Arc::new(left.clone())) {
        Err(Error::NotALog { found, .. }) => {
            assert!(found.contains("unfinished"), "{when}: {found}");
            let written = options().open_storage(Arc::new(left.clone()));
            assert!(matches!(written, Err(Error::NotALog { .. })), "{when}");
            assert_eq!(left.list().unwrap(), names, "{when}");
            false
        }
        Ok(copy) => {
            assert!(all(&copy) == records, "{when}: {} records of {}", all(&copy).len(), records.len());
            assert_eq!(copy.cursors().len(), 1, "{when}");
            let report = check::verify(left, &mut |_| {}).unwrap();
            assert!(report.is_clean(), "{when}: {:#?}", report.findings);
            true
        }
        Err(error) => panic!("{when}: {error}"),
    }
}

#[test]
fn a_power_cut_at_any_call_leaves_nothing_that_looks_whole_and_the_next_try_ends_it() {
    let log = filled(&SimulatedStorage::new(1), Durability::Sync);
    let records = all(&log);
    let (mut whole, mut unfinished) = (0, 0);
    for call in 1.. {
        let target = SimulatedStorage::new(call);
        target.write_back([0, 40][call as usize % 2]);
        target.crash_at_call(call);
        let outcome = log.snapshot_to(&target);
        let Some(stopped) = target.crashed() else {
            outcome.unwrap();
            break;
        };
        assert!(outcome.is_err());
        for seed in 0..8 {
            let survives = [Survives::Nothing, Survives::Everything, Survives::Chance(128)][seed % 3];
            let left = stopped.after_power_cut(survives, call * 100 + seed as u64);
            let when = format!("call {call}, {survives:?}, seed {seed}");
            if is_whole(&left, &records, &when) {
                whole += 1;
                continue;
            }
            unfinished += 1;
            log.snapshot_to(&left).unwrap_or_else(|error| panic!("{when}: {error}"));
            assert!(
                is_whole(&left.after_power_cut(Survives::Nothing, 0), &records, &when),
                "{when}: is not durable"
            );
        }
    }
    println!("{unfinished} unfinished and {whole} whole copies");
    assert!(unfinished > 200 && whole > 0);
}

#[test]
fn a_call_that_fails_leaves_the_log_at_work_and_a_copy_that_the_next_try_ends() {
    let log = filled(&SimulatedStorage::new(1), Durability::Sync);
    let records = all(&log);
    for call in 1.. {
        let target = SimulatedStorage::new(call);
        target.fail_call(call);
        let outcome = log.snapshot_to(&target);
        if target.injected() == 0 {
            outcome.unwrap();
            break;
        }
        let when = format!("call {call}: {outcome:?}");
        if outcome.is_ok() {
            assert!(is_whole(&target, &records, &when));
            continue;
        }
        if !is_whole(&target, &records, &when) {
            log.snapshot_to(&target).unwrap_or_else(|error| panic!("{when}, then {error}"));
            assert!(is_whole(&target, &records, &when));
        }
    }
    log.append(stream(0), &batch(90, 1, 10)).unwrap();
}

#[test]
fn a_disk_that_is_full_is_an_error_and_with_room_the_copy_is_finished() {
    let log = filled(&SimulatedStorage::new(1), Durability::Sync);
    let target = SimulatedStorage::new(2);
    target.set_capacity(Some(100_000));
    let error = log.snapshot_to(&target).unwrap_err().to_string();
    assert!(error.contains("simulated/") && error.contains("No space"), "{error}");
    assert!(!is_whole(&target, &[], "full"));
    target.set_capacity(None);
    log.snapshot_to(&target).unwrap();
    assert!(is_whole(&target, &all(&log), "with room"));
}

/// The machine of the log stops in the middle: what was acknowledged is there.
#[test]
fn the_log_loses_nothing_if_it_dies_in_the_middle() {
    for durability in [Durability::Sync, Durability::Buffered] {
        for call in 1.. {
            let storage = SimulatedStorage::new(call);
            let log = filled(&storage, durability);
            log.sync().unwrap();
            let records = all(&log);
            log.append(stream(1), &batch(60, 1, 50)).unwrap();
            storage.crash_at_call(storage.calls() + call);
            let target = SimulatedStorage::new(0);
            let outcome = log.snapshot_to(&target);
            let Some(stopped) = storage.crashed() else {
                outcome.unwrap();
                break;
            };
            assert!(outcome.is_err() && !is_whole(&target, &[], &format!("call {call}")));
            let left = stopped.after_power_cut(Survives::Chance(128), call);
            let again = options().open_storage(Arc::new(left)).unwrap();
            assert!(all(&again).starts_with(&records), "{durability:?}, call {call}");
        }
    }
}
