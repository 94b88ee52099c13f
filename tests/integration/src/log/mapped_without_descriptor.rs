//! A file that is mapped needs no descriptor, and keeps its lock: no writer takes it for the next segment.

use std::path::Path;

use stratalog::storage::{Access, DiskStorage, Storage};

fn descriptors(file: &Path) -> usize {
    let fds = std::fs::read_dir("/proc/self/fd").unwrap();
    fds.filter(|fd| std::fs::read_link(fd.as_ref().unwrap().path()).is_ok_and(|open| open == file)).count()
}

#[test]
fn the_lock_of_a_mapped_file_lasts_as_long_as_the_map() {
    let directory = tempfile::tempdir().unwrap();
    let storage = DiskStorage::create(directory.path()).unwrap();
    // Another handle on the directory, as another process has one.
    let other = DiskStorage::existing(directory.path()).unwrap();
    drop(storage.create("file", 8192).unwrap());
    let path = directory.path().canonicalize().unwrap().join("file");

    let file = storage.open("file", Access::Read).unwrap();
    assert_eq!(descriptors(&path), 1);
    let map = file.map(8192).unwrap().unwrap();
    let second = map.clone();
    drop(file);
    assert_eq!(descriptors(&path), 0);
    for map in [map, second] {
        assert!(other.reclaim("file", "next").unwrap().is_none(), "it is mapped");
        drop(map);
    }
    assert!(other.reclaim("file", "next").unwrap().is_some());
}
