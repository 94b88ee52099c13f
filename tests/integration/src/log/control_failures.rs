//! Tests for I/O errors during cursor updates, purges and deletions. A reopened log must reflect every
//! acknowledged operation, and at most one more.

use std::io;
use std::sync::Arc;

use stratalog::{AppendOptions, Batch, Log, LogOffset, ProducerId, SeqId};
use testkit::faults::FaultyStorage;
use testkit::{buffered_options, open, payload, read_stream, small_options, stream};

fn try_fill(log: &Log, n: u128, count: u64) -> stratalog::Result<SeqId> {
    let mut last = SeqId(0);
    for k in 0..count {
        last = log.stream(stream(n)).append(Batch::one(&payload(k, 9_000)))?.first_seq_id;
    }
    Ok(last)
}

/// The operations that the log has acknowledged.
#[derive(Debug, Default, Clone, Copy)]
struct Acknowledged {
    cursor: u64,
    purged: u64,
    deleted: bool,
    kept: u64,
}

fn run_workload(log: &Log, acked: &mut Acknowledged, phase: &mut &'static str) -> stratalog::Result<()> {
    *phase = "fill";
    let last = try_fill(log, 1, 30)?;
    for offset in [3, 14, 22] {
        *phase = "advance";
        let seq = log.stream(stream(1)).record(LogOffset(offset))?.map_or(SeqId(0), |record| record.seq_id);
        log.stream(stream(1)).cursor("a").advance(seq)?;
        acked.cursor = offset;
        *phase = "purge";
        log.stream(stream(1)).purge_consumed()?;
        acked.purged = offset;
        *phase = "keep";
        log.stream(stream(2)).append(["kept"])?;
        acked.kept += 1;
    }
    *phase = "delete";
    assert!(last > SeqId(0));
    log.stream(stream(1)).delete()?;
    acked.deleted = true;
    *phase = "fill again";
    try_fill(log, 1, 2)?;
    *phase = "close";
    log.close()
}

#[test]
fn io_error_loses_nothing() {
    let mut failures = 0;
    for options in [small_options(), buffered_options()] {
        let mut nth = 0;
        loop {
            nth += 1;
            let storage = FaultyStorage::default();
            storage.fail_nth(nth, false);
            let (mut acked, mut phase) = (Acknowledged::default(), "open");
            let Ok(log) = options.open_storage(Arc::new(storage.clone())) else { continue };
            let result = run_workload(&log, &mut acked, &mut phase);
            storage.heal();
            let failed = result.is_err();
            drop(log);
            let context = format!("call {nth} failed in {phase}: {result:?}, {acked:?}");
            let log = open(&options, &*storage.inner);
            let cursor = log.stream(stream(1)).cursor("a").get().map_or(0, |cursor| cursor.log_offset.0);
            let purged = log.stream(stream(1)).purge_point().map_or(0, |point| point.log_offset.0);
            let next = [3, 14, 22, 22];
            let same_or_next = |acked: u64| [acked, *next.iter().find(|to| **to > acked).unwrap_or(&acked)];
            let deleted = purged >= 30;
            assert!(deleted || !acked.deleted, "{context}");
            if deleted {
                assert_eq!(log.cursors(), [], "{context}");
                assert!(acked.purged == 22, "{context}");
            } else {
                assert!(same_or_next(acked.cursor).contains(&cursor), "{context}: cursor {cursor}");
                assert!(same_or_next(acked.purged).contains(&purged), "{context}: purged {purged}");
                assert!(purged <= cursor, "{context}: purged {purged}, cursor {cursor}");
            }
            let kept = read_stream(&log, stream(2)).len() as u64;
            assert!(kept == acked.kept || kept == acked.kept + 1, "{context}: {kept}");
            let live: Vec<u64> =
                read_stream(&log, stream(1)).iter().map(|record| record.log_offset.0).collect();
            assert!(live.iter().all(|offset| *offset > purged), "{context}");
            assert!(live.is_sorted_by(|a, b| a + 1 == *b), "{context}: {live:?}");
            // The reopened log must accept writes.
            log.stream(stream(1)).append(["again"]).unwrap();
            log.stream(stream(2)).cursor("b").advance(SeqId(1)).unwrap();
            log.stream(stream(1)).delete().unwrap();
            assert_eq!(read_stream(&log, stream(1)), [], "{context}");
            failures += u64::from(failed);
            if !failed && nth > 400 {
                break;
            }
        }
    }
    assert!(failures > 100, "{failures}");
}

#[test]
fn failed_append_does_not_consume_sequence() {
    let storage = FaultyStorage::default();
    let log = open(&small_options(), &storage);
    try_fill(&log, 1, 3).unwrap();
    let append_options = |sequence| AppendOptions::new().producer(ProducerId::from_u128(1), sequence);
    log.stream(stream(1)).append_with(["one"], &append_options(1)).unwrap();
    for sequence in [1, 2] {
        storage.fail("write", io::ErrorKind::StorageFull);
        let result = log.stream(stream(1)).append_with(["two"], &append_options(2));
        assert!(result.is_err(), "{result:?}");
        storage.heal();
        // The failed sequence was rolled back, but the previous one is still deduplicated.
        let retry = log.stream(stream(1)).append_with(["again"], &append_options(sequence)).unwrap();
        assert_eq!(retry.first_log_offset, LogOffset(3 + sequence));
        assert_eq!(log.record(retry.first_seq_id).unwrap().unwrap().log_offset, retry.first_log_offset);
    }
    assert_eq!(read_stream(&log, stream(1)).len(), 5);
}

#[test]
fn failed_updates_leave_cursor_and_purge_point_unchanged() {
    let storage = FaultyStorage::default();
    let log = open(&small_options(), &storage);
    try_fill(&log, 1, 3).unwrap();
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
