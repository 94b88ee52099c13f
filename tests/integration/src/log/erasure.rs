//! Purged payloads leave the files, also if the log changes during the pass that removes them.

use std::sync::{Arc, Mutex};

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Log, Options};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::*;

const SECRET: &[u8] = b"a secret";

fn append_secret(log: &Log, name: &str, bytes: usize) {
    log.stream(name).append([SECRET.repeat(bytes / SECRET.len())]).unwrap();
}

fn files_with_secret(storage: &dyn Storage) -> Vec<String> {
    let mut files = read_files(storage);
    files.retain(|_, bytes| bytes.windows(SECRET.len()).any(|window| window == SECRET));
    files.into_keys().collect()
}

/// Opens a log that deletes the stream `name` while its first copy is under way.
fn open_with_deletion(options: &Options, storage: &MemoryStorage, name: &'static str) -> Log {
    let slot = Arc::new(Mutex::new(None::<Log>));
    let pending = Arc::clone(&slot);
    let before = move |operation: &str, file: &str| {
        if operation == "sync" && file.ends_with(".segment.tmp") {
            let log = pending.lock().unwrap().take();
            log.inspect(|log| log.stream(name).delete().unwrap());
        }
        Ok(())
    };
    let log = open(options, &HookedStorage::around(Arc::new(storage.clone()), Arc::new(before), no_hook()));
    *slot.lock().unwrap() = Some(log.clone());
    log
}

#[test]
fn compact_repeats_a_group_whose_segment_is_freed_meanwhile() {
    let storage = MemoryStorage::new();
    let log = open_with_deletion(&manual_options(), &storage, "short-lived");
    for pin in ["kept", "short-lived", "kept"] {
        append_secret(&log, "erased", 60_000);
        log.stream(pin).append(["pins the segment"]).unwrap();
    }
    log.stream("erased").delete().unwrap();
    log.compact(&CompactOptions::new()).unwrap();
    assert!(log.stream("short-lived").stats().is_none(), "the deletion did not happen");
    assert_eq!(files_with_secret(&storage), [""; 0]);
    assert_eq!(read_all(&log).len(), 2);
}

#[test]
fn records_that_are_purged_during_a_copy_are_removed_by_the_next_pass() {
    let options = manual_options().compact_in_background(CompactOptions::new().min_garbage_ratio(0.3));
    let storage = MemoryStorage::new();
    let log = open(&options, &storage);
    log.stream("first").append([[7; 35_000]]).unwrap();
    append_secret(&log, "second", 25_000);
    log.stream("kept").append(["pins the segment"]).unwrap();
    // A pass examines only some of the segments that no purge has affected.
    (0..100).for_each(|_| _ = log.stream("archive").append([[7; 60_000]]).unwrap());
    log.close().unwrap();

    let log = open_with_deletion(&options, &storage, "second");
    log.stream("first").purge(log.stream("first").stats().unwrap().last_seq_id).unwrap();
    log.run_maintenance().unwrap();
    assert!(log.stream("second").stats().is_none() && !files_with_secret(&storage).is_empty());
    log.run_maintenance().unwrap();
    assert_eq!(files_with_secret(&storage), [""; 0]);
}

#[test]
fn compact_erases_the_stale_part_of_a_recycled_segment() {
    for is_sealed in [false, true] {
        let storage = MemoryStorage::new();
        let log = open(&manual_options().recycle(true).compact_in_background(None), &storage);
        (0..3).for_each(|_| _ = log.stream("kept").append([[7; 50_000]]).unwrap());
        append_secret(&log, "erased", 60_000);
        log.stream("kept").append([[7; 50_000]]).unwrap();
        log.stream("erased").delete().unwrap();
        // These fill most of a segment each, so only the stale bytes justify a rewrite.
        let reuses_the_file = |_| {
            log.run_maintenance().unwrap();
            log.stream("kept").append([[7; 50_000]]).unwrap();
            is_recycled(&storage, segment_names(&storage).last().unwrap())
        };
        assert!((0..4).any(reuses_the_file));
        if is_sealed {
            log.stream("kept").append([[7; 50_000]]).unwrap();
        }
        assert!(!files_with_secret(&storage).is_empty());
        log.compact(&CompactOptions::new()).unwrap();
        assert_eq!(files_with_secret(&storage), [""; 0]);
    }
}
