//! Listing a directory is not atomic, so a reader's listing can miss a file that the writer is replacing.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use stratalog::storage::{DirectoryEntry, MemoryStorage, Storage};
use stratalog::{CompactOptions, Log};
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{assert_clean, batch, manual_options, open, open_follower, read_all, segment_names, stream};

/// Hides one segment or checkpoint from one listing. Both are numbered from 0, across all listings.
struct HideFile {
    index: usize,
    listed: AtomicUsize,
}

impl Hooks for HideFile {
    fn after_list(&self, entries: &mut [DirectoryEntry]) {
        for DirectoryEntry { name, .. } in entries {
            if (name.ends_with(".segment") || name.starts_with("checkpoint"))
                && self.listed.fetch_add(1, Ordering::Relaxed) == self.index
            {
                *name = "hidden".to_owned();
            }
        }
    }
}

/// Writes three segments in which two thirds of the records belong to stream 0.
fn append(log: &Log) {
    for n in 0..9 {
        log.stream(stream(u128::from(n % 3 / 2))).append(batch(n, 1, 20_000)).unwrap();
    }
}

/// Purges stream 0, and merges the segments that this leaves small.
fn compact(log: &Log) {
    log.stream(stream(0)).purge(log.committed()).unwrap();
    log.compact(&CompactOptions::new()).unwrap();
}

/// Calls `test` with a writer and a reader's view of its storage, once for each file that can be hidden.
fn for_each_hidden_file(test: impl Fn(&Log, Arc<dyn Storage>, usize)) {
    for index in 0.. {
        let memory = MemoryStorage::new();
        let log = open(&manual_options(), &memory);
        append(&log);
        compact(&log);
        append(&log);
        log.checkpoint().unwrap();
        let storage = WrappedStorage::new(Arc::new(memory), HideFile { index, listed: AtomicUsize::new(0) });
        test(&log, Arc::new(storage.clone()), index);
        if storage.listed.load(Ordering::Relaxed) <= index {
            break;
        }
    }
}

#[test]
fn follower_misses_no_records() {
    for refreshes in [false, true] {
        for_each_hidden_file(|log, storage, index| {
            let follower = manual_options().open_storage_read_only(storage).unwrap();
            compact(log);
            if refreshes {
                follower.refresh().unwrap();
            }
            assert!(read_all(&follower) == read_all(log), "file {index}, refreshes: {refreshes}");
        });
    }
}

#[test]
fn snapshot_is_complete() {
    for_each_hidden_file(|log, storage, index| {
        let copy = MemoryStorage::new();
        manual_options().open_storage_read_only(storage).unwrap().snapshot_to(&copy).unwrap();
        assert!(read_all(&open(&manual_options(), &copy)) == read_all(log), "file {index}");
    });
}

#[test]
fn verification_reports_no_damage() {
    for_each_hidden_file(|_, storage, _| assert_clean(storage.as_ref()));
}

#[test]
fn follower_does_not_skip_deleted_segment() {
    for index in 0..2 {
        let storage = MemoryStorage::new();
        let log = open(&manual_options(), &storage);
        append(&log);
        log.close().unwrap();
        let follower = open_follower(&manual_options(), &storage);
        let name = segment_names(&storage).remove(index);
        storage.remove(&name).unwrap();
        let error = follower.read(..).unwrap().find_map(Result::err).expect("records were skipped");
        assert!(error.to_string().contains(&name), "{error}");
    }
}
