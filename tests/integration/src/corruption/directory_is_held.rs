//! A log stays in the directory that it was opened in, whatever is done to the path. What is acknowledged is in
//! that directory, and no other one is touched.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::corruption::verbs::{CURRENT_DIRECTORY, all, append, fill, options, verify};
use stratalog::storage::DiskStorage;
use stratalog::{Batch, Durability, Log, Options, Record};
use testkit::{files, remove_directory};

const DURABILITIES: [Durability; 3] =
    [Durability::Sync, Durability::Buffered, Durability::SyncEvery(Duration::from_millis(5))];

/// What another open finds in the directory, which is whole.
fn found(directory: &Path) -> Vec<Record> {
    let report = verify(&DiskStorage::existing(directory).unwrap());
    assert!(report.is_clean(), "{:#?}", report.findings);
    let log = options().open(directory).unwrap();
    let records = all(&log);
    log.close().unwrap();
    records
}

#[test]
fn a_process_that_changes_its_directory_goes_on_with_the_same_log() {
    let both = tempfile::tempdir().unwrap();
    let elsewhere = both.path().join("elsewhere");
    fs::create_dir_all(elsewhere.join("log")).unwrap();
    let _alone = CURRENT_DIRECTORY.lock();
    let before = std::env::current_dir().unwrap();
    std::env::set_current_dir(both.path()).unwrap();
    let log = options().open("log").unwrap();
    let follower = options().open_read_only("log").unwrap();
    append(&log, 0);
    std::env::set_current_dir(&elsewhere).unwrap();
    fill(&log, 1..100);
    let due = all(&log);
    follower.refresh().unwrap();
    let followed = all(&follower);
    log.close().unwrap();
    std::env::set_current_dir(before).unwrap();
    assert_eq!(followed, due[..followed.len()]);
    assert_eq!(files(&elsewhere.join("log")), BTreeMap::new());
    assert_eq!(found(&both.path().join("log")), due);
}

#[test]
fn a_log_whose_directory_gets_another_path_goes_on_in_it_and_leaves_the_one_that_replaced_it_alone() {
    for durability in DURABILITIES {
        for replaced in [false, true] {
            let both = tempfile::tempdir().unwrap();
            let (path, moved) = (both.path().join("log"), both.path().join("moved"));
            let log = options().durability(durability).open(&path).unwrap();
            fill(&log, 0..10);
            fs::rename(&path, &moved).unwrap();
            let mut theirs = BTreeMap::new();
            if replaced {
                let other = options().open(&path).unwrap();
                fill(&other, 0..5);
                other.close().unwrap();
                theirs = files(&path);
            }
            fill(&log, 10..100);
            let due = all(&log);
            log.close().unwrap();
            assert_eq!(found(&moved), due, "{durability:?}");
            match replaced {
                true => assert_eq!(files(&path), theirs, "{durability:?}"),
                false => assert!(!path.exists(), "{durability:?}"),
            }
        }
    }
}

/// As log rotation does, at random moments of a load.
#[test]
fn nothing_is_lost_while_directories_are_exchanged_under_load() {
    let both = tempfile::tempdir().unwrap();
    let path = both.path().join("log");
    for round in 0..20 {
        let log = Arc::new(options().open(&path).unwrap());
        let writer = {
            let log = Arc::clone(&log);
            std::thread::spawn(move || fill(&log, 0..60))
        };
        // Some of its appends are done by then.
        while log.committed().0 < round * 8 {
            std::thread::yield_now();
        }
        let moved = both.path().join(format!("moved-{round}"));
        fs::rename(&path, &moved).unwrap();
        fs::create_dir(&path).unwrap();
        writer.join().unwrap();
        let due = all(&log);
        log.close().unwrap();
        assert_eq!(files(&path), BTreeMap::new());
        assert_eq!(found(&moved), due);
        fs::remove_dir(&path).unwrap();
    }
}

#[test]
fn a_durable_append_to_a_removed_directory_fails_at_once_and_so_do_all_later_ones() {
    for keeps_directory in [false, true] {
        let both = tempfile::tempdir().unwrap();
        let path = both.path().join("log");
        let log = options().open(&path).unwrap();
        append(&log, 0);
        for file in fs::read_dir(&path).unwrap() {
            // The log may rename one of its own meanwhile.
            let _ = fs::remove_file(file.unwrap().path());
        }
        if !keeps_directory {
            remove_directory(&path);
        }
        for _ in 0..3 {
            let error = log.append(crate::corruption::verbs::stream(1), &Batch::one(b"lost")).unwrap_err();
            assert!(error.to_string().contains("removed"), "{error}");
        }
        assert!(log.close().is_err());
    }
}

/// The next sync finds it, and a write now and then looks too, by whatever way it goes.
#[test]
fn an_unsynced_append_to_a_removed_directory_fails_soon() {
    let hour = Durability::SyncEvery(Duration::from_secs(3600));
    for (durability, bytes) in
        [(Durability::Buffered, 4), (Durability::Buffered, 9 << 10), (hour, 4), (hour, 9 << 10)]
    {
        let both = tempfile::tempdir().unwrap();
        let path = both.path().join("log");
        let idle = Duration::from_secs(3600);
        let log = Options::new().durability(durability).idle_sync_delay(idle).open(&path).unwrap();
        append(&log, 0);
        remove_directory(&path);
        let append = |_| log.append(crate::corruption::verbs::stream(1), &Batch::one(&vec![7; bytes]));
        let errors: Vec<_> = (0..100).filter_map(|n| append(n).err()).collect();
        assert!(errors.len() >= 36, "{durability:?}, {bytes} bytes: {} acknowledged", 100 - errors.len());
        assert!(errors.iter().all(|error| error.to_string().contains("removed")), "{errors:?}");
    }
}

#[test]
fn a_removed_directory_is_not_made_again_and_what_takes_its_path_is_left_alone() {
    let both = tempfile::tempdir().unwrap();
    let path = both.path().join("log");
    let log: Log = options().open(&path).unwrap();
    fill(&log, 0..10);
    remove_directory(&path);
    fs::create_dir(&path).unwrap();
    fs::write(path.join("theirs"), "theirs").unwrap();
    assert!(log.append(crate::corruption::verbs::stream(1), &Batch::one(b"lost")).is_err());
    let _ = log.checkpoint();
    drop(log);
    assert_eq!(files(&path).into_keys().collect::<Vec<_>>(), ["theirs"]);
}
