//! Much that nobody waits for is synced in pieces, so that the callers that do wait get their turn between them.
//! A piece that fails counts as the sync that failed.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{Durability, Error, Log, Maintenance, Options, SeqId};
use testkit::faults::FaultyStorage;
use testkit::wrapped::{Gate, HookedStorage, nothing};
use testkit::{LONG, all, assert_well_formed, batch, stream};

const MIB: u64 = 1 << 20;

/// Nothing is synced but by the calls of a test.
fn unsynced() -> Options {
    let options = Options::new().durability(Durability::Buffered).checkpoint_bytes(1 << 40);
    options.idle_sync_delay(Duration::from_secs(3_600))
}

fn append_mib(log: &Log, mib: u64) {
    for n in 0..mib * 4 {
        log.append(stream(1), &batch(n, 1, 256 << 10)).unwrap();
    }
}

/// Bytes that the active segment still has room for.
fn room(log: &Log) -> u64 {
    let segments = log.directory_stats().unwrap().segments;
    segments.last().map_or(0, |active| active.file_bytes - active.used_bytes)
}

/// Fills the small first segments, until the active one has room for `mib` more, and syncs all of it. What is
/// appended then is synced by one call.
fn make_room(log: &Log, mib: u64) {
    append_mib(log, 24);
    while room(log) < (mib + 3) * MIB {
        append_mib(log, 1);
        log.run_maintenance().unwrap();
    }
    log.sync().unwrap();
}

/// What was called of a segment from `act` on, one line each.
fn calls(storage: Arc<dyn Storage>, options: &Options, act: impl FnOnce(&Log, &dyn Fn())) -> Vec<String> {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&calls);
    let before = move |operation: &str, file: &str| {
        if file.ends_with(".segment") || file == "spare" || file == "spare.tmp" {
            seen.lock().push(operation.to_owned());
        }
        Ok(())
    };
    let log =
        options.open_storage(Arc::new(HookedStorage::around(storage, Arc::new(before), nothing()))).unwrap();
    act(&log, &|| calls.lock().clear());
    drop(log);
    let mut calls = calls.lock();
    std::mem::take(&mut *calls)
}

/// Every byte up to the end is in a piece, or in the sync after the pieces, and none in two.
#[test]
fn a_large_sync_goes_in_pieces_and_ends_with_the_whole() {
    let directory = tempfile::tempdir().unwrap();
    let storage = Arc::new(DiskStorage::create(directory.path()).unwrap());
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    let calls = calls(storage, &unsynced(), |log, forget| {
        make_room(log, 9);
        forget();
        append_mib(log, 9);
        log.sync().unwrap();
        log.sync().unwrap();
    });
    for call in &calls {
        if let Some((start, end)) = call.strip_prefix("write out ").and_then(|range| range.split_once("..")) {
            ranges.push((start.parse().unwrap(), end.parse().unwrap()));
        }
    }
    let pieces = ranges.iter().map(|(start, end)| end - start);
    assert!(pieces.clone().all(|piece| piece <= 2 * MIB), "{calls:?}");
    let total: u64 = pieces.sum();
    assert!(total > 5 * MIB && total <= 10 * MIB, "{total} of 9 MiB in pieces: {calls:?}");
    assert!(ranges.windows(2).all(|two| two[0].1 == two[1].0), "{calls:?}");
    let last_piece = calls.iter().rposition(|call| call.starts_with("write out")).unwrap();
    assert!(calls[last_piece..].iter().any(|call| call == "sync"), "nothing after the pieces: {calls:?}");
}

#[test]
fn a_small_sync_has_no_pieces() {
    let calls = calls(Arc::new(MemoryStorage::new()), &unsynced(), |log, forget| {
        log.append(stream(1), &batch(0, 1, 256 << 10)).unwrap();
        forget();
        log.sync().unwrap();
    });
    assert!(!calls.iter().any(|call| call.starts_with("write out")), "{calls:?}");
    assert!(calls.iter().any(|call| call == "sync"));
}

/// The system says once that a write failed, and it may have said so to the piece.
#[test]
fn a_piece_that_fails_stops_the_log_as_a_sync_does() {
    let storage = FaultyStorage::default();
    // A thread of the log may still sync what made the room, and the first records after it.
    let options = unsynced().maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(storage.clone())).unwrap();
    make_room(&log, 9);
    let before = log.committed();
    storage.fail("write out", ErrorKind::Other);
    append_mib(&log, 9);
    assert!(log.sync().is_err());
    storage.heal();
    assert!(matches!(log.sync(), Err(Error::Poisoned(_))));
    assert!(matches!(log.append(stream(1), &batch(0, 1, 10)), Err(Error::Poisoned(_))));
    assert_eq!(log.durable(), before);
    assert_well_formed(&all(&log));
    assert_eq!(log.committed(), SeqId(before.0 + 9 * 4));
}

#[test]
fn segments_begin_while_what_was_written_before_is_synced() {
    let (gate, next_is_held) = (Gate::default(), Arc::new(AtomicBool::new(false)));
    gate.shut();
    let (held, is_held) = (gate.clone(), Arc::clone(&next_is_held));
    let before = move |operation: &str, _: &str| {
        if operation == "sync" && is_held.swap(false, Ordering::Relaxed) {
            held.pass();
        }
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), nothing());
    // Without threads of the log, that sync is the one that is asked for here.
    let options = unsynced().segment_bytes(MIB).maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(storage)).unwrap();
    append_mib(&log, 1);
    next_is_held.store(true, Ordering::Relaxed);
    thread::scope(|scope| {
        scope.spawn(|| log.sync().unwrap());
        gate.wait_for_one();
        let appends = scope.spawn(|| append_mib(&log, 3));
        let started = Instant::now();
        while !appends.is_finished() && started.elapsed() < LONG {
            thread::yield_now();
        }
        let went_on = appends.is_finished();
        gate.open();
        assert!(went_on, "a new segment waited for the sync");
    });
    assert!(log.stats().segments > 3);
}
