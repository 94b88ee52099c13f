//! A copy of a directory and its original share no byte that is written to, however the copy was made.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use crate::corruption::verbs::{all, content, crashed_log, fill, flip_bit, frames, image, options, verify};
use stratalog::storage::{Access, DiskStorage, Storage};
use stratalog::{Log, Maintenance, Options, Record, SeqId};

fn linked(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::hard_link(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

fn assert_whole(directory: &Path, options: &Options, due: &[Record]) {
    let report = verify(&DiskStorage::existing(directory).unwrap());
    assert!(report.is_clean(), "{}: {:#?}", directory.display(), report.findings);
    let log = options.open(directory).unwrap();
    assert_eq!(all(&log), due);
}

fn close(log: Log) -> Vec<Record> {
    let records = all(&log);
    log.close().unwrap();
    records
}

#[test]
fn a_copy_by_hard_links_of_a_closed_log_and_its_original_grow_apart() {
    for recycle in [false, true] {
        let both = tempfile::tempdir().unwrap();
        let (original, copy) = (both.path().join("log"), both.path().join("copy"));
        let options = options().recycle(recycle);
        let log = options.open(&original).unwrap();
        fill(&log, 0..100);
        log.purge(crate::corruption::verbs::stream(0), SeqId(log.committed().0 - 20)).unwrap();
        close(log);
        linked(&original, &copy);

        let log = options.open(&copy).unwrap();
        fill(&log, 100..160);
        let in_copy = close(log);
        let log = options.open(&original).unwrap();
        fill(&log, 200..290);
        let in_original = close(log);
        assert_whole(&copy, &options, &in_copy);
        assert_whole(&original, &options, &in_original);
    }
}

/// Once its segment is freed, the tail would pass for records that were never purged.
#[test]
fn a_torn_tail_is_cut_off_in_a_copy_by_hard_links_and_not_in_its_original() {
    let both = tempfile::tempdir().unwrap();
    let (original, copy) = (both.path().join("log"), both.path().join("copy"));
    let killed = crashed_log();
    let last = frames(&killed).pop().unwrap();
    flip_bit(&killed, &last.file, 8 * last.end - 1);
    fs::create_dir(&original).unwrap();
    for (name, bytes) in image(&killed) {
        fs::write(original.join(name), bytes).unwrap();
    }
    linked(&original, &copy);

    let log = options().open(&copy).unwrap();
    assert_eq!(log.recovery().torn_tail.as_ref().unwrap().position, last.start);
    let due = close(log);
    assert_eq!(fs::metadata(copy.join(&last.file)).unwrap().len(), last.start);
    assert_eq!(fs::read(original.join(&last.file)).unwrap(), content(&killed, &last.file));
    assert_whole(&copy, &options(), &due);
}

/// What a live writer holds is never taken over by a writer in a copy.
#[test]
fn a_copy_by_hard_links_of_a_live_log_takes_nothing_from_it() {
    for recycle in [false, true] {
        for copied_at in [1, 10, 25, 40, 55] {
            let both = tempfile::tempdir().unwrap();
            let (original, copy) = (both.path().join("log"), both.path().join("copy"));
            let options = options().recycle(recycle);
            // Without threads of its own: none changes a name while the directory is copied.
            let log = options.clone().maintenance(Maintenance::Caller).open(&original).unwrap();
            fill(&log, 0..copied_at);
            log.run_maintenance().unwrap();
            assert!(original.join("spare").exists());
            let upto = log.committed();
            linked(&original, &copy);
            // As a copy that was made by other means than the lock file's.
            fs::remove_file(copy.join("LOCK")).unwrap();
            let other = options.open(&copy).unwrap();
            assert_eq!(other.committed(), upto);
            fill(&log, copied_at..100);
            fill(&other, 200..260);
            let (in_original, in_copy) = (close(log), close(other));
            assert_whole(&original, &options, &in_original);
            assert_whole(&copy, &options, &in_copy);
        }
    }
}

/// As `cp --sparse=always` leaves it, or a backup: a store into a hole needs room that may not be there.
#[test]
fn a_spare_with_holes_has_all_its_blocks_before_it_is_written_to() {
    let dir = tempfile::tempdir().unwrap();
    let log = options().open(dir.path()).unwrap();
    fill(&log, 0..40);
    close(log);
    let spare = dir.path().join("spare");
    let len = fs::metadata(&spare).unwrap().len();
    assert!(len >= 64 << 10);
    fs::remove_file(&spare).unwrap();
    fs::File::create(&spare).unwrap().set_len(len).unwrap();
    assert_eq!(fs::metadata(&spare).unwrap().blocks(), 0);
    let log = options().open(dir.path()).unwrap();
    let held = fs::metadata(&spare).map_or(len, |found| found.blocks() * 512);
    assert!(held >= len, "{held} of {len} bytes have blocks");
    drop(log);
}

#[test]
fn a_spare_that_is_a_hole_of_terabytes_gets_no_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let log = options().open(dir.path()).unwrap();
    fill(&log, 0..10);
    close(log);
    let spare = dir.path().join("spare");
    fs::File::create(&spare).unwrap().set_len(1 << 40).unwrap();
    let log = options().open(dir.path()).unwrap();
    assert!(fs::metadata(&spare).map_or(0, |found| found.blocks()) * 512 < 1 << 30);
    fill(&log, 10..60);
    let due = close(log);
    assert_whole(dir.path(), &options(), &due);
}

/// The same of a segment whose file is used again.
#[test]
fn a_file_with_holes_is_reclaimed_with_all_its_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let file = fs::File::create(dir.path().join("old")).unwrap();
    file.set_len(1 << 20).unwrap();
    file.write_all_at(b"kept", 300_000).unwrap();
    drop(file);
    let storage = DiskStorage::existing(dir.path()).unwrap();
    let Some(file) = storage.reclaim("old", "new").unwrap() else { return };
    assert!(fs::metadata(dir.path().join("new")).unwrap().blocks() * 512 >= 1 << 20);
    let mut bytes = [0; 4];
    file.read_at(&mut bytes, 300_000).unwrap();
    assert_eq!(&bytes, b"kept");
}

/// Recovery and repair write to existing files too.
#[test]
fn a_file_that_another_name_leads_to_is_not_opened_for_writing_and_not_written_over() {
    let dir = tempfile::tempdir().unwrap();
    let storage = DiskStorage::existing(dir.path()).unwrap();
    let (file, copy) = (dir.path().join("a"), dir.path().join("b"));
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
fn a_file_is_not_created_through_a_link() {
    let dir = tempfile::tempdir().unwrap();
    let storage = DiskStorage::existing(dir.path()).unwrap();
    fs::write(dir.path().join("theirs"), "precious").unwrap();
    std::os::unix::fs::symlink(dir.path().join("theirs"), dir.path().join("spare.tmp")).unwrap();
    storage.create("spare.tmp", 4).unwrap().write_at(b"ours", 0).unwrap();
    assert_eq!(fs::read(dir.path().join("theirs")).unwrap(), b"precious");
}
