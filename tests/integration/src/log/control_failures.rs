//! Tests that a failed write leaves producers, cursors and purge points as they were.

use std::io;

use stratalog::{LogOffset, ProducerId, SeqId};
use testkit::faults::FaultyStorage;
use testkit::{fill, idempotent, open, read_stream, small_options, stream, with_options};

#[test]
fn batch_in_flight_is_not_reported_as_stored() {
    let storage = FaultyStorage::default();
    let log = open(&testkit::manual_options(), &storage);
    fill(&log, stream(1), 3);
    let submit = |n| log.stream(stream(1)).submit(with_options(["a"], &idempotent(ProducerId::default(), n)));
    let pending = [1, 2, 1].map(|n| submit(n).unwrap());
    storage.fail("write", io::ErrorKind::StorageFull);
    for pending in pending {
        pending.wait().unwrap_err();
    }
    storage.heal();
    assert!(matches!(submit(3), Err(stratalog::Error::SequenceGap { last: 0, .. })));
    let offsets =
        [1, 2, 1].map(|n| submit(n).unwrap()).map(|pending| pending.wait().unwrap().first_log_offset.0);
    assert_eq!(offsets, [4, 5, 4]);
}

#[test]
fn failed_append_does_not_consume_sequence() {
    let storage = FaultyStorage::default();
    let log = open(&small_options(), &storage);
    fill(&log, stream(1), 3);
    let append_options = |sequence| idempotent(ProducerId::from_u128(1), sequence);
    log.stream(stream(1)).append(with_options(["one"], &append_options(1))).unwrap();
    for (sequence, record) in [(1, "one"), (2, "again")] {
        storage.fail("write", io::ErrorKind::StorageFull);
        let result = log.stream(stream(1)).append(with_options(["two"], &append_options(2)));
        assert!(result.is_err(), "{result:?}");
        storage.heal();
        // The failed sequence was rolled back, but the previous one is still deduplicated.
        let retry = log.stream(stream(1)).append(with_options([record], &append_options(sequence))).unwrap();
        assert_eq!(retry.first_log_offset, LogOffset(3 + sequence));
        assert_eq!(log.record(retry.first_seq_id).unwrap().unwrap().log_offset, retry.first_log_offset);
    }
    assert_eq!(read_stream(&log, stream(1)).len(), 5);
}

#[test]
fn failed_updates_leave_cursor_and_purge_point_unchanged() {
    let storage = FaultyStorage::default();
    let log = open(&small_options(), &storage);
    fill(&log, stream(1), 3);
    log.stream(stream(1)).cursor("a").advance(SeqId(1)).unwrap();
    storage.fail("write", io::ErrorKind::StorageFull);
    assert!(log.stream(stream(1)).cursor("a").advance(SeqId(3)).is_err());
    assert!(log.stream(stream(1)).purge(SeqId(1)).is_err());
    assert!(log.stream(stream(1)).delete().is_err());
    assert_eq!(log.stream(stream(1)).cursor("a").get().unwrap().seq_id, SeqId(1));
    assert_eq!(log.stream(stream(1)).purge_point(), None);
    storage.heal();
    log.stream(stream(1)).cursor("a").advance(SeqId(2)).unwrap();
    log.close().unwrap();
    let log = open(&small_options(), &*storage.inner);
    assert_eq!(log.stream(stream(1)).cursor("a").get().unwrap().seq_id, SeqId(2));
    assert_eq!(read_stream(&log, stream(1)).len(), 3);
}
