//! Writing to a copy of a log never affects the original, even with hard links or sparse files.

use std::fs;
#[cfg(unix)]
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use stratalog::storage::{Access, DiskStorage, Storage};
use stratalog::{Log, Maintenance, Record, SeqId};
#[cfg(unix)]
use testkit::environment::Feature;

use super::support::{
    assert_intact, crashed_log, fill, flip_bit, frames, image, options, read_all, read_file, stream,
};

fn hard_link_copy(from: &Path, to: &Path, excluded: Option<&str>) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_name().to_str() != excluded {
            fs::hard_link(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

fn close(log: Log) -> Vec<Record> {
    let records = read_all(&log);
    log.close().unwrap();
    records
}

#[test]
fn hard_linked_copy_of_closed_log_is_independent() {
    for recycle in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let original = root.path().join("log");
        let copy = root.path().join("copy");
        let options = options().recycle(recycle);
        let log = options.open(&original).unwrap();
        fill(&log, 0..100);
        log.stream(stream(0)).purge(SeqId(log.committed().0 - 20)).unwrap();
        close(log);
        hard_link_copy(&original, &copy, None);

        let log = options.open(&copy).unwrap();
        fill(&log, 100..160);
        let in_copy = close(log);
        let log = options.open(&original).unwrap();
        fill(&log, 200..290);
        let in_original = close(log);
        assert_intact(&copy, &options, &in_copy);
        assert_intact(&original, &options, &in_original);
    }
}

/// If the tail were left in place, it would look like unpurged records once its segment is freed.
#[test]
fn truncating_torn_tail_in_copy_leaves_original_unchanged() {
    let root = tempfile::tempdir().unwrap();
    let original = root.path().join("log");
    let copy = root.path().join("copy");
    let crashed = crashed_log();
    let last = frames(&crashed).pop().unwrap();
    flip_bit(&crashed, &last.file, 8 * last.end - 1);
    fs::create_dir(&original).unwrap();
    for (name, bytes) in image(&crashed) {
        fs::write(original.join(name), bytes).unwrap();
    }
    hard_link_copy(&original, &copy, None);

    let log = options().open(&copy).unwrap();
    assert_eq!(log.recovery().torn_tail.as_ref().unwrap().position, last.start);
    let expected = close(log);
    assert_eq!(fs::metadata(copy.join(&last.file)).unwrap().len(), last.start);
    assert_eq!(fs::read(original.join(&last.file)).unwrap(), read_file(&crashed, &last.file));
    assert_intact(&copy, &options(), &expected);
}

/// A writer in the copy must not reuse files that the original's writer has open.
#[test]
fn hard_linked_copy_of_open_log_is_independent() {
    for recycle in [false, true] {
        for copied_at in testkit::thinned([1, 10, 25, 40, 55], 3) {
            let root = tempfile::tempdir().unwrap();
            let original = root.path().join("log");
            let copy = root.path().join("copy");
            let options = options().recycle(recycle);
            // Disable background threads so that no file is renamed during the copy.
            let log = options.clone().maintenance(Maintenance::Caller).open(&original).unwrap();
            fill(&log, 0..copied_at);
            log.run_maintenance().unwrap();
            assert!(original.join("spare").exists());
            let up_to = log.committed();
            hard_link_copy(&original, &copy, Some("LOCK"));
            let other = options.open(&copy).unwrap();
            assert_eq!(other.committed(), up_to);
            fill(&log, copied_at..100);
            fill(&other, 200..260);
            let in_original = close(log);
            let in_copy = close(other);
            assert_intact(&original, &options, &in_original);
            assert_intact(&copy, &options, &in_copy);
        }
    }
}

/// Backups and `cp --sparse=always` create holes. Writing to a hole needs space that may be unavailable.
#[test]
#[cfg(unix)] // Windows never reuses files.
fn sparse_spare_is_allocated_before_use() {
    let dir = tempfile::tempdir().unwrap();
    let log = options().maintenance(Maintenance::Caller).open(dir.path()).unwrap();
    fill(&log, 0..40);
    log.run_maintenance().unwrap();
    close(log);
    let spare = dir.path().join("spare");
    let len = fs::metadata(&spare).unwrap().len();
    assert!(len >= 64 << 10);
    fs::remove_file(&spare).unwrap();
    fs::File::create(&spare).unwrap().set_len(len).unwrap();
    if Feature::BlockCounts.allows("that the spare was sparse") {
        assert_eq!(fs::metadata(&spare).unwrap().blocks(), 0);
    }
    let log = options().open(dir.path()).unwrap();
    let allocated = fs::metadata(&spare).map_or(len, |metadata| metadata.blocks() * 512);
    assert!(allocated >= len, "{allocated} of {len} bytes have blocks");
    drop(log);
}

#[test]
#[cfg(unix)] // Windows never reuses files.
fn huge_sparse_spare_is_not_allocated() {
    let dir = tempfile::tempdir().unwrap();
    let log = options().open(dir.path()).unwrap();
    fill(&log, 0..10);
    close(log);
    let spare = dir.path().join("spare");
    fs::File::create(&spare).unwrap().set_len(1 << 40).unwrap();
    let log = options().open(dir.path()).unwrap();
    assert!(fs::metadata(&spare).map_or(0, |metadata| metadata.blocks()) * 512 < 1 << 30);
    fill(&log, 10..60);
    let expected = close(log);
    assert_intact(dir.path(), &options(), &expected);
}

#[test]
#[cfg(unix)] // Windows never reuses files.
fn sparse_file_is_allocated_when_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let file = fs::File::create(dir.path().join("old")).unwrap();
    file.set_len(1 << 20).unwrap();
    file.write_all_at(b"kept", 300_000).unwrap();
    drop(file);
    let storage = DiskStorage::existing(dir.path()).unwrap();
    let reused = storage.reuse("old", "new").unwrap();
    let file = if Feature::Recycling.allows("that the file is reused and allocated") {
        assert!(fs::metadata(dir.path().join("new")).unwrap().blocks() * 512 >= 1 << 20);
        reused.unwrap()
    } else {
        storage.open("old", Access::Read).unwrap()
    };
    let mut bytes = [0; 4];
    file.read_at(&mut bytes, 300_000).unwrap();
    assert_eq!(&bytes, b"kept");
}

/// Recovery writes to existing files, so the storage itself must check for links.
#[test]
fn hard_linked_file_is_never_modified() {
    let dir = tempfile::tempdir().unwrap();
    let storage = DiskStorage::existing(dir.path()).unwrap();
    let file = dir.path().join("a");
    let copy = dir.path().join("b");
    fs::write(&file, "both").unwrap();
    fs::hard_link(&file, &copy).unwrap();
    let error = storage.open("a", Access::Write).unwrap_err();
    assert!(error.to_string().contains("hard links"), "{error}");
    assert!(storage.open("a", Access::Read).is_ok());
    storage.create("a", 4).unwrap().write_at(b"ours", 0).unwrap();
    assert_eq!(fs::read(&copy).unwrap(), b"both");
    assert_eq!(fs::read(&file).unwrap(), b"ours");
}

#[test]
#[cfg(unix)] // Symbolic links need privileges on Windows.
fn create_does_not_follow_symlinks() {
    let dir = tempfile::tempdir().unwrap();
    let storage = DiskStorage::existing(dir.path()).unwrap();
    fs::write(dir.path().join("foreign"), "precious").unwrap();
    std::os::unix::fs::symlink(dir.path().join("foreign"), dir.path().join("spare.tmp")).unwrap();
    storage.create("spare.tmp", 4).unwrap().write_at(b"ours", 0).unwrap();
    assert_eq!(fs::read(dir.path().join("foreign")).unwrap(), b"precious");
}
