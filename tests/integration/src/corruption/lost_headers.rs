//! A segment whose header is damaged loses the records that were hit and no others, also if the first frames are
//! damaged with it.

use std::ops::Range;

use crate::corruption::verbs::{
    all, assert_repaired, closed_log, flip_bit, frames, open, repair, segments, stream, zero_range,
};
use stratalog::Batch;
use stratalog::storage::{MemoryStorage, Storage};

/// Repairs the log, from which SeqIds in `hit` are lost.
fn assert_mended(storage: &MemoryStorage, damage: impl Fn(&MemoryStorage), hit: &Range<u64>, what: &str) {
    let due = all(&open(&storage.copy().unwrap()).unwrap());
    damage(storage);
    let report = repair(storage).unwrap();
    assert_eq!(report.lost_records, hit.end - hit.start, "{what}: {report:#?}");
    assert_repaired(storage, &due, hit, what);
}

#[test]
fn a_lost_header_and_the_first_frames_cost_the_records_of_those_only() {
    for name in segments(&closed_log()) {
        let storage = closed_log();
        let places = frames(&storage);
        let zeroed = places.iter().filter(|frame| frame.file == name && frame.start < 8192);
        let hit = zeroed.map(|frame| frame.seqs.clone()).reduce(|all, next| all.start..next.end).unwrap();
        assert_mended(&storage, |storage| zero_range(storage, &name, 0..8192), &hit, &name);
    }
}

#[test]
fn a_damaged_header_that_still_has_its_salt_serves_without_the_first_frame() {
    let storage = closed_log();
    let name = segments(&storage).remove(1);
    let first = frames(&storage).into_iter().find(|frame| frame.file == name).unwrap();
    let damage = |storage: &MemoryStorage| {
        storage.remove(&name.replace("segment", "index")).unwrap();
        // Of the log's id, and of the frame's number.
        [16 * 8, 17 * 8, (first.start + 16) * 8].into_iter().for_each(|bit| flip_bit(storage, &name, bit));
    };
    assert_mended(&storage, damage, &first.seqs, &name);
}

#[test]
fn the_only_frame_of_a_segment_is_found_without_a_header() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    for _ in 0..3 {
        // More than a segment has room for.
        log.append(stream(0), &Batch::one(&[1; 70_000])).unwrap();
    }
    log.close().unwrap();
    let name = segments(&storage).remove(0);
    assert_eq!(frames(&storage).iter().filter(|frame| frame.file == name).count(), 1);
    assert_mended(&storage, |storage| zero_range(storage, &name, 0..512), &(0..0), &name);
}
