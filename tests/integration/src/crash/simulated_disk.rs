//! Tests that the simulated disk loses and tears writes as a real disk can.

use std::sync::Arc;

use stratalog::storage::{Access, SimulatedStorage, Storage, StorageFile, Survives};

const SECTOR: usize = 512;
const BLOCK: usize = 4096;

/// Returns a disk with a durable file "a" that holds two blocks of zeros.
fn disk(seed: u64) -> (SimulatedStorage, Arc<dyn StorageFile>) {
    let storage = SimulatedStorage::new(seed);
    let file = storage.create("a", 2 * BLOCK as u64).unwrap();
    file.sync().unwrap();
    storage.sync_directory().unwrap();
    (storage, file)
}

fn content(storage: &SimulatedStorage, name: &str) -> Option<Vec<u8>> {
    let file = storage.open(name, Access::Read).ok()?;
    let mut bytes = vec![1; file.size().ok()? as usize];
    assert_eq!(file.read_at(&mut bytes, 0).unwrap(), bytes.len());
    Some(bytes)
}

/// Returns the durable contents of file "a".
fn durable_content(storage: &SimulatedStorage) -> Vec<u8> {
    content(&storage.after_power_cut(Survives::Nothing, 0), "a").unwrap()
}

#[test]
fn power_cut_keeps_selected_changes() {
    let storage = SimulatedStorage::new(1);
    let file = storage.create("a", 0).unwrap();
    file.sync().unwrap();
    storage.sync_directory().unwrap();
    assert_eq!(storage.unsynced(), 0);
    file.write_at(&[7; 1024], 0).unwrap();
    storage.rename("a", "b").unwrap();
    // The name, the length and two sectors are unsynced.
    assert_eq!(storage.unsynced(), 4);
    assert_eq!(content(&storage.after_power_cut_keeping(|_| false), "a"), Some(Vec::new()));
    assert_eq!(content(&storage.after_power_cut_keeping(|_| true), "b"), Some(vec![7; 1024]));
    let torn = content(&storage.after_power_cut_keeping(|k| k == 1 || k == 3), "a").unwrap();
    assert!(torn[..SECTOR] == [0; SECTOR] && torn[SECTOR..] == [7; SECTOR]);
}

#[test]
fn later_sync_does_not_restore_data_lost_by_failed_sync() {
    let mut lost = 0;
    for seed in 0..20 {
        let (storage, file) = disk(seed);
        file.write_at(&[7; SECTOR], 0).unwrap();
        storage.fail_sync(2);
        assert!(file.sync().is_err());
        file.write_at(&[8; SECTOR], SECTOR as u64).unwrap();
        file.sync().unwrap();
        let bytes = content(&storage.after_power_cut(Survives::Everything, 0), "a").unwrap();
        assert_eq!(bytes[SECTOR..2 * SECTOR], [8; SECTOR]);
        lost += usize::from(bytes[0] == 0);
    }
    assert!((1..20).contains(&lost), "{lost}");
}

#[test]
fn blocks_tear_at_sector_boundaries() {
    let mut kinds = [0; 3];
    for seed in 0..200 {
        let (storage, file) = disk(seed);
        file.write_at(&[9; BLOCK], 0).unwrap();
        let bytes = content(&storage.after_power_cut(Survives::Chance(128), seed), "a").unwrap();
        let sectors_with =
            |value| bytes.chunks(SECTOR).filter(|sector| sector.iter().all(|byte| *byte == value)).count();
        assert_eq!(sectors_with(9) + sectors_with(0), bytes.len() / SECTOR);
        kinds[usize::from(sectors_with(9) > 0) + usize::from(sectors_with(9) == BLOCK / SECTOR)] += 1;
    }
    assert!(kinds.iter().all(|kind| *kind > 10), "{kinds:?}");
}

#[test]
fn background_writeback_is_durable() {
    let (storage, file) = disk(1);
    file.write_at(&[1; SECTOR], 0).unwrap();
    storage.write_back(255);
    (0..64).for_each(|_| assert!(file.size().is_ok()));
    storage.write_back(0);
    file.write_at(&[2; SECTOR], 0).unwrap();
    assert_eq!(durable_content(&storage)[..SECTOR], [1; SECTOR]);
}

#[test]
fn truncated_range_reads_as_zeros_after_growth() {
    let (storage, file) = disk(1);
    file.write_at(&[5; BLOCK], 0).unwrap();
    file.sync().unwrap();
    file.set_len(100).unwrap();
    file.set_len(BLOCK as u64).unwrap();
    file.sync().unwrap();
    assert!(durable_content(&storage)[..100].iter().all(|byte| *byte == 5));
    assert!(durable_content(&storage)[100..].iter().all(|byte| *byte == 0));
}
