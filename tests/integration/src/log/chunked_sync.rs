//! Tests that large syncs are split into chunks, so that they do not stall other writers.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{Durability, Error, Log, Maintenance, Options, SeqId};
use testkit::faults::FaultyStorage;
use testkit::wrapped::{Gate, HookedStorage, no_hook};
use testkit::{TIMEOUT, assert_well_formed, batch, open, read_all, stream};

const MIB: u64 = 1 << 20;

/// Returns options under which the log syncs only on request.
fn explicit_sync_options() -> Options {
    let options = Options::new().durability(Durability::Buffered(None)).checkpoint_bytes(1 << 40);
    options.witness_delay(Duration::from_secs(3_600))
}

fn append_mib(log: &Log, mib: u64) {
    for n in 0..mib * 4 {
        log.stream(stream(1)).append(batch(n, 1, 256 << 10)).unwrap();
    }
}

/// Returns the unused capacity of the active segment.
fn free_bytes(log: &Log) -> u64 {
    let segments = log.admin().directory_stats().unwrap().segments;
    segments.last().map_or(0, |active| active.file_bytes - active.used_bytes)
}

/// Appends until the active segment has `mib` MiB free, then syncs. The next sync covers only that segment.
fn grow_active_segment(log: &Log, mib: u64) {
    append_mib(log, 24);
    while free_bytes(log) < (mib + 3) * MIB {
        append_mib(log, 1);
        log.run_maintenance().unwrap();
    }
    log.sync().unwrap();
}

/// Returns the operations that `workload` performs on segments. Its second argument resets the list.
fn record_calls(
    storage: Arc<dyn Storage>,
    options: &Options,
    workload: impl FnOnce(&Log, &dyn Fn()),
) -> Vec<String> {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let hook_calls = Arc::clone(&calls);
    let before = move |operation: &str, file: &str| {
        if file.ends_with(".segment") || file == "spare" || file == "spare.tmp" {
            hook_calls.lock().push(operation.to_owned());
        }
        Ok(())
    };
    let log =
        options.open_storage(Arc::new(HookedStorage::around(storage, Arc::new(before), no_hook()))).unwrap();
    workload(&log, &|| calls.lock().clear());
    drop(log);
    let mut calls = calls.lock();
    std::mem::take(&mut *calls)
}

#[test]
fn large_sync_flushes_contiguous_chunks_then_syncs() {
    let directory = tempfile::tempdir().unwrap();
    let storage = Arc::new(DiskStorage::create(directory.path()).unwrap());
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    // On a slow machine, a background thread would take the log for idle, and trim its segment.
    let options = explicit_sync_options().maintenance(Maintenance::Caller);
    let calls = record_calls(storage, &options, |log, reset| {
        grow_active_segment(log, 9);
        reset();
        append_mib(log, 9);
        log.sync().unwrap();
        log.sync().unwrap();
    });
    for call in &calls {
        if let Some((start, end)) = call.strip_prefix("flush_range ").and_then(|range| range.split_once(".."))
        {
            ranges.push((start.parse().unwrap(), end.parse().unwrap()));
        }
    }
    let chunks = ranges.iter().map(|(start, end)| end - start);
    assert!(chunks.clone().all(|chunk| chunk <= 2 * MIB), "{calls:?}");
    let total: u64 = chunks.sum();
    assert!(total > 5 * MIB && total <= 10 * MIB, "{total} of 9 MiB in chunks: {calls:?}");
    assert!(ranges.windows(2).all(|pair| pair[0].1 == pair[1].0), "{calls:?}");
    let last_chunk = calls.iter().rposition(|call| call.starts_with("flush_range")).unwrap();
    assert!(calls[last_chunk..].iter().any(|call| call == "sync"), "no sync after the last chunk: {calls:?}");
}

#[test]
fn small_sync_is_not_chunked() {
    let calls = record_calls(Arc::new(MemoryStorage::new()), &explicit_sync_options(), |log, reset| {
        log.stream(stream(1)).append(batch(0, 1, 256 << 10)).unwrap();
        reset();
        log.sync().unwrap();
    });
    assert!(!calls.iter().any(|call| call.starts_with("flush_range")), "{calls:?}");
    assert!(calls.iter().any(|call| call == "sync"));
}

/// The kernel reports a writeback error only once, possibly to a chunk rather than the final sync.
#[test]
fn failed_chunk_poisons_log() {
    let storage = FaultyStorage::default();
    // A background thread could sync some of the records before the failure is injected.
    let options = explicit_sync_options().maintenance(Maintenance::Caller);
    let log = open(&options, &storage);
    grow_active_segment(&log, 9);
    let before = log.committed();
    storage.fail("flush_range", ErrorKind::Other);
    append_mib(&log, 9);
    assert!(log.sync().is_err());
    storage.heal();
    assert!(matches!(log.sync(), Err(Error::Poisoned(_))));
    assert!(matches!(log.stream(stream(1)).append(batch(0, 1, 10)), Err(Error::Poisoned(_))));
    assert_eq!(log.durable(), before);
    assert_well_formed(&read_all(&log));
    assert_eq!(log.committed(), SeqId(before.0 + 9 * 4));
}

#[test]
fn sync_does_not_block_segment_roll() {
    let gate = Gate::default();
    let armed = Arc::new(AtomicBool::new(false));
    gate.close();
    let hook_gate = gate.clone();
    let hook_armed = Arc::clone(&armed);
    let before = move |operation: &str, _: &str| {
        if operation == "sync" && hook_armed.swap(false, Ordering::Relaxed) {
            hook_gate.pass();
        }
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), no_hook());
    // Without background threads, the next sync is the one requested below.
    let options = explicit_sync_options().segment_bytes(MIB).maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(storage)).unwrap();
    append_mib(&log, 1);
    armed.store(true, Ordering::Relaxed);
    thread::scope(|scope| {
        scope.spawn(|| log.sync().unwrap());
        gate.wait_until_blocked();
        let appends = scope.spawn(|| append_mib(&log, 3));
        let started = Instant::now();
        while !appends.is_finished() && started.elapsed() < TIMEOUT {
            thread::yield_now();
        }
        let finished = appends.is_finished();
        gate.open();
        assert!(finished, "a new segment waited for the sync");
    });
    assert!(log.stats().segments > 3);
}
