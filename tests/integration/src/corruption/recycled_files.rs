//! The previous contents of a recycled segment file are not mistaken for records or corruption.

use std::sync::Arc;

use stratalog::internal::InspectItem;
use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{Batch, Log, Maintenance, Options, Record, SeqId, StreamId};
use testkit::{inspect, is_recycled, sized};

use super::support::{
    FrameSpan, Sweep, copy_with_flip, file_names, flip_bit, frames, read_all, read_file, repair, scan_log,
    segments, verify,
};

const LEN: usize = 1_200;

fn open(storage: &MemoryStorage) -> stratalog::Result<Log> {
    let options =
        Options::new().segment_bytes(64 << 10).checkpoint_bytes(1 << 20).maintenance(Maintenance::Caller);
    options.recycle(true).open_storage(Arc::new(storage.clone()))
}

/// Returns a crashed log and its records. The last segment is a partly overwritten recycled file that ends
/// with a batch. Record `n` has `len(n)` bytes.
fn recycled_log(len: impl Fn(u64) -> usize) -> (MemoryStorage, Vec<Record>) {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    let stream = StreamId::from_u128(1);
    for n in 0_u64.. {
        let mut batch = Batch::new();
        batch.push(vec![n as u8 | 1; len(n)]);
        log.run_maintenance().unwrap();
        let seq_id = log.stream(stream).append(&batch).unwrap().last_seq_id().unwrap();
        if n % 100 == 99 {
            log.stream(stream).purge(SeqId(seq_id.0 - 60)).unwrap();
        }
        let copy = storage.copy().unwrap();
        let last = segments(&copy).pop().unwrap();
        let ends_with_batch = (10..90).contains(&(n % 100));
        if n > 500 && ends_with_batch && is_recycled(&copy, &last) && frames_in(&copy, &last).len() >= 12 {
            return (copy, read_all(&log));
        }
    }
    unreachable!()
}

fn frames_in(storage: &MemoryStorage, name: &str) -> Vec<FrameSpan> {
    frames(storage).into_iter().filter(|frame| frame.file == name).collect()
}

#[test]
fn previous_contents_are_ignored() {
    for len in [|_: u64| LEN, |n| 100 + (n as usize * 37) % 3_000] {
        let (storage, records) = recycled_log(len);
        let last = segments(&storage).pop().unwrap();
        let end = frames_in(&storage, &last).last().unwrap().end as usize;
        assert!(read_file(&storage, &last)[end..].iter().filter(|byte| **byte != 0).count() > 20_000);
        let report = verify(&storage);
        assert!(report.is_clean() && report.findings.is_empty(), "{:?}", report.findings);
        for item in inspect(&storage, &last) {
            assert!(!matches!(item, InspectItem::Corruption { .. }), "{item:?}");
        }
        let log = open(&storage).unwrap();
        assert!(read_all(&log) == records);
        assert!(log.recovery().torn_tail.is_none());
    }
}

fn bit_flip_in_last_commit_is_quarantined(sweep: &Sweep) {
    let (storage, records) = recycled_log(|_| LEN);
    let last = segments(&storage).pop().unwrap();
    let frame = frames_in(&storage, &last).pop().unwrap();
    let body_start_bit = (frame.start + 80) * 8;
    for bit in
        sweep.sample((frame.start * 8..body_start_bit).chain((body_start_bit..frame.end * 8).step_by(61)))
    {
        let corrupt = copy_with_flip(&storage, &last, bit);
        let report = verify(&corrupt);
        assert!(!report.findings.is_empty(), "bit {bit}");
        let log = open(&corrupt).unwrap();
        assert!(read_all(&log) == records[..records.len() - 1], "bit {bit}");
        let torn = log.recovery().torn_tail.clone().unwrap();
        let quarantined = read_file(&corrupt, &torn.copied_to);
        assert_eq!(torn.position, frame.start);
        let frame_bytes = &read_file(&copy_with_flip(&storage, &last, bit), &last)
            [frame.start as usize..frame.end as usize];
        // A corrupt length field changes how many bytes are quarantined.
        let common_len = quarantined.len().min(frame_bytes.len());
        assert!(quarantined[..common_len] == frame_bytes[..common_len] && common_len >= 64, "bit {bit}");
    }
}
sweep_tests!(bit_flip_in_last_commit_is_quarantined, 7);

#[test]
fn frames_after_a_lost_one_of_their_group_are_quarantined() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    let queue = log.stream("queue");
    (0..4).for_each(|_| _ = queue.purge(queue.append([[1; 40_000]]).unwrap().first_seq_id).unwrap());
    let _pending = [(); 3].map(|()| queue.submit([[2; LEN]]).unwrap());
    log.sync().unwrap();
    let crashed = storage.copy().unwrap();
    let last = segments(&crashed).pop().unwrap();
    assert!(is_recycled(&crashed, &last));
    let frames = frames_in(&crashed, &last);
    let [lost, _, end] = frames.last_chunk().unwrap();
    crashed.open(&last, Access::Write).unwrap().write_at(&[0; 64], lost.start).unwrap();

    let torn = open(&crashed).unwrap().recovery().torn_tail.clone().unwrap();
    assert_eq!((torn.position, torn.bytes), (lost.start, end.end - lost.start));
}

#[test]
fn corruption_before_intact_frames_is_repaired() {
    let (storage, records) = recycled_log(|_| LEN);
    for name in segments(&storage) {
        for frame in frames_in(&storage, &name).iter().rev().skip(3).step_by(sized(23, 7)) {
            let corrupt = copy_with_flip(&storage, &name, (frame.start + 16) * 8);
            assert!(!verify(&corrupt).is_clean(), "{name} at {}", frame.start);
            let lost = frame.seq_ids.clone();
            _ = repair(&corrupt).unwrap();
            let remaining = scan_log(&open(&corrupt).unwrap()).records;
            let expected: Vec<_> = records.iter().filter(|record| !lost.contains(&record.seq_id.0)).collect();
            assert!(remaining.iter().eq(expected), "{name} at {}", frame.start);
            assert!(verify(&corrupt).is_clean());
        }
    }
}

#[test]
fn repair_of_lost_header_ignores_previous_contents() {
    let (storage, records) = recycled_log(|_| LEN);
    let last = segments(&storage).pop().unwrap();
    let lost = frames_in(&storage, &last);
    let corrupt = storage.copy().unwrap();
    // Flip enough bits that no header field survives.
    (0..64).for_each(|k| flip_bit(&corrupt, &last, k * 16));
    assert!(!verify(&corrupt).is_clean());
    _ = repair(&corrupt).unwrap();
    let remaining = read_all(&open(&corrupt).unwrap());
    assert!(remaining.len() >= records.len() - lost.len());
    assert!(remaining == records[..remaining.len()]);
}

#[test]
fn open_removes_unused_recycled_files() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    let stream = StreamId::from_u128(1);
    let append = |log: &Log| log.stream(stream).append(Batch::one([1; LEN])).unwrap().last_seq_id().unwrap();
    let mut last = SeqId(0);
    (0..400).for_each(|_| last = append(&log));
    log.stream(stream).purge(SeqId(last.0 - 200)).unwrap();
    let crashed = storage.copy().unwrap();
    assert!(!file_names(&crashed, ".free").is_empty());
    assert!(verify(&crashed).findings.is_empty());
    let log = open(&crashed).unwrap();
    assert!(file_names(&crashed as &dyn Storage, ".free").is_empty());
    append(&log);
}
