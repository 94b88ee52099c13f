//! Segments that have been freed or merged do not mislead recovery, repair or followers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Log, Maintenance, Options};
use testkit::wrapped::{HookedStorage, no_hook};

use super::support::{append_records, open, read_all, remove_checkpoints, repair, segments, stream};

/// A merged segment overlaps its source segments if a crash prevented their removal.
#[test]
fn freed_merged_segment_does_not_supersede_its_sources() {
    let disk = Arc::new(MemoryStorage::new());
    let failed_removals = Arc::new(AtomicU64::new(0));
    let open_log = || {
        let failed_removals = Arc::clone(&failed_removals);
        let earlier_failures = failed_removals.load(Ordering::SeqCst);
        let before = move |operation: &str, file: &str| {
            let has_failed = failed_removals.load(Ordering::SeqCst) > earlier_failures;
            if !has_failed && (operation != "remove" || !file.ends_with(".segment")) {
                return Ok(());
            }
            failed_removals.fetch_add(1, Ordering::SeqCst);
            Err(std::io::Error::other("simulated power failure"))
        };
        let storage = HookedStorage::around(disk.clone(), Arc::new(before), no_hook());
        Options::new().maintenance(Maintenance::Caller).open_storage(Arc::new(storage)).unwrap()
    };
    // Add sessions until closing the log merges their segments.
    for session in 0.. {
        let log = open_log();
        append_records(&log, u64::from(session > 0), 3);
        if log.close().is_err() {
            break;
        }
    }
    let log = open_log();
    let expected = read_all(&log)[3..].to_vec();
    log.stream(stream(0)).purge(log.committed()).unwrap_err();

    let crashed = disk.copy().unwrap();
    remove_checkpoints(&crashed);
    let repaired = crashed.copy().unwrap();
    _ = repair(&repaired).unwrap();
    for storage in [crashed, repaired] {
        // After repair, the SeqId of the purge record is reported as gone.
        let reader = open(&storage).unwrap().read(..).unwrap();
        assert_eq!(reader.filter_map(Result::ok).collect::<Vec<_>>(), expected);
    }
}

/// Covers every subset of sources that an interrupted merge can leave behind, combined with freeing each
/// source after the last checkpoint.
#[test]
fn followers_agree_with_the_writer_after_an_interrupted_merge() {
    const SESSIONS: u64 = 4;
    let options = Options::new().maintenance(Maintenance::Caller).compact_in_background(None);
    for survivors in testkit::thinned(0..1 << (SESSIONS - 1), 3) {
        for purged in 0..SESSIONS {
            let disk = Arc::new(MemoryStorage::new());
            let open_follower = || options.open_storage_read_only(disk.clone()).unwrap();
            // Each session writes one segment. The followers stop at different points and catch up later.
            let mut followers = Vec::new();
            for session in 0..=SESSIONS {
                let log = options.open_storage(disk.clone()).unwrap();
                append_records(&log, session, 3);
                if session == 0 {
                    // Compaction merges small segments only if one of them has purged records.
                    log.stream(stream(99)).purge(append_records(&log, 99, 1)).unwrap();
                }
                log.close().unwrap();
                followers.push(open_follower());
            }

            // The first removal follows the merge's commit point. Nothing after it reaches the disk.
            let crashed = AtomicBool::new(false);
            let before = move |operation: &str, file: &str| {
                crashed.fetch_or(operation == "remove" && file.ends_with(".segment"), Ordering::SeqCst);
                match crashed.load(Ordering::SeqCst) {
                    true => Err(std::io::Error::other("simulated power failure")),
                    false => Ok(()),
                }
            };
            let storage = HookedStorage::around(disk.clone(), Arc::new(before), no_hook());
            options.open_storage(Arc::new(storage)).unwrap().compact(&CompactOptions::new()).unwrap_err();
            for (i, name) in segments(disk.as_ref())[1..SESSIONS as usize].iter().enumerate() {
                if survivors & 1 << i == 0 {
                    disk.remove(name).unwrap();
                }
            }
            let newest = followers.pop().unwrap();
            assert_eq!(read_all(&newest).len() as u64, 3 * (SESSIONS + 1), "survivors {survivors:b}");
            followers.push(open_follower());

            let log = options.open_storage(disk.clone()).unwrap();
            log.stream(stream(purged)).purge(log.committed()).unwrap();
            followers.push(open_follower());
            for (i, follower) in followers.iter().enumerate() {
                follower.refresh().unwrap();
                for id in (0..=SESSIONS).filter(|id| *id != purged).map(stream) {
                    let read = |log: &Log| -> Vec<_> {
                        log.stream(id).read(..).unwrap().map(|r| r.map_err(|e| e.to_string())).collect()
                    };
                    assert_eq!(read(follower), read(&log), "follower {i}, {survivors:b}, purged {purged}");
                }
            }
        }
    }
}
