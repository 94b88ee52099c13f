//! File systems that lack something that a log needs: an error says what, or another way is taken.

use std::path::Path;

use stratalog::storage::{Access, DiskStorage, Storage};

#[test]
fn a_file_system_that_syncs_no_directories_is_named() {
    // Linux's own one that refuses it.
    let Ok(storage) = DiskStorage::existing(Path::new("/proc")) else { return };
    let Err(error) = storage.sync_directory() else { return };
    let text = error.to_string();
    assert!(text.contains("proc") && text.contains("fsync") && text.contains("ext4"), "{text}");
}

#[test]
fn a_file_that_cannot_be_mapped_is_read_by_position() {
    let Ok(storage) = DiskStorage::existing(Path::new("/sys/kernel/mm/transparent_hugepage")) else { return };
    let Ok(file) = storage.open("enabled", Access::Read) else { return };
    assert!(file.map(1).unwrap().is_none());
    let mut bytes = [0; 16];
    assert!(file.read_at(&mut bytes, 0).unwrap() > 0);
}
