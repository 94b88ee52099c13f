//! Opening a directory: recognizing a log, excluding other writers and handling limited file systems.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use stratalog::storage::{Access, DiskStorage, MemoryStorage, Storage};
use stratalog::{CompactOptions, Error, Log, check};
use testkit::environment::leave_out;
use testkit::files;

use super::support::{
    append, assert_intact, closed_log, fill, open, options, read_all, read_file, repair_directory, segments,
    stream,
};

/// Returns the result of every operation that opens `directory`.
fn open_results(directory: &Path) -> [Result<(), Error>; 4] {
    let storage: Arc<dyn Storage> = Arc::new(DiskStorage::existing(directory).unwrap());
    [
        options().open_read_only(directory).map(drop),
        check::verify_storage(storage.as_ref(), &mut |_| {}).map(drop),
        repair_directory(directory),
        options().open(directory).and_then(|log| log.close()),
    ]
}

fn assert_not_a_log(directory: &Path, file: &str) {
    let before = files(directory);
    for result in open_results(directory) {
        let error = result.unwrap_err();
        assert!(matches!(error, Error::NotALog { .. }) && error.to_string().contains(file), "{error}");
    }
    assert_eq!(files(directory), before);
}

#[test]
fn foreign_file_named_spare_is_untouched() {
    for size in [0, 7, 100_000, 1 << 20] {
        let dir = tempfile::tempdir().unwrap();
        let mut content = vec![b'x'; size];
        // A disk image starts with zeros, as a spare segment does.
        content.iter_mut().take(8192.min(size.saturating_sub(1))).for_each(|byte| *byte = 0);
        fs::write(dir.path().join("spare"), &content).unwrap();
        assert_not_a_log(dir.path(), "spare");
        fs::write(dir.path().join("notes.txt"), "foreign").unwrap();
        assert_not_a_log(dir.path(), "notes.txt");
    }
}

/// The names that a log reads, replaces or deletes.
const LOG_FILE_NAMES: [&str; 12] = [
    "checkpoint-0",
    "checkpoint-1",
    "checkpoint-0.tmp",
    "00000000000000000001.segment",
    "00000000000000000001.segment.tmp",
    "00000000000000000001.index",
    "00000000000000000001.free",
    "00000000000000000001-0.aside",
    "spare.tmp",
    "stratalog.reserve",
    "ORIGIN",
    "LOCK",
];

#[test]
fn foreign_files_with_the_names_of_log_files_are_untouched() {
    for name in LOG_FILE_NAMES {
        for other in [None, Some(("photo.jpg", "JFIF")), Some(("LOCK", "")), Some(("LOCK", "123\n"))] {
            let dir = tempfile::tempdir().unwrap();
            other.inspect(|(other, content)| fs::write(dir.path().join(other), content).unwrap());
            fs::write(dir.path().join(name), "STRATEGY for the next quarter\n".repeat(500)).unwrap();
            assert_not_a_log(dir.path(), "");
        }
    }
}

#[test]
fn blank_files_do_not_make_a_directory_a_log() {
    for name in LOG_FILE_NAMES.into_iter().chain(["spare"]) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(name), vec![0; 100_000]).unwrap();
        fs::write(dir.path().join("photo.jpg"), "JFIF").unwrap();
        assert_not_a_log(dir.path(), "");
    }
}

#[test]
fn files_that_resemble_quarantined_ones_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    Log::open(dir.path()).unwrap().close().unwrap();
    let names = ["2026-notes.aside", "2026-notes.aside.tmp"];
    names.iter().for_each(|name| fs::write(dir.path().join(name), "notes").unwrap());
    let log = Log::open(dir.path()).unwrap();
    append(&log, 0);
    log.compact(&CompactOptions::new().remove_quarantined(true)).unwrap();
    assert!(names.iter().all(|name| dir.path().join(name).exists()));
}

#[test]
fn url_is_rejected_as_directory() {
    let dir = tempfile::tempdir().unwrap();
    let address = dir.path().join("postgres://log:secret@host/log");
    for result in [options().open(&address).map(drop), options().open_read_only(&address).map(drop)] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("found an address") && !error.contains("secret"), "{error}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn subdirectory_named_spare_is_not_a_log() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("spare")).unwrap();
    assert_not_a_log(dir.path(), "spare");
}

#[test]
fn lone_foreign_lock_file_is_untouched() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("LOCK"), "foreign").unwrap();
    assert_not_a_log(dir.path(), "LOCK");
}

#[test]
fn log_can_be_created_in_volume_root() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("lost+found")).unwrap();
    let log = Log::open(dir.path()).unwrap();
    append(&log, 0);
    log.close().unwrap();
    for result in open_results(dir.path()) {
        result.unwrap();
    }
    assert!(dir.path().join("lost+found").is_dir());
}

/// Covers the files that a crash during the first session can leave behind.
#[test]
fn empty_log_is_recognised_among_other_files() {
    for (log_files, other_files) in
        [(&[][..], &["application.state"][..]), (&["spare"], &["notes"]), (&["spare.tmp"], &["notes"])]
    {
        let dir = tempfile::tempdir().unwrap();
        let log = Log::open(dir.path()).unwrap();
        for name in log_files.iter().chain(other_files) {
            fs::write(dir.path().join(name), "incomplete").unwrap();
        }
        options().open_read_only(dir.path()).unwrap();
        drop(log);
        for result in open_results(dir.path()) {
            result.unwrap();
        }
        let log = Log::open(dir.path()).unwrap();
        append(&log, 0);
        log.close().unwrap();
        for name in other_files {
            assert_eq!(fs::read(dir.path().join(name)).unwrap(), b"incomplete");
        }
    }
}

/// A storage need not have a lock file, and a crash can leave any prefix of a header in the first spare.
#[test]
fn lone_spare_with_partial_header_is_a_log() {
    let closed = closed_log();
    let header = read_file(&closed, &segments(&closed)[0]);
    for written in 0..=128 {
        let storage = MemoryStorage::new();
        storage.create("spare", 64 << 10).unwrap().write_at(&header[..written], 0).unwrap();
        let log = open(&storage).unwrap();
        append(&log, 0);
        log.close().unwrap();
    }
}

/// A crash can interrupt the first write to the lock file.
#[test]
fn lone_blank_lock_file_is_an_empty_log() {
    for content in [&[][..], &[0; 64]] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("LOCK"), content).unwrap();
        let log = Log::open(dir.path()).unwrap();
        append(&log, 0);
        log.close().unwrap();
    }
}

fn assert_locked(result: stratalog::Result<Log>) {
    assert!(matches!(result, Err(Error::Locked { .. })), "{result:?}");
}

#[test]
#[cfg_attr(windows, ignore = "Windows cannot remove or replace LOCK while it is held")]
fn removed_lock_file_is_recreated_and_excludes_writers() {
    let dir = tempfile::tempdir().unwrap();
    let lock = dir.path().join("LOCK");
    let log = options().open(dir.path()).unwrap();
    for round in 0..3 {
        fill(&log, round * 40..round * 40 + 20);
        fs::remove_file(&lock).unwrap();
        assert_locked(options().open(dir.path()));
        // The next segment or checkpoint recreates the file.
        fill(&log, round * 40 + 20..round * 40 + 40);
        assert!(lock.exists());
        let error = options().open(dir.path()).unwrap_err();
        let pid = std::process::id();
        assert!(matches!(error, Error::Locked { pid: Some(holder), .. } if holder == pid), "{error}");
    }
    let expected = read_all(&log);
    log.close().unwrap();
    assert_intact(dir.path(), &options(), &expected);
}

/// This can happen on a file system without directory locks.
#[test]
#[cfg_attr(windows, ignore = "Windows cannot remove or replace LOCK while it is held")]
fn replaced_lock_file_blocks_segments_and_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let lock = dir.path().join("LOCK");
    // A checkpoint in the background would leave the one below nothing to write.
    let log = options().maintenance(stratalog::Maintenance::Caller).open(dir.path()).unwrap();
    append(&log, 0);
    fs::rename(&lock, dir.path().join("LOCK.old")).unwrap();
    fs::write(&lock, "12345\n").unwrap();
    assert_locked(options().open(dir.path()));
    let error = log.checkpoint().unwrap_err();
    assert!(error.to_string().contains("LOCK") && error.to_string().contains("writer"), "{error}");
    let large = vec![7; 200 << 10];
    let error = log.stream(stream(1)).append(stratalog::Batch::one(&large)).unwrap_err();
    assert!(error.to_string().contains("LOCK"), "{error}");
    assert_eq!(fs::read(&lock).unwrap(), b"12345\n");
    // The writer resumes once its lock file is restored.
    fs::rename(dir.path().join("LOCK.old"), &lock).unwrap();
    fill(&log, 1..60);
    let expected = read_all(&log);
    log.close().unwrap();
    assert_intact(dir.path(), &options(), &expected);
}

/// The copy shares the original's lock file until opening replaces it.
#[test]
#[cfg_attr(windows, ignore = "on Windows, hard links to LOCK share one lock")]
fn hard_linked_copy_has_independent_lock() {
    let root = tempfile::tempdir().unwrap();
    let original = root.path().join("log");
    let copy = root.path().join("copy");
    options().open(&original).unwrap().close().unwrap();
    fs::create_dir(&copy).unwrap();
    fs::hard_link(original.join("LOCK"), copy.join("LOCK")).unwrap();
    let copy_log = options().open(&copy).unwrap();
    let original_log = options().open(&original).unwrap();
    assert_locked(options().open(&copy));
    assert_locked(options().open(&original));
    append(&copy_log, 0);
    append(&original_log, 1);
    assert_ne!(read_all(&copy_log), read_all(&original_log));
}

/// The lock must not be reentrant, even though both opens use the same directory handle.
#[test]
fn shared_storage_can_be_locked_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let storage = std::sync::Arc::new(DiskStorage::create(dir.path()).unwrap());
    let log = options().open_storage(storage.clone()).unwrap();
    assert_locked(options().open_storage(storage.clone()));
    assert_eq!(fs::remove_file(dir.path().join("LOCK")).is_ok(), cfg!(unix));
    assert_locked(options().open_storage(storage.clone()));
    append(&log, 0);
    log.close().unwrap();
    options().open_storage(storage).unwrap().close().unwrap();
}

#[test]
#[cfg_attr(any(portable, not(target_os = "linux")), ignore = "needs /proc")]
fn unsupported_directory_sync_names_file_system() {
    // procfs rejects fsync on directories.
    if fs::File::open("/proc").unwrap().sync_all().is_ok() {
        return leave_out("the error", "this /proc can be synced");
    }
    let text = DiskStorage::existing("/proc").unwrap().sync_directory().unwrap_err().to_string();
    assert!(text.contains("proc") && text.contains("fsync") && text.contains("ext4"), "{text}");
}

#[test]
fn unmappable_file_falls_back_to_positioned_reads() {
    let directory = Path::new("/sys/devices/system/cpu");
    if !directory.join("online").exists() {
        return leave_out("a file that cannot be mapped", "there is no sysfs");
    }
    let file = DiskStorage::existing(directory).unwrap().open("online", Access::Read).unwrap();
    assert!(file.map(1).unwrap().is_none());
    let mut bytes = [0; 16];
    assert!(file.read_at(&mut bytes, 0).unwrap() > 0);
}
