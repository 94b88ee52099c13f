//! A read from an explicit position returns everything from there, or fails.

use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use stratalog::storage::{MemoryStorage, SimulatedStorage, Storage, Survives};
use stratalog::{CompactOptions, Durability, Error, Log, LogOffset, SeqId};
use testkit::wrapped::{Hook, HookedStorage, no_hook};
use testkit::{
    batch, fill, manual_options, open, open_follower, quiet_options, segment_names, stream, thinned,
};

/// Returns the SeqIds of the records, with 0 in place of each error that reports missing records.
fn outcomes(reader: impl Iterator<Item = stratalog::Result<stratalog::Record>>) -> Vec<u64> {
    let outcome = |result: stratalog::Result<stratalog::Record>| match result {
        Ok(record) => record.seq_id.0,
        Err(Error::Purged { .. } | Error::Gone { .. }) => 0,
        Err(error) => panic!("{error}"),
    };
    reader.map(outcome).collect()
}

/// Appends one record to each of the given streams.
fn append_to(log: &Log, streams: &[u128]) {
    streams.iter().for_each(|n| _ = log.stream(stream(*n)).append(batch(0, 1, 100)).unwrap());
}

#[test]
fn read_from_a_position_lost_in_a_power_cut_fails() {
    let storage = SimulatedStorage::new(1);
    let options = manual_options().durability(Durability::Buffered(None));
    let log = open(&options, &storage);
    append_to(&log, &[1; 50]);
    log.sync().unwrap();
    append_to(&log, &[1; 50]);

    let storage = storage.after_power_cut(Survives::Nothing, 0);
    for log in [open(&options, &storage), open_follower(&options, &storage)] {
        for first in [52, 101, u64::MAX] {
            let after = (Bound::Excluded(SeqId(first - 1)), Bound::Unbounded);
            let readers = [
                log.read(SeqId(first)..),
                log.read(after),
                log.read(SeqId(first)..=SeqId(first)),
                log.stream(stream(1)).read(SeqId(first)..),
            ];
            for error in readers.map(Result::unwrap_err) {
                assert!(matches!(error, Error::Diverged { previous: SeqId(50), .. }), "{error}");
            }
            let error = log.stream(stream(1)).read_offsets(LogOffset(first)..).unwrap_err();
            assert!(matches!(error, Error::OutOfRange { .. }) && error.to_string().contains("51"), "{error}");
        }
        assert!(log.stream(stream(2)).read_offsets(LogOffset(2)..).is_err());

        // The position just after the last record is valid, and lookups still return `None`.
        assert_eq!(log.read(SeqId(51)..).unwrap().count(), 0);
        assert_eq!(log.stream(stream(1)).read_offsets(LogOffset(51)..).unwrap().count(), 0);
        assert_eq!(log.stream(stream(2)).read_offsets(LogOffset(1)..).unwrap().count(), 0);
        assert_eq!(log.stream(stream(1)).record(LogOffset(101)).unwrap(), None);
    }
}

#[test]
fn follower_catches_up_before_it_rejects_a_position() {
    let storage = MemoryStorage::new();
    let options = quiet_options().durability(Durability::Buffered(None));
    let log = open(&options, &storage);
    let follower = open_follower(&options, &storage);
    append_to(&log, &[1; 3]);
    assert_eq!(outcomes(follower.read(SeqId(3)..).unwrap()), [3]);
    append_to(&log, &[1; 3]);
    assert_eq!(outcomes(follower.stream(stream(1)).read_offsets(LogOffset(6)..).unwrap()), [6]);
}

#[test]
fn log_reader_reports_purged_records_after_its_start() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    append_to(&log, &[1, 1, 2, 1, 2, 1]);
    log.stream(stream(2)).purge(SeqId(3)).unwrap();
    let check = |log: &Log| {
        assert_eq!(outcomes(log.read(SeqId(1)..).unwrap()), [0, 1, 2, 4, 5, 6]);
        assert_eq!(outcomes(log.read(SeqId(3)..).unwrap()), [0, 4, 5, 6]);
        assert!(log.read(SeqId(2)..).unwrap().with_forks().next().unwrap().is_err());
        assert_eq!(outcomes(log.read(SeqId(4)..).unwrap()), [4, 5, 6]);
        assert_eq!(outcomes(log.read(..).unwrap()), [1, 2, 4, 5, 6]);
        assert_eq!(outcomes(log.read(SeqId(2)..).unwrap().skip_purged()), [2, 4, 5, 6]);
        assert_eq!(outcomes(log.stream(stream(2)).read_offsets(LogOffset(1)..).unwrap().skip_purged()), [5]);
    };
    check(&log);
    assert_eq!(outcomes(log.read(SeqId(1)..SeqId(3)).unwrap()), [1, 2]);
    log.compact(&CompactOptions::new()).unwrap();
    check(&log);
    log.close().unwrap();
    check(&open_follower(&manual_options(), &storage));
    check(&open(&manual_options(), &storage));
}

#[test]
fn log_reader_reports_freed_segments() {
    let log = open(&manual_options(), &MemoryStorage::new());
    let last = fill(&log, stream(1), 100);
    log.stream(stream(1)).delete().unwrap();
    assert_eq!(outcomes(log.read(SeqId(50)..).unwrap()), [0]);
    assert_eq!(outcomes(log.read(last.next()..).unwrap()), [0; 0]);
}

#[test]
fn log_reader_reports_each_purge_that_overtakes_it_once() {
    let log = open(&manual_options(), &MemoryStorage::new());
    append_to(&log, &[1; 6]);
    let mut reader = log.read(SeqId(1)..).unwrap();
    assert_eq!(reader.next().unwrap().unwrap().seq_id, SeqId(1));
    log.stream(stream(1)).purge(SeqId(1)).unwrap();
    assert_eq!(reader.next().unwrap().unwrap().seq_id, SeqId(2));
    log.stream(stream(1)).purge(SeqId(4)).unwrap();
    assert!(matches!(reader.next(), Some(Err(Error::Purged { seq_id: SeqId(4), .. }))));
    log.stream(stream(1)).cursor("reader").advance(SeqId(4)).unwrap();
    assert_eq!(outcomes(reader), [5, 6]);
}

#[test]
fn purging_inherited_records_affects_only_readers_of_the_fork() {
    let log = open(&manual_options(), &MemoryStorage::new());
    append_to(&log, &[1; 3]);
    log.stream(stream(1)).fork(stream(2), LogOffset(3)).unwrap();
    assert_eq!(outcomes(log.read(SeqId(1)..).unwrap()), [1, 2, 3]);
    log.stream(stream(2)).purge(SeqId(3)).unwrap();
    assert_eq!(outcomes(log.read(SeqId(1)..).unwrap()), [1, 2, 3]);
    log.checkpoint().unwrap();
    assert_eq!(outcomes(log.stream(stream(2)).read(SeqId(3)..).unwrap()), [0]);
}

#[test]
fn skipped_log_offsets_are_not_missing_records() {
    let log = open(&manual_options(), &MemoryStorage::new());
    log.stream(stream(1)).continue_at(LogOffset(100)).unwrap();
    let seq_id = log.stream(stream(1)).append(batch(0, 1, 100)).unwrap().first_seq_id;
    assert_eq!(outcomes(log.read(SeqId(1)..).unwrap()), [seq_id.0]);
    log.stream(stream(1)).purge(seq_id).unwrap();
    assert_eq!(outcomes(log.read(SeqId(1)..).unwrap()), [0]);
}

/// Returns a repaired log that has lost its second segment, and the first and last SeqId of that segment.
/// Stream 1 has records before, in and after the segment, and stream 2 ends in it.
fn repaired_log() -> (Log, u64, u64) {
    (open(&manual_options(), &repaired_storage()), 4, 6)
}

fn repaired_storage() -> MemoryStorage {
    let storage = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    for n in [1, 2, 1, 1, 2, 1, 3, 1, 1] {
        // Three records fill a segment.
        log.stream(stream(n)).append(batch(0, 1, 18_000)).unwrap();
    }
    log.close().unwrap();
    storage.remove(&segment_names(&storage)[1]).unwrap();
    assert_eq!(testkit::repair(&storage).unwrap().lost_records(), 3);
    storage
}

#[test]
fn io_error_does_not_hide_lost_records() {
    // A failed search falls back to a scan, so some errors surface only if several calls fail in a row.
    thinned(1..=4, 3).for_each(read_lost_records_with_failures);
}

fn read_lost_records_with_failures(failures: i64) {
    let storage = repaired_storage();
    for (n, first, expected) in [(1, 6, &[0, 8, 9][..]), (2, 3, &[0])] {
        for failing_call in 0.. {
            let countdown = Arc::new(AtomicI64::new(-failures));
            let hook_countdown = Arc::clone(&countdown);
            let before: Hook = Arc::new(move |_, _| match hook_countdown.fetch_sub(1, Ordering::SeqCst) {
                left if -failures < left && left <= 0 => Err(io::Error::other("injected failure")),
                _ => Ok(()),
            });
            let copy = HookedStorage::around(Arc::new(storage.copy().unwrap()), before, no_hook());
            let log = open(&manual_options(), &copy);
            let mut reader = log.stream(stream(n)).read(SeqId(first)..).unwrap();
            countdown.store(failing_call, Ordering::SeqCst);
            let results = std::iter::from_fn(|| reader.next_record().transpose());
            let results = results.filter(|result| !matches!(result, Err(Error::Io { .. })));
            let seq_ids: Vec<_> = results.map(|result| result.map_or(0, |record| record.seq_id.0)).collect();
            assert_eq!(seq_ids, expected, "stream {n}, {failures} failures from call {failing_call}");
            if countdown.swap(-failures, Ordering::SeqCst) >= 0 {
                break;
            }
        }
    }
}

#[test]
fn stream_reader_by_seq_id_reports_records_lost_at_its_start() {
    let (log, first_lost, last_lost) = repaired_log();
    let read = |n, first| outcomes(log.stream(stream(n)).read(SeqId(first)..).unwrap());
    assert_eq!(read(1, 3), [3, 0, 8, 9]);
    assert_eq!(read(1, first_lost), [0, 8, 9]);
    assert_eq!(read(1, last_lost), [0, 8, 9]);
    assert_eq!(read(1, last_lost + 1), [8, 9]);
    assert_eq!(read(2, 3), [0]);
    assert_eq!(read(2, last_lost + 1), [0; 0]);
    assert_eq!(read(3, 1), [7]);
    let bounded = log.stream(stream(1)).read(SeqId(3)..=SeqId(last_lost)).unwrap();
    assert_eq!(outcomes(bounded), [3, 0]);

    log.stream(stream(1)).purge(SeqId(1)).unwrap();
    log.compact(&CompactOptions::new()).unwrap();
    assert_eq!(read(1, first_lost), [0, 8, 9]);
    assert_eq!(read(1, last_lost + 1), [8, 9]);
}

#[test]
fn bounded_stream_reader_reports_lost_records_whose_segment_is_freed() {
    let storage = repaired_storage();
    let log = open(&manual_options(), &storage);
    log.stream(stream(1)).purge(SeqId(3)).unwrap();
    log.stream(stream(2)).delete().unwrap();
    assert_eq!(segment_names(&storage)[0], "00000000000000000007.segment");
    for (n, expected) in [(1, &[0][..]), (3, &[]), (4, &[])] {
        let mut reader = log.stream(stream(n)).read(SeqId(4)..=SeqId(6)).unwrap();
        assert_eq!(outcomes(&mut reader), expected, "stream {n}");
        assert!(reader.is_finished(), "stream {n}");
    }
}
