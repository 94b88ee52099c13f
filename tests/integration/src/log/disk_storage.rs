//! Tests of the parts of the `Storage` contract that operating systems implement differently.

use std::fs;

use stratalog::storage::{Access, DiskStorage, MemoryStorage, Storage, StorageFile};
use stratalog::{Error, Log};
use testkit::{fill, open, read_all, read_files, run_threads, small_options, stream};

fn storage() -> (tempfile::TempDir, DiskStorage) {
    let dir = tempfile::tempdir().unwrap();
    let storage = DiskStorage::existing(dir.path()).unwrap();
    (dir, storage)
}

fn content(file: &dyn StorageFile) -> Vec<u8> {
    let mut bytes = vec![0; 100];
    let len = file.read_at(&mut bytes, 0).unwrap();
    bytes[..len].to_vec()
}

#[test]
fn open_file_can_be_replaced_and_removed() {
    let (dir, storage) = storage();
    let mut files = Vec::new();
    for n in 0..3 {
        let file = storage.create("new", 1).unwrap();
        file.write_at(&[n], 0).unwrap();
        storage.rename("new", "file").unwrap();
        assert_eq!(read_files(&storage), [("file".to_owned(), vec![n])].into());
        files.push(file);
    }
    storage.remove("file").unwrap();
    assert!(storage.list().unwrap().is_empty());
    assert_eq!(storage.open("file", Access::Read).unwrap_err().kind(), std::io::ErrorKind::NotFound);
    files.push(storage.create("file", 2).unwrap());
    files.push(storage.create("file", 3).unwrap());
    storage.sync_directory().unwrap();
    let contents: Vec<_> = files.drain(..).map(|file| content(file.as_ref())).collect();
    assert_eq!(contents, [&[0][..], &[1], &[2], &[0, 0], &[0, 0, 0]]);
    assert_eq!(testkit::files(dir.path()).into_keys().collect::<Vec<_>>(), ["file"]);
}

#[test]
fn small_write_after_a_truncation_does_not_fault() {
    let (_dir, storage) = storage();
    let file = storage.create("file", 1 << 20).unwrap();
    file.store_at(b"mapped", 0).unwrap();
    file.set_len(0).unwrap();
    file.store_at(b"data", 64 << 10).unwrap();
    assert_eq!(file.size().unwrap(), (64 << 10) + 4);
}

#[test]
fn reader_can_sync_file() {
    let (_dir, storage) = storage();
    let writer = storage.create("old", 4).unwrap();
    let reader = storage.open("old", Access::Read).unwrap();
    writer.write_at(b"data", 0).unwrap();
    reader.sync().unwrap();
    assert!(reader.write_at(b"more", 0).is_err());
}

#[test]
fn concurrent_accesses_use_their_own_positions() {
    let (_dir, storage) = storage();
    let file = storage.create("file", 8).unwrap();
    run_threads(4, |position| {
        for n in 0..=u8::MAX {
            let mut byte = [0];
            file.write_at(&[n], position).unwrap();
            assert_eq!((file.read_at(&mut byte, position).unwrap(), byte), (1, [n]));
        }
    });
    // On Windows, these positions could mean the end of the file and the cursor.
    assert!(file.write_at(b"x", u64::MAX).is_err() && file.write_at(b"x", u64::MAX - 1).is_err());
    assert_eq!(content(file.as_ref()), [255, 255, 255, 255, 0, 0, 0, 0]);
    assert_eq!(file.read_at(&mut [0], 9).unwrap(), 0);
}

#[test]
fn absolute_path_is_never_an_address() {
    let dir = tempfile::tempdir().unwrap();
    Log::open(dir.path().join("me@example.com a=1;b")).unwrap();
}

/// Windows may replace a file in two steps, between which the writer can be killed.
#[test]
fn interrupted_replacement_loses_nothing() {
    let (dir, storage) = storage();
    let log = open(&small_options(), &MemoryStorage::new());
    fill(&log, stream(1), 40);
    let records = read_all(&log);
    log.snapshot_to(&storage).unwrap();
    small_options().open(dir.path()).unwrap().close().unwrap();
    let others = ["checkpoint-0", "checkpoint-1", "ORIGIN"].map(String::from);
    for name in testkit::segment_names(&storage).into_iter().chain(others) {
        let path = dir.path().join(&name);
        let replaced = dir.path().join(format!("{name}.stratalog-replaced"));
        fs::copy(&path, dir.path().join(format!("{name}.tmp"))).unwrap();
        fs::rename(&path, &replaced).unwrap();
        if cfg!(windows) {
            assert!(read_all(&Log::open_read_only(dir.path()).unwrap()) == records);
            testkit::assert_clean(&storage);
        } else {
            let error = small_options().open(dir.path()).unwrap_err();
            assert!(matches!(&error, Error::Invalid(text) if text.contains(&name)), "{error}");
            fs::rename(&replaced, &path).unwrap();
        }
        assert!(read_all(&small_options().open(dir.path()).unwrap()) == records);
        assert!(!replaced.exists());
    }
    // After the second step, the old file is merely left over.
    let leftovers = ["00000000000000000001.segment.stratalog-replaced", "stratalog.removed-0123456789abcdef"];
    leftovers.iter().for_each(|name| fs::write(dir.path().join(name), "old").unwrap());
    assert!(read_all(&small_options().open(dir.path()).unwrap()) == records);
    assert!(leftovers.iter().all(|name| !dir.path().join(name).exists()));
}
