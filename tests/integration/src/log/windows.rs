//! Tests of the behavior that is specific to Windows.

use std::fs::{self, File};
use std::os::windows::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use stratalog::storage::{DiskStorage, Storage};
use stratalog::{Error, Log};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{files, fill, manual_options, read_all, read_files, stream};

/// Opens a file as a virus scanner might, so that it cannot be written, renamed or removed.
fn hold(path: &Path) -> File {
    const FILE_SHARE_READ: u32 = 1;
    File::options().read(true).share_mode(FILE_SHARE_READ).open(path).unwrap()
}

/// Runs `operation`, and closes `file` once it has probably started.
fn release_during<T: Send>(file: File, operation: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let operation = scope.spawn(operation);
        thread::sleep(Duration::from_millis(20));
        drop(file);
        operation.join().unwrap()
    })
}

#[test]
fn held_file_is_waited_for_and_never_lost() {
    let dir = tempfile::tempdir().unwrap();
    let storage = DiskStorage::existing(dir.path()).unwrap();
    for name in ["a", "b"] {
        fs::write(dir.path().join(name), name).unwrap();
    }
    let before = files(dir.path());
    for name in ["a", "b"] {
        let _held = hold(&dir.path().join(name));
        storage.rename("a", "b").unwrap_err();
        assert_eq!(files(dir.path()), before);
    }
    release_during(hold(&dir.path().join("b")), || storage.rename("a", "b")).unwrap();
    assert_eq!(read_files(&storage), [("b".to_owned(), b"a".to_vec())].into());
    release_during(hold(&dir.path().join("b")), || storage.remove("b")).unwrap();
    assert!(files(dir.path()).is_empty());
}

#[test]
fn only_a_writer_holds_the_lock() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path()).unwrap();
    let lock = dir.path().join("LOCK");
    let error = Log::open(dir.path().to_str().unwrap().to_uppercase()).unwrap_err();
    assert!(matches!(error, Error::Locked { pid, .. } if pid == Some(std::process::id())), "{error}");
    assert!(fs::read(&lock).unwrap().starts_with(b"stratalog"));
    assert!(fs::remove_file(&lock).is_err() && fs::rename(&lock, dir.path().join("other")).is_err());
    log.close().unwrap();
    release_during(hold(&lock), || Log::open(dir.path())).unwrap();
}

#[test]
fn log_never_changes_directory_that_took_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let moved = dir.path().join("moved");
    let log = manual_options().open(&path).unwrap();
    fill(&log, stream(1), 1);
    // Windows refuses the rename, but Wine allows it.
    if fs::rename(&path, &moved).is_ok() {
        manual_options().open(&path).unwrap().close().unwrap();
        let before = files(&path);
        assert!(log.checkpoint().is_err());
        drop(log);
        assert!(files(&path) == before);
        assert_eq!(read_all(&Log::open(&moved).unwrap()).len(), 1);
    }
}

#[test]
fn snapshot_is_not_replaced_and_avoids_reserved_names() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let backup = dir.path().join("backup");
    let log = manual_options().open(&path).unwrap();
    fill(&log, stream(1), 20);
    log.snapshot(&backup).unwrap();
    let before = files(&backup);
    assert!(!before.contains_key("LOCK"));
    fill(&log, stream(1), 1);
    for target in [backup.clone(), path.join("origin"), path.join("Stratalog.Ages"), path.join("ORIGIN. ")] {
        let result = log.snapshot(&target);
        assert!(matches!(result, Err(Error::InvalidDestination { .. })), "{target:?}: {result:?}");
    }
    assert!(files(&backup) == before);
}

#[test]
fn snapshot_excludes_writers_and_is_removed_if_it_fails() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let interrupt = Arc::new(Mutex::new(true));
    let hook = {
        let backup = backup.clone();
        let interrupt = Arc::clone(&interrupt);
        move |_: &str, _: &str| {
            if *interrupt.lock().unwrap() && backup.join("00000000000000000001.segment").exists() {
                assert!(matches!(DiskStorage::existing(&backup).unwrap().lock(), Err(Error::Locked { .. })));
                return Err(std::io::Error::other("interrupted"));
            }
            Ok(())
        }
    };
    let disk = Arc::new(DiskStorage::create(&dir.path().join("log")).unwrap());
    let storage = HookedStorage::around(disk, Arc::new(hook), no_hook());
    let log = manual_options().open_storage(Arc::new(storage)).unwrap();
    fill(&log, stream(1), 60);
    log.snapshot(&backup).unwrap_err();
    assert!(!backup.exists());
    *interrupt.lock().unwrap() = false;
    log.snapshot(&backup).unwrap();
    assert!(read_all(&Log::open(&backup).unwrap()) == read_all(&log));
}
