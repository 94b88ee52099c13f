//! One writer, also where its lock file is removed, replaced or shared with a copy.

use std::fs;
use std::path::Path;

use crate::corruption::verbs::{all, append, fill, options, verify};
use stratalog::storage::DiskStorage;
use stratalog::{Error, Log};

/// Opened again, the directory holds these records and no damage.
fn assert_found(directory: &Path, due: &[stratalog::Record]) {
    let report = verify(&DiskStorage::existing(directory).unwrap());
    assert!(report.is_clean(), "{:#?}", report.findings);
    assert_eq!(all(&options().open(directory).unwrap()), due);
}

fn assert_locked(opened: stratalog::Result<Log>) {
    assert!(matches!(opened, Err(Error::Locked { .. })), "{opened:?}");
}

#[test]
fn a_removed_lock_file_lets_no_second_writer_in_and_is_made_again() {
    let dir = tempfile::tempdir().unwrap();
    let lock = dir.path().join("LOCK");
    let log = options().open(dir.path()).unwrap();
    for round in 0..3 {
        fill(&log, round * 40..round * 40 + 20);
        fs::remove_file(&lock).unwrap();
        assert_locked(options().open(dir.path()));
        // The next segment or checkpoint makes it again, by which earlier builds know of the writer.
        fill(&log, round * 40 + 20..round * 40 + 40);
        assert!(lock.exists());
        let error = options().open(dir.path()).unwrap_err();
        let pid = std::process::id();
        assert!(matches!(error, Error::Locked { pid: Some(holder), .. } if holder == pid), "{error}");
    }
    let due = all(&log);
    log.close().unwrap();
    assert_found(dir.path(), &due);
}

/// Only a build that locks the file alone comes that far, or one on a file system without locks of directories.
#[test]
fn a_writer_whose_lock_file_is_anothers_begins_no_segment_and_no_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let lock = dir.path().join("LOCK");
    let log = options().open(dir.path()).unwrap();
    append(&log, 0);
    fs::rename(&lock, dir.path().join("LOCK.old")).unwrap();
    fs::write(&lock, "12345\n").unwrap();
    assert_locked(options().open(dir.path()));
    let error = log.checkpoint().unwrap_err();
    assert!(error.to_string().contains("LOCK") && error.to_string().contains("writer"), "{error}");
    let large = vec![7; 200 << 10];
    let error = log.append(crate::corruption::verbs::stream(1), &stratalog::Batch::one(&large)).unwrap_err();
    assert!(error.to_string().contains("LOCK"), "{error}");
    assert_eq!(fs::read(&lock).unwrap(), b"12345\n");
    // Put back, it is its own again.
    fs::rename(dir.path().join("LOCK.old"), &lock).unwrap();
    fill(&log, 1..60);
    let due = all(&log);
    log.close().unwrap();
    assert_found(dir.path(), &due);
}

/// By hard links it is one file with the original's: each directory gets one of its own.
#[test]
fn a_copy_by_hard_links_and_its_original_are_open_at_once() {
    let both = tempfile::tempdir().unwrap();
    let (original, copy) = (both.path().join("log"), both.path().join("copy"));
    options().open(&original).unwrap().close().unwrap();
    fs::create_dir(&copy).unwrap();
    fs::hard_link(original.join("LOCK"), copy.join("LOCK")).unwrap();
    let one = options().open(&copy).unwrap();
    let two = options().open(&original).unwrap();
    assert_locked(options().open(&copy));
    assert_locked(options().open(&original));
    append(&one, 0);
    append(&two, 1);
    assert_ne!(all(&one), all(&two));
}

/// One value of `DiskStorage` is one open directory: its lock is not its own excuse.
#[test]
fn one_storage_gives_its_lock_once() {
    let dir = tempfile::tempdir().unwrap();
    let storage = std::sync::Arc::new(DiskStorage::create(dir.path()).unwrap());
    let log = options().open_storage(storage.clone()).unwrap();
    assert_locked(options().open_storage(storage.clone()));
    fs::remove_file(dir.path().join("LOCK")).unwrap();
    assert_locked(options().open_storage(storage.clone()));
    append(&log, 0);
    log.close().unwrap();
    options().open_storage(storage).unwrap().close().unwrap();
}
