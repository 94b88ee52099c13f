//! What comes between two pieces of a copy. The caller takes the turns, so that each test stands where it wants to.

use std::sync::Arc;
use std::time::Duration;

use super::PASSING;
use crate::format::control::{Control, Point};
use crate::storage::{MemoryStorage, Storage};
use crate::sync::Instant;
use crate::{Batch, CompactOptions, Log, Maintenance, Options, Reader, Record, StreamId, check};

const KEPT: StreamId = StreamId::from_u128(1);
const DELETED: StreamId = StreamId::from_u128(2);

fn options() -> Options {
    Options::new()
        .segment_bytes(4 << 20)
        .maintenance(Maintenance::Caller)
        .compact_in_background(CompactOptions::new().dead_share(0.3))
}

/// A log of which the half is dead, in the middle of its own compaction.
fn copying() -> (MemoryStorage, Log, Vec<Record>) {
    let storage = MemoryStorage::new();
    let log = options().open_storage(Arc::new(storage.clone())).unwrap();
    for n in 0..900_u32 {
        let stream = if n % 2 == 0 { KEPT } else { DELETED };
        log.append(stream, &Batch::one(&n.to_le_bytes().repeat(2_000))).unwrap();
    }
    log.delete_stream(DELETED).unwrap();
    assert!(log.state().core.snapshot().len() > 2);
    for _ in 0..20 {
        assert!(turn(&log), "expected a copy of more than a piece");
        if is_copying(&log) && storage.list().unwrap().iter().any(|file| file.name.ends_with(".tmp")) {
            turn(&log);
            if is_copying(&log) {
                let kept = all(log.stream_reader(KEPT, ..).unwrap());
                assert_eq!(kept.len(), 450);
                return (storage, log, kept);
            }
        }
    }
    panic!("expected a copy of more than two pieces");
}

fn turn(log: &Log) -> bool {
    log.state().compactor.turn(log.state(), true, Duration::MAX).unwrap()
}

fn is_copying(log: &Log) -> bool {
    log.state().compactor.try_exclude().unwrap().background.is_copying()
}

fn all(reader: Reader) -> Vec<Record> {
    reader.map(Result::unwrap).collect()
}

fn temporary(storage: &MemoryStorage) -> usize {
    storage.list().unwrap().iter().filter(|file| file.name.ends_with(".tmp")).count()
}

#[track_caller]
fn assert_whole(storage: &MemoryStorage, log: &Log, kept: &[Record]) {
    assert_eq!(all(log.stream_reader(KEPT, ..).unwrap()), kept);
    assert_eq!(temporary(storage), 0);
    let report = check::verify(storage, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{:?}", report.findings);
}

#[test]
fn a_reader_in_the_middle_of_a_rewritten_segment_sees_every_record_once() {
    let (storage, log, kept) = copying();
    let start = |at: usize| {
        let mut readers = [log.reader(..).unwrap(), log.stream_reader(KEPT, ..).unwrap()];
        let seen = readers.each_mut().map(|reader| reader.take(at).map(Result::unwrap).collect::<Vec<_>>());
        (readers, seen)
    };
    let mut begun: Vec<_> = (0..450).step_by(23).map(start).collect();
    while turn(&log) {
        // Between any two pieces.
        for (readers, seen) in &mut begun {
            for (reader, seen) in readers.iter_mut().zip(seen) {
                seen.extend(reader.next().map(Result::unwrap));
            }
        }
    }
    assert!(log.stats().compaction.rewritten > 1, "{:?}", log.stats().compaction);
    for (readers, seen) in begun {
        for (reader, mut seen) in readers.into_iter().zip(seen) {
            seen.extend(reader.map(Result::unwrap));
            assert_eq!(seen, kept);
        }
    }
    assert_whole(&storage, &log, &kept);
}

#[test]
fn a_close_ends_it_at_once_and_leaves_nothing_of_it() {
    let (storage, log, kept) = copying();
    assert_eq!(temporary(&storage), 1);
    log.close().unwrap();
    assert_eq!(temporary(&storage), 0);
    let log = options().open_storage(Arc::new(storage.clone())).unwrap();
    assert!(log.recovery().debris.is_empty());
    // The next session goes on with what earlier ones purged.
    log.run_maintenance().unwrap();
    assert!(log.stats().compaction.freed_bytes > 2 << 20, "{:?}", log.stats().compaction);
    assert_whole(&storage, &log, &kept);
}

/// What was begun by an earlier state of the purges would keep records that the caller wants gone.
#[test]
fn a_compaction_that_is_asked_for_does_not_wait_for_it_and_leaves_nothing_of_it() {
    let (storage, log, kept) = copying();
    let report = log.compact(&CompactOptions::new()).unwrap();
    assert!(report.rewritten > 1 && !is_copying(&log), "{report:?}");
    assert_whole(&storage, &log, &kept);
    while turn(&log) {}
    assert_eq!(log.stats().compaction.rewritten, 0);
    assert_whole(&storage, &log, &kept);
}

/// The second record that says so was refused, say, so the segment is on the list still.
#[test]
fn a_segment_that_was_called_freed_meanwhile_is_joined_with_no_other() {
    let (storage, log, kept) = copying();
    let (state, first) = (log.state(), Arc::clone(&log.state().core.snapshot()[0]));
    let (gone, left): (Vec<_>, Vec<_>) =
        kept.into_iter().partition(|record| record.seq_id.0 < first.end_seq());
    let last = gone.last().unwrap();
    let upto = Point { seq: last.seq_id.0, log_offset: last.log_offset.0 };
    let controls = [
        Control::Purge { stream: *KEPT.as_bytes(), upto },
        Control::Freed { first: first.base(), end: first.end_seq() },
    ];
    controls.into_iter().for_each(|control| assert!(state.appender.control(&state.core, control).is_ok()));
    while is_copying(&log) {
        turn(&log);
    }
    log.close().unwrap();
    let log = options().open_storage(Arc::new(storage.clone())).unwrap();
    assert_eq!(all(log.stream_reader(KEPT, left[0].log_offset..).unwrap()), left);
}

#[test]
fn a_purge_may_free_the_segment_that_is_being_copied() {
    let (storage, log, _) = copying();
    log.append(DELETED, &Batch::one(b"last")).unwrap();
    let before = log.state().core.snapshot().len();
    log.delete_stream(KEPT).unwrap();
    assert!(log.state().core.snapshot().len() < before);
    while turn(&log) {}
    assert_whole(&storage, &log, &[]);
    assert_eq!(all(log.reader(..).unwrap()).len(), 1);
}

#[test]
fn appends_checkpoints_and_snapshots_go_on_between_its_pieces() {
    let (storage, log, mut kept) = copying();
    let copy = MemoryStorage::new();
    log.snapshot_to(&copy).unwrap();
    let copy = options().open_storage(Arc::new(copy)).unwrap();
    assert_eq!(all(copy.stream_reader(KEPT, ..).unwrap()), kept);
    let mut is_left = true;
    while is_left {
        log.append(KEPT, &Batch::one(&[7; 300_000])).unwrap();
        log.checkpoint().unwrap();
        is_left = turn(&log);
    }
    assert!(log.stats().compaction.rewritten > 1);
    let now = all(log.stream_reader(KEPT, ..).unwrap());
    assert!(now.len() > kept.len());
    kept.extend_from_slice(&now[kept.len()..]);
    assert_whole(&storage, &log, &kept);
}

#[test]
fn what_purges_pass_through_is_left_until_they_stand_still() {
    let storage = MemoryStorage::new();
    let log = options().open_storage(Arc::new(storage)).unwrap();
    for n in 0..900_u32 {
        log.append(KEPT, &Batch::one(&n.to_le_bytes().repeat(2_000))).unwrap();
    }
    log.purge(KEPT, crate::SeqId(400)).unwrap(); // the half of a segment
    log.run_maintenance().unwrap();
    assert_eq!(log.stats().compaction.rewritten, 0);
    let long_ago = Instant::now().checked_sub(PASSING).unwrap();
    let mut work = log.state().compactor.try_exclude().unwrap();
    assert_eq!(work.background.passing.len(), 1);
    work.background.passing.values_mut().for_each(|(_, since)| *since = long_ago);
    drop(work);
    // Another stream's purge has the log look again.
    log.append(DELETED, &Batch::one(b"a")).unwrap();
    log.delete_stream(DELETED).unwrap();
    log.run_maintenance().unwrap();
    assert!(log.stats().compaction.rewritten > 0);
    assert_eq!(all(log.stream_reader(KEPT, ..).unwrap()).len(), 500);
}
