//! Damage in a log with forks: to records that several streams have, to the fork itself, and to the checkpoints.

use crate::corruption::verbs::{
    Reading, append, fill, flip_bit, frames, names, open, repair, stream, verify,
};
use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Batch, Log, LogOffset, StreamId};

const FORK: u64 = 60;

/// Stream 1 was forked, and both went on. Returns the SeqId of what says so.
fn forked() -> (MemoryStorage, u64) {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    fill(&log, 0..30);
    log.fork(stream(1), stream(FORK), LogOffset(1)).unwrap();
    let fork = log.committed().0;
    log.append(stream(FORK), &Batch::one(b"its own")).unwrap();
    (30..50).for_each(|n| append(&log, n));
    log.close().unwrap();
    (storage.copy().unwrap(), fork)
}

/// SeqIds and payloads of what can be read, and how often it can't.
fn read(log: &Log, stream: StreamId) -> (Vec<(u64, Vec<u8>)>, usize) {
    let reading = Reading::of(log.stream_reader(stream, ..).unwrap());
    let records = reading.records.iter().map(|record| (record.seq_id.0, record.payload.to_vec()));
    (records.collect(), reading.errors.len())
}

fn remove_checkpoints(storage: &MemoryStorage) {
    for name in names(storage, "").iter().filter(|name| name.starts_with("checkpoint")) {
        storage.remove(name).unwrap();
    }
}

fn repaired(storage: &MemoryStorage, what: &str) -> Log {
    repair(storage).unwrap();
    let report = verify(storage);
    assert!(report.is_clean(), "{what}: {report:#?}");
    open(storage).unwrap()
}

#[test]
fn a_damaged_record_is_missed_by_each_stream_that_has_it_and_no_other_is() {
    let (storage, _) = forked();
    let whole = open(&storage.copy().unwrap()).unwrap();
    let due = [1, FORK].map(|n| read(&whole, stream(n)).0);
    let (hit, _) = due[1][due[1].len() / 2].clone();
    let frame = frames(&storage).into_iter().find(|frame| frame.seqs.contains(&hit)).unwrap();
    flip_bit(&storage, &frame.file, frame.records[(hit - frame.seqs.start) as usize].start * 8);
    let check = |log: &Log, when: &str| {
        for (n, due) in [1, FORK].into_iter().zip(&due) {
            let left = due.iter().filter(|(seq, _)| *seq != hit).cloned().collect();
            assert_eq!(read(log, stream(n)), (left, 1), "stream {n}, {when}");
        }
    };
    check(&open(&storage.copy().unwrap()).unwrap(), "damaged");
    check(&repaired(&storage, "a record"), "repaired");
}

#[test]
fn a_fork_is_known_without_a_checkpoint_and_its_own_records_without_the_fork() {
    let (storage, fork) = forked();
    let whole = open(&storage.copy().unwrap()).unwrap();
    let due = [1, FORK].map(|n| read(&whole, stream(n)).0);
    let bare = storage.copy().unwrap();
    remove_checkpoints(&bare);
    for log in [open(&bare.copy().unwrap()).unwrap(), repaired(&bare, "no checkpoint")] {
        assert_eq!([1, FORK].map(|n| read(&log, stream(n))), due.clone().map(|due| (due, 0)));
    }

    let frame = frames(&storage).into_iter().find(|frame| frame.seqs.contains(&fork)).unwrap();
    remove_checkpoints(&storage);
    flip_bit(&storage, &frame.file, frame.records[0].start * 8);
    let log = repaired(&storage, "the fork");
    assert_eq!(read(&log, stream(1)).0, due[0]);
    let own = read(&log, stream(FORK)).0;
    assert_eq!(own.last(), due[1].last());
    let next = log.append(stream(FORK), &Batch::one(b"next")).unwrap().first_log_offset.0;
    assert!(next > due[1].len() as u64, "{next} was given out");
}
