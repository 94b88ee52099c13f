//! Tests for `Options::create`.

use std::fs;
use std::path::Path;

use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, Options};
use testkit::{abandon, files, manual_options, open, read_all};

fn options() -> Options {
    manual_options().create(false)
}

#[track_caller]
fn assert_refused(directory: &Path) {
    for result in [options().open(directory), options().open_read_only(directory)] {
        let error = result.unwrap_err();
        assert!(matches!(error, Error::NoLog { .. }), "{error:?}");
        assert!(error.to_string().contains(directory.to_str().unwrap()), "{error}");
    }
}

#[test]
fn unmounted_volume_is_refused_and_left_unchanged() {
    let mount_point = tempfile::tempdir().unwrap();
    assert_refused(&mount_point.path().join("log"));
    assert_refused(mount_point.path());
    assert_eq!(fs::read_dir(mount_point.path()).unwrap().count(), 0);
}

#[test]
fn emptied_directory_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(directory.path()).unwrap();
    log.stream("orders").append(["created"]).unwrap();
    log.close().unwrap();
    drop(log);
    for name in files(directory.path()).into_keys() {
        if name.ends_with(".segment") || name.starts_with("checkpoint") {
            fs::remove_file(directory.path().join(name)).unwrap();
        }
    }
    let remaining = files(directory.path());
    assert!(remaining.contains_key("LOCK"));
    assert_refused(directory.path());
    assert!(files(directory.path()) == remaining);
}

#[test]
fn log_exists_once_it_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    Log::open(directory.path()).unwrap().close().unwrap();
    options().open(directory.path()).unwrap().stream("orders").append(["created"]).unwrap();
    assert_eq!(read_all(&options().open_read_only(directory.path()).unwrap()).len(), 1);
}

#[test]
fn log_exists_once_it_is_written() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    log.stream("orders").append(["created"]).unwrap();
    abandon(log);
    assert_eq!(read_all(&open(&options(), &storage.copy().unwrap())).len(), 1);
}
