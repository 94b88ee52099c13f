//! Valid frames and indexes left by an earlier use of a file, or by a failed write, are ignored.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stratalog::storage::{Access, SimulatedStorage, Storage, Survives};
use stratalog::{Durability, Error, Log, Maintenance, Options};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{batch, read_all, read_stream, sized, stream};

use super::support::{file_names, frames, read_file, segments, verify, write};

fn open(storage: &SimulatedStorage) -> Log {
    let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
    options.open_storage(Arc::new(storage.clone())).unwrap()
}

/// Returns a crashed log with `batches` batches in its only segment.
fn crashed_log(seed: u64, batches: u64) -> SimulatedStorage {
    let storage = SimulatedStorage::new(seed);
    let log = open(&storage);
    (0..batches).for_each(|n| assert!(log.stream(stream(1)).append(batch(n, 1, 300)).is_ok()));
    storage.after_kill()
}

#[test]
fn frame_with_different_salt_is_ignored() {
    for batches in 1..4 {
        let storage = crashed_log(1, batches);
        let other = crashed_log(2, batches + 2);
        let name = segments(&storage).pop().unwrap();
        assert_eq!(segments(&other), std::slice::from_ref(&name));
        let log_frames = frames(&storage);
        let other_frames = frames(&other);
        let end = log_frames.last().unwrap().end;
        // The other log's next frames have exactly the position and SeqIds that this log expects.
        assert_eq!(end, other_frames[batches as usize].start);
        assert_eq!(log_frames.last().unwrap().seq_ids.end, other_frames[batches as usize].seq_ids.start);
        let stale =
            read_file(&other, &name)[end as usize..other_frames.last().unwrap().end as usize].to_vec();
        storage.open(&name, Access::Write).unwrap().write_at(&stale, end).unwrap();

        assert!(verify(&storage).is_clean());
        let log = open(&storage);
        assert_eq!(read_all(&log).len() as u64, batches, "stale frames were recovered");
        assert_eq!(log.recovery().torn_tail.as_ref().unwrap().position, end);
        log.stream(stream(1)).append(batch(9, 1, 300)).unwrap();
        assert_eq!(read_all(&log).len() as u64, batches + 1);
    }
}

/// If the tail came back, it would look like unpurged records once its segment is freed.
#[test]
fn torn_tail_truncation_survives_power_cut() {
    let storage = crashed_log(1, 3);
    let name = segments(&storage).pop().unwrap();
    let last = frames(&storage).pop().unwrap();
    let file = storage.open(&name, Access::Write).unwrap();
    file.write_at(&[0xff; 8], last.end - 8).unwrap();
    file.sync().unwrap();
    drop(file);

    assert_eq!(open(&storage).recovery().torn_tail.as_ref().unwrap().position, last.start);
    let after = storage.after_power_cut(Survives::Nothing, 1);
    assert_eq!(read_file(&after, &name).len() as u64, last.start);
}

/// The second recovery sees a segment that ends where the rewritten one starts.
#[test]
fn torn_tail_is_truncated_after_interrupted_recovery() {
    let disk = SimulatedStorage::new(1);
    let options = Options::new().maintenance(Maintenance::Caller).durability(Durability::Buffered(None));
    let log = options.open_storage(Arc::new(disk.clone())).unwrap();
    for n in 0..7 {
        log.stream(stream(1)).append(batch(n, 1, 300)).unwrap();
        if n == 2 {
            log.sync().unwrap();
        }
    }
    let disk = disk.after_kill();
    let name = segments(&disk).pop().unwrap();
    let torn = frames(&disk)[5].clone();
    disk.open(&name, Access::Write).unwrap().write_at(&[0xff; 8], torn.end - 8).unwrap();

    for fault in ["set_len", "sync"] {
        let disk = disk.after_kill();
        let target = name.clone();
        let before = move |operation: &str, file: &str| match (operation, file) {
            (operation, file) if operation == fault && file == target => {
                Err(io::Error::other("injected failure"))
            }
            _ => Ok(()),
        };
        let failing = HookedStorage::around(Arc::new(disk.clone()), Arc::new(before), no_hook());
        options.open_storage(Arc::new(failing)).unwrap_err();
        assert_eq!(read_all(&options.open_storage(Arc::new(disk.clone())).unwrap()).len(), 5);
        let after = disk.after_power_cut(Survives::Nothing, 1);
        assert_eq!(read_file(&after, &name).len() as u64, torn.start, "after a failed {fault}");
    }
}

/// A failed write may leave complete frames that were never acknowledged.
#[test]
fn failed_write_in_freed_segment_is_ignored() {
    let durabilities = [Durability::Sync, Durability::Buffered(None)];
    for (retried, durability) in
        [false, true].into_iter().flat_map(|retried| durabilities.map(|mode| (retried, mode)))
    {
        let disk = SimulatedStorage::new(3);
        let fault = Arc::new(AtomicBool::new(false));
        let fail_once = Arc::clone(&fault);
        let after = move |operation: &str, _: &str| {
            let failed = operation == "write" && fail_once.swap(false, Ordering::Relaxed);
            if failed { Err(io::Error::other("injected failure")) } else { Ok(()) }
        };
        let storage = HookedStorage::around(Arc::new(disk.clone()), no_hook(), Arc::new(after));
        let options =
            Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller).durability(durability);
        // Compaction or recycling would sync the directory, after which the freed segment could not reappear.
        let log = options.compact_in_background(None).recycle(false).open_storage(Arc::new(storage)).unwrap();
        log.stream(stream(1)).append(batch(0, 3, 300)).unwrap();
        log.sync().unwrap();
        let first = segments(&disk).pop().unwrap();
        fault.store(true, Ordering::Relaxed);
        log.stream(stream(2)).append(batch(0, 2, 300)).unwrap_err();
        if retried {
            log.stream(stream(2)).append(batch(0, 2, 300)).unwrap();
        }
        for n in 1..20 {
            log.stream(stream(1)).append(batch(n, 1, 9_000)).unwrap();
        }
        log.stream(stream(1)).purge(log.committed()).unwrap();
        log.run_maintenance().unwrap();
        let mut reappearances = 0;
        for seed in 0..sized(20, 100) {
            let after = disk.after_power_cut(Survives::Chance(128), seed);
            reappearances += u64::from(segments(&after)[0] == first);
            assert!(verify(&after).is_clean(), "{:?}", verify(&after));
            assert!(read_all(&open(&after)).len() <= 2);
        }
        assert!(reappearances > sized(2, 20));
    }
}

#[test]
fn failed_rollback_poisons_log() {
    for (operation, durability) in
        [("set_len", Durability::Sync), ("sync", Durability::Sync), ("set_len", Durability::Buffered(None))]
    {
        let fault = Arc::new(AtomicBool::new(false));
        let failing = Arc::clone(&fault);
        let before = move |current: &str, _: &str| {
            let failed = failing.load(Ordering::Relaxed) && ["write", operation].contains(&current);
            if failed { Err(io::Error::other("injected failure")) } else { Ok(()) }
        };
        let disk = Arc::new(SimulatedStorage::new(5));
        let storage = HookedStorage::around(disk, Arc::new(before), no_hook());
        let options = Options::new().maintenance(Maintenance::Caller).durability(durability);
        let log = options.open_storage(Arc::new(storage)).unwrap();
        log.stream(stream(1)).append(batch(0, 1, 9_000)).unwrap();
        fault.store(true, Ordering::Relaxed);
        log.stream(stream(1)).append(batch(1, 1, 9_000)).unwrap_err();
        fault.store(false, Ordering::Relaxed);
        let error = log.stream(stream(1)).append(batch(2, 1, 9_000)).unwrap_err();
        assert!(matches!(error, Error::Poisoned(_)), "{operation} under {durability:?}: {error}");
    }
}

#[test]
fn index_with_different_salt_is_ignored() {
    let closed = |seed, len| {
        let storage = SimulatedStorage::new(seed);
        let log = open(&storage);
        (0..9).for_each(|n| assert!(log.stream(stream(1)).append(batch(n, 2, len)).is_ok()));
        let records = read_all(&log);
        log.close().unwrap();
        (storage, records)
    };
    let ((storage, records), (other, _)) = (closed(1, 300), closed(2, 900));
    let name = file_names(&storage, ".index").pop().unwrap();
    assert_eq!(file_names(&other, ".index"), std::slice::from_ref(&name));
    write(&storage, &name, &read_file(&other, &name));
    let log = open(&storage);
    assert_eq!(read_all(&log), records);
    assert_eq!(read_stream(&log, stream(1)), records);
}
