//! Tests that a new log is private, and that later files are no more and no less accessible than those they replace.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use stratalog::{CompactOptions, Log, check};
use testkit::unprivileged::{NOBODY, mode, set_mode};
use testkit::{batch, files, manual_options, stream};

fn write_two_streams(log: &Log) {
    for n in 0..40 {
        log.stream(stream(u128::from(n % 2))).append(batch(n, 1, 4_000)).unwrap();
    }
}

/// Creates a log whose files have `mode` and, if this process may set it, another group. Returns the group.
fn create(directory: &Path, mode: u32) -> u32 {
    let log = manual_options().open(directory).unwrap();
    write_two_streams(&log);
    log.close().unwrap();
    for name in files(directory).keys() {
        let _ = chown(directory.join(name), None, Some(NOBODY));
        set_mode(directory.join(name), mode);
    }
    fs::metadata(directory.join("LOCK")).unwrap().gid()
}

/// Runs every kind of maintenance, and checks the mode and group of all files after each.
fn maintain(directory: &Path, mode: u32, group: u32) {
    let check_in = |directory: &Path, after: &str| {
        for name in files(directory).keys() {
            let metadata = fs::metadata(directory.join(name)).unwrap();
            assert_eq!((metadata.mode() & 0o7777, metadata.gid()), (mode, group), "{name} after {after}");
        }
    };
    let check = |after| check_in(directory, after);
    let log = manual_options().recycle(true).open(directory).unwrap();
    log.stream(stream(0)).delete().unwrap();
    assert!(log.compact(&CompactOptions::new()).unwrap().rewritten > 0);
    check("a compaction");
    write_two_streams(&log);
    (0..2).for_each(|n| log.stream(stream(n)).delete().unwrap());
    log.run_maintenance().unwrap();
    write_two_streams(&log);
    check("recycling");
    log.close().unwrap();
    fs::write(directory.join("checkpoint-0"), "corrupt").unwrap();
    let repaired = tempfile::tempdir().unwrap();
    _ = check::repair(directory, repaired.path(), &mut |_| {}).unwrap();
    check_in(repaired.path(), "a repair");
}

#[test]
fn maintenance_keeps_mode_and_group() {
    for mode in [0o600, 0o660] {
        let dir = tempfile::tempdir().unwrap();
        let group = create(dir.path(), mode);
        maintain(dir.path(), mode, group);
    }
}

/// A restored log has no lock file until it is opened for writing.
#[test]
fn restored_log_keeps_mode_and_group() {
    for mode in [0o600, 0o660] {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let restored = dir.path().join("restored");
        let group = create(&source, mode);
        Log::restore(&source, &restored).unwrap();
        maintain(&restored, mode, group);
    }
}

#[test]
fn new_files_are_no_more_accessible_than_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 0o600);
    set_mode(dir.path().join("LOCK"), 0o644);
    let log = manual_options().open(dir.path()).unwrap();
    write_two_streams(&log);
    for name in files(dir.path()).keys().filter(|name| *name != "LOCK") {
        assert_eq!(fs::metadata(dir.path().join(name)).unwrap().mode() & 0o7777, 0o600, "{name}");
    }
}

fn assert_private(directory: &Path) {
    assert_eq!(mode(directory), 0o700, "{}", directory.display());
    for name in files(directory).keys() {
        assert_eq!(mode(directory.join(name)), 0o600, "{name} in {}", directory.display());
    }
}

#[test]
fn new_logs_and_their_copies_are_private() {
    let parent = tempfile::tempdir().unwrap();
    let path = |name| parent.path().join(name);
    let log = manual_options().open(path("log")).unwrap();
    write_two_streams(&log);
    log.snapshot(path("snapshot")).unwrap();
    log.close().unwrap();
    Log::restore(path("snapshot"), path("restored")).unwrap();
    _ = check::repair(path("log"), path("repaired"), &mut |_| {}).unwrap();
    ["log", "snapshot", "restored", "repaired"].map(path).iter().for_each(|path| assert_private(path));
}

#[test]
fn existing_directory_keeps_its_mode_and_limits_that_of_the_files() {
    for directory_mode in [0o700, 0o750, 0o755] {
        let dir = tempfile::tempdir().unwrap();
        set_mode(dir.path(), directory_mode);
        // This shows what the umask lets through.
        let probe = dir.path().join("probe");
        fs::write(&probe, "").unwrap();
        let expected = mode(&probe) & directory_mode;
        fs::remove_file(probe).unwrap();

        write_two_streams(&manual_options().open(dir.path()).unwrap());
        assert_eq!(mode(dir.path()), directory_mode);
        for name in files(dir.path()).keys() {
            assert_eq!(mode(dir.path().join(name)), expected, "{name}");
        }
    }
}
