//! Tests for skipping ahead to a given SeqId or log offset.

use stratalog::storage::{MemoryStorage, SimulatedStorage, Storage, Survives};
use stratalog::{Batch, Error, Log, LogOffset, Options, SeqId};
use testkit::faults::FaultyStorage;
use testkit::{
    abandon, assert_clean_with, batch, buffered_options, open, open_follower, payload, read_all, read_stream,
    small_options, stream, thinned,
};

/// Runs `check` on the live log, after a kill, after a clean close, and on a follower.
fn check_all_views(options: &Options, storage: &MemoryStorage, log: Log, mut check: impl FnMut(&Log, &str)) {
    check(&log, "live");
    let follower = open_follower(options, storage);
    follower.refresh().unwrap();
    assert_clean_with(storage, "live");
    let killed = storage.copy().unwrap();
    assert_clean_with(&killed, "killed");
    check(&open(options, &killed), "killed");
    log.close().unwrap();
    assert_clean_with(storage, "closed");
    check(&open(options, storage), "closed");
    let new_follower = open_follower(options, storage);
    check(&new_follower, "follower");
}

#[test]
fn new_log_starts_at_given_seq_id() {
    for options in [small_options(), buffered_options()] {
        for first in [2, 3, 1_000, 1 << 50, LogOffset::MAX_START.0] {
            let storage = MemoryStorage::new();
            let log = open(&options, &storage);
            log.admin().continue_at(SeqId(first)).unwrap();
            let appended = log.stream(stream(1)).append(batch(0, 2, 9)).unwrap();
            // A skip consumes at least three SeqIds.
            let first = first.max(4);
            assert_eq!((appended.first_seq_id, appended.first_log_offset), (SeqId(first), LogOffset(1)));
            check_all_views(&options, &storage, log, |log, context| {
                let seq_ids: Vec<u64> = read_all(log).iter().map(|record| record.seq_id.0).collect();
                assert_eq!(seq_ids, [first, first + 1], "{context}");
                let before = log.record(SeqId(first / 2));
                assert!(first < 5 || matches!(before, Err(Error::Diverged { .. })), "{context}: {before:?}");
            });
        }
    }
}

#[test]
fn continuing_at_next_position_is_a_no_op() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    let files = || storage.list().unwrap().len();
    let before = files();
    log.admin().continue_at(SeqId(1)).unwrap();
    log.stream(stream(1)).continue_at(LogOffset(1)).unwrap();
    assert_eq!((log.committed(), files()), (SeqId(0), before));
    assert_eq!(log.stream(stream(1)).append(batch(0, 1, 9)).unwrap().first_seq_id, SeqId(1));
}

#[test]
fn existing_records_are_kept() {
    for options in [small_options(), buffered_options()] {
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        for round in 1..=4u64 {
            log.stream(stream(1)).append(batch(round * 10, 3, 900)).unwrap();
            log.admin().continue_at(SeqId(round * 1_000)).unwrap();
        }
        // Skip twice with no append in between.
        log.admin().continue_at(SeqId(1 << 40)).unwrap();
        let last = log.stream(stream(2)).append(batch(0, 1, 5)).unwrap();
        assert_eq!(last.first_seq_id, SeqId(1 << 40));
        let mut reader = log.read(SeqId(3_000)..).unwrap();
        check_all_views(&options, &storage, log, |log, context| {
            let seq_ids: Vec<u64> = read_all(log).iter().map(|record| record.seq_id.0).collect();
            let expected = [1, 2, 3, 1_000, 1_001, 1_002, 2_000, 2_001, 2_002, 3_000, 3_001, 3_002, 1 << 40];
            assert_eq!(seq_ids, expected, "{context}");
            let offsets: Vec<u64> =
                read_stream(log, stream(1)).iter().map(|record| record.log_offset.0).collect();
            assert_eq!(offsets, (1..=12).collect::<Vec<_>>(), "{context}");
            let error = log.record(SeqId(5_000)).unwrap_err();
            assert!(matches!(error, Error::Diverged { previous: SeqId(3_999), .. }), "{context}: {error}");
        });
        assert_eq!(reader.next_record().unwrap().unwrap().seq_id, SeqId(3_000));
    }
}

#[test]
fn moving_backwards_is_rejected() {
    let log = open(&small_options(), &MemoryStorage::new());
    log.stream(stream(1)).append(batch(0, 5, 9)).unwrap();
    let assert_rejected = |result: stratalog::Result<()>| {
        let error = result.unwrap_err();
        assert!(matches!(error, Error::OutOfRange { .. }), "{error}");
    };
    for invalid in [0, 1, 5, u64::MAX] {
        assert_rejected(log.stream(stream(1)).continue_at(LogOffset(invalid)));
    }
    assert_rejected(log.stream(stream(2)).continue_at(LogOffset(0)));
    let before = log.committed();
    [0, u64::MAX].into_iter().for_each(|next| assert_rejected(log.admin().continue_at(SeqId(next))));
    [1, 6].into_iter().for_each(|reached| log.admin().continue_at(SeqId(reached)).unwrap());
    log.stream(stream(1)).continue_at(LogOffset(6)).unwrap();
    log.stream(stream(2)).continue_at(LogOffset(1)).unwrap();
    assert_eq!(log.committed(), before, "a no-op wrote a control record");
    let error = log.stream(stream(1)).continue_at(LogOffset(9)).unwrap_err();
    assert!(error.to_string().contains("records starting at log offset 1;"), "{error}");
    assert_eq!(log.stream(stream(1)).append(batch(5, 1, 9)).unwrap().first_log_offset, LogOffset(6));
}

#[test]
fn continuing_one_stream_does_not_affect_others() {
    for options in [small_options(), buffered_options()] {
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        log.stream(stream(1)).append(batch(0, 50, 100)).unwrap();
        log.stream(stream(2)).cursor("index").advance(SeqId(20)).unwrap();
        // One offset is below the next SeqId and the other is far above it.
        log.stream(stream(2)).continue_at(LogOffset(7)).unwrap();
        log.stream(stream(3)).continue_at(LogOffset(1_000_000)).unwrap();
        for (n, first) in [(2, 7), (3, 1_000_000)] {
            let appended = log.stream(stream(n)).append(batch(n as u64, 2, 9)).unwrap();
            assert_eq!(appended.first_log_offset, LogOffset(first));
            assert!(appended.first_seq_id.0 >= first);
        }
        // This stream stays empty.
        log.stream(stream(4)).continue_at(LogOffset(2_000_000)).unwrap();
        check_all_views(&options, &storage, log, |log, context| {
            assert_eq!(read_all(log).len(), 54, "{context}");
            for (n, first) in [(2, 7), (3, 1_000_000)] {
                let offsets: Vec<u64> =
                    read_stream(log, stream(n)).iter().map(|record| record.log_offset.0).collect();
                assert_eq!(offsets, [first, first + 1], "{context}");
                let before = log.stream(stream(n)).record(LogOffset(first - 1));
                assert!(matches!(before, Err(Error::Purged { .. })), "{context}: {before:?}");
            }
            assert_eq!(log.stream(stream(2)).cursor("index").backlog(), 2, "{context}");
            let cursor = log.stream(stream(2)).cursor("index").get().unwrap();
            assert_eq!(cursor.log_offset, LogOffset(6), "{context}");
            let stats = log.stream(stream(4)).stats().unwrap();
            assert_eq!(stats.last_log_offset, LogOffset(1_999_999), "{context}");
        });
    }
}

#[test]
fn offsets_below_the_seq_ids_are_skipped_within_a_segment() {
    for options in [small_options(), buffered_options()] {
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        log.stream(stream(1)).append(batch(0, 3, 9)).unwrap();
        log.stream(stream(1)).purge(log.committed()).unwrap();
        log.admin().continue_at(SeqId(1 << 40)).unwrap();
        let segments = log.admin().directory_stats().unwrap().segments.len();
        for n in 1..=20 {
            log.stream(stream(n.into())).continue_at(LogOffset(100 * n)).unwrap();
            log.stream(stream(n.into())).append(batch(n, 2, 9)).unwrap();
        }
        assert!(log.admin().directory_stats().unwrap().segments.len() <= segments);
        check_all_views(&options, &storage, log, |log, context| {
            for n in 1..=20 {
                let offsets =
                    read_stream(log, stream(n.into())).into_iter().map(|record| record.log_offset.0);
                assert!(offsets.eq([100 * n, 100 * n + 1]), "{context}: stream {n}");
            }
            assert!(matches!(log.read(SeqId(1 << 30)..), Err(Error::Diverged { .. })), "{context}");
        });
    }
}

#[test]
fn deleted_stream_never_reuses_offsets() {
    let storage = MemoryStorage::new();
    let mut log = open(&small_options(), &storage);
    log.stream(stream(1)).append(batch(0, 30, 9)).unwrap();
    log.stream(stream(1)).delete().unwrap();
    for (offset, allowed) in [(30, false), (100, true), (99, false), (100, true), (101, true)] {
        let result = log.stream(stream(1)).continue_at(LogOffset(offset));
        assert_eq!(result.is_ok(), allowed, "{offset}: {result:?}");
        log.close().unwrap();
        log = open(&small_options(), &storage);
    }
    assert_eq!(log.stream(stream(1)).append(batch(0, 1, 9)).unwrap().first_log_offset, LogOffset(101));
    log.stream(stream(1)).delete().unwrap();
    assert_eq!(log.stream(stream(1)).append(batch(0, 1, 9)).unwrap().first_log_offset, LogOffset(102));
}

#[test]
fn records_after_gap_can_be_purged() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    log.stream(stream(1)).append(Batch::one(payload(1, 4_000))).unwrap();
    log.stream(stream(2)).continue_at(LogOffset(500)).unwrap();
    let mut last = SeqId(0);
    for n in 0..60 {
        last = log.stream(stream(2)).append(Batch::one(payload(n, 4_000))).unwrap().first_seq_id;
    }
    log.stream(stream(2)).purge(last).unwrap();
    log.stream(stream(1)).purge(SeqId(1)).unwrap();
    let segments = log.admin().directory_stats().unwrap().segments.len();
    assert!(segments <= 2, "{segments}");
    check_all_views(&small_options(), &storage, log, |log, context| {
        assert_eq!(read_all(log), [], "{context}")
    });
}

/// After a transient or permanent failure, acknowledged records must survive and no offset may be reused.
#[test]
fn gap_is_atomic_under_io_errors() {
    for permanent in [false, true] {
        for options in [small_options(), buffered_options()] {
            for nth in 1.. {
                let storage = FaultyStorage::default();
                let log = open(&options, &storage);
                log.stream(stream(1)).append(batch(0, 3, 100)).unwrap();
                let failing_call = storage.calls() + nth;
                storage.fail_nth(failing_call, permanent);
                let result = log.stream(stream(2)).continue_at(LogOffset(900));
                let mut acknowledged = 3;
                for n in 0..3 {
                    acknowledged += usize::from(log.stream(stream(1)).append(batch(n, 1, 50)).is_ok());
                }
                let image = storage.inner.copy().unwrap();
                abandon(log);
                let context = format!("call {nth} failed, {result:?}");
                assert_clean_with(&image, &context);
                let log = open(&options, &image);
                assert!(
                    read_all(&log).len() >= acknowledged,
                    "{context}: {} of {acknowledged}",
                    read_all(&log).len()
                );
                let next = log.stream(stream(2)).append(batch(0, 1, 9)).unwrap().first_log_offset.0;
                assert!(next == 900 || (next == 1 && result.is_err()), "{context}: {next}");
                log.close().unwrap();
                assert_clean_with(&image, &context);
                if storage.calls() < failing_call {
                    break;
                }
            }
        }
    }
}

/// Recovery truncates a segment without syncing its length, so a power cut can restore the bytes.
#[test]
fn gap_after_torn_tail_survives_power_cut() {
    for seed in thinned(0..60, 3) {
        let storage = SimulatedStorage::new(seed);
        let log = open(&buffered_options(), &storage);
        // For some seeds the last segment is lost entirely and part of the previous one must be rewritten.
        for n in 0..seed / 10 {
            log.stream(stream(2)).append(batch(n, 1, 20_000)).unwrap();
        }
        log.stream(stream(1)).append(batch(0, 2, 30_000)).unwrap();
        let torn = storage.after_kill().after_power_cut(Survives::Chance(224), seed);
        let log = open(&small_options(), &torn);
        log.admin().continue_at(log.committed().next().next()).unwrap();
        let image = torn.after_kill().after_power_cut(Survives::Nothing, seed);
        assert_clean_with(&image, &format!("seed {seed}"));
    }
}

#[test]
fn skipping_ahead_cannot_exhaust_seq_ids() {
    let log = open(&small_options(), &MemoryStorage::new());
    let limit = 1 << 62;
    for n in 1..5 {
        for next in [limit + 1_000, LogOffset::MAX.0, SeqId::MAX.0] {
            assert!(matches!(log.admin().continue_at(SeqId(next)), Err(Error::OutOfRange { .. })));
        }
        for next in [limit + 1, LogOffset::MAX.0, SeqId::MAX.0] {
            assert!(matches!(
                log.stream(stream(n)).continue_at(LogOffset(next)),
                Err(Error::OutOfRange { .. })
            ));
        }
        log.stream(stream(n)).continue_at(LogOffset(limit)).unwrap();
        assert_eq!(log.stream(stream(n)).append(batch(0, 5, 9)).unwrap().first_log_offset, LogOffset(limit));
        // Passing the current next offset skips nothing, so it is allowed above the limit.
        log.stream(stream(n)).continue_at(LogOffset(limit + 5)).unwrap();
    }
    assert!(log.committed().0 < limit + 100);
}
