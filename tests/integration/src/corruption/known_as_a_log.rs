//! Which directories are logs: from the first durable byte on, and nobody else's.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use crate::corruption::verbs::{append, closed_log, content, open, options, segments};
use stratalog::check;
use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{Error, Log};
use testkit::files;

/// Every way in.
fn outcomes(directory: &Path) -> [Result<(), Error>; 4] {
    let storage: Arc<dyn Storage> = Arc::new(DiskStorage::existing(directory).unwrap());
    [
        options().open_read_only(directory).map(drop),
        check::verify(storage.as_ref(), &mut |_| {}).map(drop),
        check::repair(storage).map(drop),
        options().open(directory).and_then(|log| log.close()),
    ]
}

fn assert_left_alone(directory: &Path, named: &str) {
    let before = files(directory);
    for outcome in outcomes(directory) {
        let error = outcome.unwrap_err();
        assert!(matches!(error, Error::NotALog { .. }) && error.to_string().contains(named), "{error}");
    }
    assert_eq!(files(directory), before);
}

#[test]
fn a_users_own_file_called_spare_is_left_alone() {
    for size in [0, 7, 100_000, 1 << 20] {
        let dir = tempfile::tempdir().unwrap();
        let mut content = vec![b'x'; size];
        // An image of a disk begins with zeros.
        content.iter_mut().take(8192.min(size.saturating_sub(1))).for_each(|byte| *byte = 0);
        fs::write(dir.path().join("spare"), &content).unwrap();
        assert_left_alone(dir.path(), "spare");
        fs::write(dir.path().join("notes.txt"), "theirs").unwrap();
        assert_left_alone(dir.path(), "notes.txt");
    }
}

#[test]
fn an_address_is_not_taken_for_a_directory() {
    let dir = tempfile::tempdir().unwrap();
    let address = dir.path().join("postgres://log:secret@host/log");
    for outcome in [options().open(&address).map(drop), options().open_read_only(&address).map(drop)] {
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("found an address") && !error.contains("secret"), "{error}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_directory_called_spare_is_nobodys_log() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("spare")).unwrap();
    assert_left_alone(dir.path(), "spare");
}

#[test]
fn another_programs_lock_file_is_left_alone_also_where_there_is_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("LOCK"), "theirs").unwrap();
    assert_left_alone(dir.path(), "LOCK");
}

/// The root of a volume.
#[test]
fn an_empty_volume_may_become_a_log() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("lost+found")).unwrap();
    let log = Log::open(dir.path()).unwrap();
    append(&log, 0);
    log.close().unwrap();
    for outcome in outcomes(dir.path()) {
        outcome.unwrap();
    }
    assert!(dir.path().join("lost+found").is_dir());
}

/// Whatever stands beside it, and whatever a killed first session had made.
#[test]
fn a_log_without_a_segment_is_known_beside_other_files() {
    for (first, second) in
        [(&[][..], &["ingest.resume"][..]), (&["spare"], &["notes"]), (&["spare.tmp"], &["notes"])]
    {
        let dir = tempfile::tempdir().unwrap();
        let log = Log::open(dir.path()).unwrap();
        for name in first.iter().chain(second) {
            fs::write(dir.path().join(name), "half made").unwrap();
        }
        options().open_read_only(dir.path()).unwrap();
        drop(log);
        for outcome in outcomes(dir.path()) {
            outcome.unwrap();
        }
        let log = Log::open(dir.path()).unwrap();
        append(&log, 0);
        log.close().unwrap();
        for name in second {
            assert_eq!(fs::read(dir.path().join(name)).unwrap(), b"half made");
        }
    }
}

/// A storage may have no lock file. Its first spare may have any part of the first segment's header.
#[test]
fn a_spare_alone_is_a_log_however_much_of_its_header_was_written() {
    let closed = closed_log();
    let header = content(&closed, &segments(&closed)[0]);
    for written in 0..=128 {
        let storage = MemoryStorage::new();
        storage.create("spare", 64 << 10).unwrap().write_at(&header[..written], 0).unwrap();
        let log = open(&storage).unwrap();
        append(&log, 0);
        log.close().unwrap();
    }
}

/// Earlier builds wrote only a process id into the lock file.
#[test]
fn a_log_that_an_earlier_build_opened_and_never_wrote_to_opens() {
    for content in ["", "12345\n"] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("LOCK"), content).unwrap();
        let log = Log::open(dir.path()).unwrap();
        append(&log, 0);
        log.close().unwrap();
    }
}
