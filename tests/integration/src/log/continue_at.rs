//! A log or a stream that continues another one: its numbers go on further up, and never lower than they were.

use std::sync::Arc;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Batch, Error, Log, LogOffset, Options, SeqId, check};
use testkit::faults::FaultyStorage;
use testkit::{abandon, all, all_of, batch, buffered, open, payload, small, stream};

fn verified(storage: &dyn Storage, when: &str) {
    let report = check::verify(storage, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{when}: {report:#?}");
}

/// The log as it is, as a kill leaves it, and opened again after a clean close: each is given to `check`.
fn each_way(options: &Options, storage: &MemoryStorage, log: Log, mut look: impl FnMut(&Log, &str)) {
    look(&log, "live");
    let follower = options.open_storage_read_only(Arc::new(storage.clone())).unwrap();
    follower.refresh().unwrap();
    verified(storage, "live");
    let killed = storage.copy().unwrap();
    verified(&killed, "killed");
    look(&open(options, &killed), "killed");
    log.close().unwrap();
    verified(storage, "closed");
    look(&open(options, storage), "closed");
    let followed = options.open_storage_read_only(Arc::new(storage.clone())).unwrap();
    look(&followed, "followed");
}

#[test]
fn a_new_log_begins_at_a_given_seq_id() {
    for options in [small(), buffered()] {
        for first in [2, 3, 1_000, 1 << 50, LogOffset::MAX_START.0] {
            let storage = MemoryStorage::new();
            let log = open(&options, &storage);
            log.continue_at(SeqId(first)).unwrap();
            let appended = log.append(stream(1), &batch(0, 2, 9)).unwrap();
            // The log's own records take two SeqIds.
            let first = if first == 3 { 4 } else { first };
            assert_eq!((appended.first_seq_id, appended.first_log_offset), (SeqId(first), LogOffset(1)));
            each_way(&options, &storage, log, |log, when| {
                let seen: Vec<u64> = all(log).iter().map(|record| record.seq_id.0).collect();
                assert_eq!(seen, [first, first + 1], "{when}");
                let before = log.record(SeqId(first / 2));
                assert!(first < 5 || matches!(before, Err(Error::Gone { .. })), "{when}: {before:?}");
            });
        }
    }
}

#[test]
fn what_is_due_already_costs_nothing() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    let files = || storage.list().unwrap().len();
    let before = files();
    log.continue_at(SeqId(1)).unwrap();
    log.continue_stream_at(stream(1), LogOffset(1)).unwrap();
    assert_eq!((log.committed(), files()), (SeqId(0), before));
    assert_eq!(log.append(stream(1), &batch(0, 1, 9)).unwrap().first_seq_id, SeqId(1));
}

#[test]
fn a_log_goes_on_further_up_and_keeps_what_it_has() {
    for options in [small(), buffered()] {
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        for round in 1..=4u64 {
            log.append(stream(1), &batch(round * 10, 3, 900)).unwrap();
            log.continue_at(SeqId(round * 1_000)).unwrap();
        }
        // Twice in a row, with nothing in between.
        log.continue_at(SeqId(1 << 40)).unwrap();
        let last = log.append(stream(2), &batch(0, 1, 5)).unwrap();
        assert_eq!(last.first_seq_id, SeqId(1 << 40));
        let mut waiting = log.reader(SeqId(3_000)..).unwrap();
        each_way(&options, &storage, log, |log, when| {
            let seen: Vec<u64> = all(log).iter().map(|record| record.seq_id.0).collect();
            let expected = [1, 2, 3, 1_000, 1_001, 1_002, 2_000, 2_001, 2_002, 3_000, 3_001, 3_002, 1 << 40];
            assert_eq!(seen, expected, "{when}");
            let offsets: Vec<u64> = all_of(log, stream(1)).iter().map(|record| record.log_offset.0).collect();
            assert_eq!(offsets, (1..=12).collect::<Vec<_>>(), "{when}");
            let gone = log.record(SeqId(5_000)).unwrap_err();
            assert!(
                matches!(gone, Error::Gone { next: SeqId(next), .. } if next < 1 << 40),
                "{when}: {gone}"
            );
        });
        assert_eq!(waiting.next_record().unwrap().unwrap().seq_id, SeqId(3_000));
    }
}

#[test]
fn numbers_never_go_back() {
    let log = open(&small(), &MemoryStorage::new());
    log.append(stream(1), &batch(0, 5, 9)).unwrap();
    let refused = |outcome: stratalog::Result<()>| {
        let error = outcome.unwrap_err();
        assert!(matches!(error, Error::OutOfRange { .. }), "{error}");
    };
    for wrong in [0, 1, 5, u64::MAX] {
        refused(log.continue_at(SeqId(wrong)));
        refused(log.continue_stream_at(stream(1), LogOffset(wrong)));
    }
    refused(log.continue_stream_at(stream(2), LogOffset(0)));
    let before = log.committed();
    log.continue_at(SeqId(6)).unwrap();
    log.continue_stream_at(stream(1), LogOffset(6)).unwrap();
    log.continue_stream_at(stream(2), LogOffset(1)).unwrap();
    assert_eq!(log.committed(), before, "what is due already writes nothing");
    let holds = log.continue_stream_at(stream(1), LogOffset(9)).unwrap_err();
    assert!(holds.to_string().contains("records starting at log offset 1;"), "{holds}");
    assert_eq!(log.append(stream(1), &batch(5, 1, 9)).unwrap().first_log_offset, LogOffset(6));
}

#[test]
fn a_stream_goes_on_at_a_given_log_offset_and_the_others_notice_nothing() {
    for options in [small(), buffered()] {
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        log.append(stream(1), &batch(0, 50, 100)).unwrap();
        log.advance_cursor(stream(2), "index", SeqId(20)).unwrap();
        // Lower than the SeqId that is due, and far above it.
        log.continue_stream_at(stream(2), LogOffset(7)).unwrap();
        log.continue_stream_at(stream(3), LogOffset(1_000_000)).unwrap();
        for (n, first) in [(2, 7), (3, 1_000_000)] {
            let appended = log.append(stream(n), &batch(n as u64, 2, 9)).unwrap();
            assert_eq!(appended.first_log_offset, LogOffset(first));
            assert!(appended.first_seq_id.0 >= first);
        }
        // Nothing was appended to this one yet.
        log.continue_stream_at(stream(4), LogOffset(2_000_000)).unwrap();
        each_way(&options, &storage, log, |log, when| {
            assert_eq!(all(log).len(), 54, "{when}");
            for (n, first) in [(2, 7), (3, 1_000_000)] {
                let offsets: Vec<u64> = all_of(log, stream(n)).iter().map(|r| r.log_offset.0).collect();
                assert_eq!(offsets, [first, first + 1], "{when}");
                let before = log.record_at(stream(n), LogOffset(first - 1));
                assert!(matches!(before, Err(Error::Purged { .. })), "{when}: {before:?}");
            }
            assert_eq!(log.backlog(stream(2), "index"), 2, "{when}");
            let cursor = log.cursor(stream(2), "index").unwrap();
            assert_eq!(cursor.log_offset, LogOffset(6), "{when}");
            let begun = log.stream(stream(4)).unwrap().unwrap();
            assert_eq!(begun.last_log_offset, LogOffset(1_999_999), "{when}");
        });
    }
}

#[test]
fn a_deleted_stream_goes_on_where_it_was_or_further_up() {
    let storage = MemoryStorage::new();
    let mut log = open(&small(), &storage);
    log.append(stream(1), &batch(0, 30, 9)).unwrap();
    log.delete_stream(stream(1)).unwrap();
    for (asked, allowed) in [(30, false), (100, true), (99, false), (100, true), (101, true)] {
        let begun = log.continue_stream_at(stream(1), LogOffset(asked));
        assert_eq!(begun.is_ok(), allowed, "{asked}: {begun:?}");
        log.close().unwrap();
        log = open(&small(), &storage);
    }
    assert_eq!(log.append(stream(1), &batch(0, 1, 9)).unwrap().first_log_offset, LogOffset(101));
    log.delete_stream(stream(1)).unwrap();
    assert_eq!(log.append(stream(1), &batch(0, 1, 9)).unwrap().first_log_offset, LogOffset(102));
}

#[test]
fn what_comes_after_the_gap_can_be_purged_and_freed() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    log.append(stream(1), &Batch::one(&payload(1, 4_000))).unwrap();
    log.continue_stream_at(stream(2), LogOffset(500)).unwrap();
    let mut last = SeqId(0);
    for n in 0..60 {
        last = log.append(stream(2), &Batch::one(&payload(n, 4_000))).unwrap().first_seq_id;
    }
    log.purge(stream(2), last).unwrap();
    log.purge(stream(1), SeqId(1)).unwrap();
    let segments = log.directory_stats().unwrap().segments.len();
    assert!(segments <= 2, "{segments}");
    each_way(&small(), &storage, log, |log, when| assert_eq!(all(log), [], "{when}"));
}

/// At any call, and with every call after it: what was acknowledged is there, the gap is there whole or not at all,
/// and no number is given out twice.
#[test]
fn a_call_that_fails_leaves_no_gap_or_a_whole_one() {
    for stay_dead in [false, true] {
        for options in [small(), buffered()] {
            for nth in 1.. {
                let storage = FaultyStorage::default();
                let log = options.open_storage(Arc::new(storage.clone()) as Arc<dyn Storage>).unwrap();
                log.append(stream(1), &batch(0, 3, 100)).unwrap();
                let failing = storage.calls() + nth;
                storage.fail_nth(failing, stay_dead);
                let begun = log.continue_stream_at(stream(2), LogOffset(900));
                let mut acknowledged = 3;
                for n in 0..3 {
                    acknowledged += usize::from(log.append(stream(1), &batch(n, 1, 50)).is_ok());
                }
                let left = storage.inner.copy().unwrap();
                abandon(log);
                let when = format!("call {nth} failed, {begun:?}");
                verified(&left, &when);
                let log = open(&options, &left);
                assert!(all(&log).len() >= acknowledged, "{when}: {} of {acknowledged}", all(&log).len());
                let next = log.append(stream(2), &batch(0, 1, 9)).unwrap().first_log_offset.0;
                assert!(next == 900 || (next == 1 && begun.is_err()), "{when}: {next}");
                log.close().unwrap();
                verified(&left, &when);
                if storage.calls() < failing {
                    break;
                }
            }
        }
    }
}

/// Recovery empties a segment by its length, which is not synced: the bytes may come back.
#[test]
fn a_gap_after_what_a_recovery_cut_off_outlives_a_power_cut() {
    use stratalog::storage::{SimulatedStorage, Survives};
    for seed in 0..60 {
        let first = SimulatedStorage::new(seed);
        let log = buffered().open_storage(Arc::new(first.clone())).unwrap();
        // Here or there nothing is left of a segment, of the one before it something that has to be written again.
        for n in 0..seed / 10 {
            log.append(stream(2), &batch(n, 1, 20_000)).unwrap();
        }
        log.append(stream(1), &batch(0, 2, 30_000)).unwrap();
        let torn = first.after_kill().after_power_cut(Survives::Chance(224), seed);
        let log = small().open_storage(Arc::new(torn.clone())).unwrap();
        log.continue_at(log.committed().next().next()).unwrap();
        let cut = torn.after_kill().after_power_cut(Survives::Nothing, seed);
        verified(&cut, &format!("seed {seed}"));
    }
}

#[test]
fn skipping_ahead_cannot_exhaust_the_numbers() {
    let (log, limit) = (open(&small(), &MemoryStorage::new()), 1 << 62);
    for n in 1..5 {
        for next in [limit + 1_000, LogOffset::MAX.0, SeqId::MAX.0] {
            assert!(matches!(log.continue_at(SeqId(next)), Err(Error::OutOfRange { .. })));
        }
        for next in [limit + 1, LogOffset::MAX.0, SeqId::MAX.0] {
            assert!(matches!(
                log.continue_stream_at(stream(n), LogOffset(next)),
                Err(Error::OutOfRange { .. })
            ));
        }
        log.continue_stream_at(stream(n), LogOffset(limit)).unwrap();
        assert_eq!(log.append(stream(n), &batch(0, 5, 9)).unwrap().first_log_offset, LogOffset(limit));
        // Naming the next offset skips nothing, so it is allowed above the limit.
        log.continue_stream_at(stream(n), LogOffset(limit + 5)).unwrap();
    }
    assert!(log.committed().0 < limit + 100);
}
