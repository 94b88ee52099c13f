//! Whole valid frames of another use of a file, standing just where the next frame is due, and whole
//! indexes of one, are never taken for those of this one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::corruption::verbs::{content, frames, names, segments, verify, write};
use stratalog::storage::{Access, SimulatedStorage, Storage, Survives};
use stratalog::{Durability, Error, Log, Maintenance, Options};
use testkit::wrapped::{HookedStorage, nothing};
use testkit::{all, all_of, batch, stream};

fn open(storage: &SimulatedStorage) -> Log {
    let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
    options.open_storage(Arc::new(storage.clone())).unwrap()
}

/// A killed log with so many batches in its only segment.
fn killed(seed: u64, batches: u64) -> SimulatedStorage {
    let storage = SimulatedStorage::new(seed);
    let log = open(&storage);
    (0..batches).for_each(|n| assert!(log.append(stream(1), &batch(n, 1, 300)).is_ok()));
    storage.after_kill()
}

#[test]
fn a_frame_of_another_use_of_the_file_is_no_frame() {
    for batches in 1..4 {
        let (this, other) = (killed(1, batches), killed(2, batches + 2));
        let name = segments(&this).pop().unwrap();
        assert_eq!(segments(&other), std::slice::from_ref(&name));
        let (mine, others) = (frames(&this), frames(&other));
        let end = mine.last().unwrap().end;
        // In the other log the next frames stand right there, with the SeqIds that are due.
        assert_eq!(end, others[batches as usize].start);
        assert_eq!(mine.last().unwrap().seqs.end, others[batches as usize].seqs.start);
        let stale = content(&other, &name)[end as usize..others.last().unwrap().end as usize].to_vec();
        this.open(&name, Access::Write).unwrap().write_at(&stale, end).unwrap();

        assert!(verify(&this).is_clean());
        let log = open(&this);
        assert_eq!(all(&log).len() as u64, batches, "frames that were never submitted to this log");
        assert_eq!(log.recovery().torn_tail.as_ref().unwrap().position, end);
        log.append(stream(1), &batch(9, 1, 300)).unwrap();
        assert_eq!(all(&log).len() as u64, batches + 1);
    }
}

/// Once its segment is freed, its records would pass for some that were never purged.
#[test]
fn a_torn_tail_that_was_cut_off_stays_so_after_a_power_cut() {
    let storage = killed(1, 3);
    let (name, last) = (segments(&storage).pop().unwrap(), frames(&storage).pop().unwrap());
    let file = storage.open(&name, Access::Write).unwrap();
    file.write_at(&[0xff; 8], last.end - 8).unwrap();
    file.sync().unwrap();
    drop(file);

    assert_eq!(open(&storage).recovery().torn_tail.as_ref().unwrap().position, last.start);
    let after = storage.after_power_cut(Survives::Nothing, 1);
    assert_eq!(content(&after, &name).len() as u64, last.start);
}

/// The next recovery finds a segment that ends where the rewritten one begins.
#[test]
fn a_torn_tail_is_cut_off_though_the_first_recovery_did_not_come_to_it() {
    let disk = SimulatedStorage::new(1);
    let options = Options::new().maintenance(Maintenance::Caller).durability(Durability::Buffered);
    let log = options.open_storage(Arc::new(disk.clone())).unwrap();
    for n in 0..7 {
        log.append(stream(1), &batch(n, 1, 300)).unwrap();
        if n == 2 {
            log.sync().unwrap();
        }
    }
    let disk = disk.after_kill();
    let (name, torn) = (segments(&disk).pop().unwrap(), frames(&disk)[5].clone());
    disk.open(&name, Access::Write).unwrap().write_at(&[0xff; 8], torn.end - 8).unwrap();

    for fails in ["set_len", "sync"] {
        let (disk, cut) = (disk.after_kill(), name.clone());
        let before = move |operation: &str, file: &str| match (operation, file) {
            (operation, file) if operation == fails && file == cut => {
                Err(io::Error::other("failed by the test"))
            }
            _ => Ok(()),
        };
        let failing = HookedStorage::around(Arc::new(disk.clone()), Arc::new(before), nothing());
        options.open_storage(Arc::new(failing)).unwrap_err();
        assert_eq!(all(&options.open_storage(Arc::new(disk.clone())).unwrap()).len(), 5);
        let after = disk.after_power_cut(Survives::Nothing, 1);
        assert_eq!(content(&after, &name).len() as u64, torn.start, "after a failed {fails}");
    }
}

/// A write that failed may have left whole frames. Nothing of them was acknowledged.
#[test]
fn what_a_failed_write_left_in_a_freed_segment_is_nobodys() {
    let durabilities = [Durability::Sync, Durability::Buffered];
    for (retried, durability) in
        [false, true].into_iter().flat_map(|retried| durabilities.map(|one| (retried, one)))
    {
        let disk = SimulatedStorage::new(3);
        let fails = Arc::new(AtomicBool::new(false));
        let once = Arc::clone(&fails);
        let after = move |operation: &str, _: &str| {
            let failed = operation == "write" && once.swap(false, Ordering::Relaxed);
            if failed { Err(io::Error::other("failed by the test")) } else { Ok(()) }
        };
        let storage = HookedStorage::around(Arc::new(disk.clone()), nothing(), Arc::new(after));
        let options =
            Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller).durability(durability);
        let log = options.open_storage(Arc::new(storage)).unwrap();
        log.append(stream(1), &batch(0, 3, 300)).unwrap();
        log.sync().unwrap();
        let first = segments(&disk).pop().unwrap();
        fails.store(true, Ordering::Relaxed);
        log.append(stream(2), &batch(0, 2, 300)).unwrap_err();
        if retried {
            log.append(stream(2), &batch(0, 2, 300)).unwrap();
        }
        for n in 1..20 {
            log.append(stream(1), &batch(n, 1, 9_000)).unwrap();
        }
        log.purge(stream(1), log.committed()).unwrap();
        log.run_maintenance().unwrap();
        let mut brought_back = 0;
        for seed in 0..100 {
            let after = disk.after_power_cut(Survives::Chance(128), seed);
            brought_back += u64::from(segments(&after)[0] == first);
            assert!(verify(&after).is_clean(), "{:?}", verify(&after));
            assert!(all(&open(&after)).len() <= 2);
        }
        assert!(brought_back > 20);
    }
}

#[test]
fn a_log_that_can_not_take_back_a_failed_write_stops() {
    for (operation, durability) in
        [("set_len", Durability::Sync), ("sync", Durability::Sync), ("set_len", Durability::Buffered)]
    {
        let fails = Arc::new(AtomicBool::new(false));
        let failing = Arc::clone(&fails);
        let before = move |called: &str, _: &str| {
            let failed = failing.load(Ordering::Relaxed) && ["write", operation].contains(&called);
            if failed { Err(io::Error::other("failed by the test")) } else { Ok(()) }
        };
        let disk = Arc::new(SimulatedStorage::new(5));
        let storage = HookedStorage::around(disk, Arc::new(before), nothing());
        let options = Options::new().maintenance(Maintenance::Caller).durability(durability);
        let log = options.open_storage(Arc::new(storage)).unwrap();
        log.append(stream(1), &batch(0, 1, 9_000)).unwrap();
        fails.store(true, Ordering::Relaxed);
        log.append(stream(1), &batch(1, 1, 9_000)).unwrap_err();
        fails.store(false, Ordering::Relaxed);
        let error = log.append(stream(1), &batch(2, 1, 9_000)).unwrap_err();
        assert!(matches!(error, Error::Poisoned(_)), "{operation} under {durability:?}: {error}");
    }
}

#[test]
fn an_index_of_another_use_of_the_file_is_no_index() {
    let closed = |seed, len| {
        let storage = SimulatedStorage::new(seed);
        let log = open(&storage);
        (0..9).for_each(|n| assert!(log.append(stream(1), &batch(n, 2, len)).is_ok()));
        let records = all(&log);
        log.close().unwrap();
        (storage, records)
    };
    let ((this, records), (other, _)) = (closed(1, 300), closed(2, 900));
    let name = names(&this, ".index").pop().unwrap();
    assert_eq!(names(&other, ".index"), std::slice::from_ref(&name));
    write(&this, &name, &content(&other, &name));
    let log = open(&this);
    assert_eq!(all(&log), records);
    assert_eq!(all_of(&log, stream(1)), records);
}
