//! Retention drops the oldest records beyond an age or a number of bytes, and no others. One kind never passes a
//! cursor. The other does, and says so.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{
    Batch, CompactOptions, Error, Hub, HubOptions, Log, LogOffset, Maintenance, Options, PullOptions,
    Retention, SeqId, Start, StreamId, check,
};
use testkit::clock::ClockedStorage;
use testkit::wrapped::{HookedStorage, nothing};
use testkit::{all, all_of, batch, open, payload, small, stream, until};

const SECOND: i64 = 1_000_000;

fn by_hand() -> Options {
    small().maintenance(Maintenance::Caller)
}

fn seconds(seconds: u64) -> Retention {
    Retention::new().max_age(Duration::from_secs(seconds))
}

/// One record each second.
fn fill(log: &Log, clock: &ClockedStorage, streams: &[u128], each: u64) {
    for n in 0..each {
        for id in streams {
            clock.advance(SECOND);
            log.append(stream(*id), &Batch::one(&payload(n, 2_000))).unwrap();
        }
    }
}

fn offsets(log: &Log, id: StreamId) -> Vec<u64> {
    all_of(log, id).iter().map(|record| record.log_offset.0).collect()
}

#[test]
fn what_is_older_than_the_age_goes_up_to_the_first_cursor() {
    let clock = ClockedStorage::at(0);
    let options = by_hand().retention_up_to_cursors(seconds(50));
    let log = options.open_storage(Arc::new(clock.clone())).unwrap();
    fill(&log, &clock, &[1, 2, 3], 100);
    log.advance_cursor(stream(2), "slow", SeqId(29)).unwrap();
    log.advance_cursor(stream(2), "fast", SeqId(299)).unwrap();
    log.advance_cursor(stream(3), "done", SeqId(300)).unwrap();
    log.run_maintenance().unwrap();
    // The last was appended now, and the one that is 50 s old stays.
    let young = |record: &&stratalog::Record| record.unix_micros >= 250 * SECOND;
    for (id, due) in [(1, 17), (3, 17)] {
        let left = all_of(&log, stream(id));
        assert_eq!((left.len(), left.iter().filter(young).count()), (due, due), "stream {id}");
    }
    // The cursor stands at log_offset 10.
    assert_eq!(offsets(&log, stream(2)), (11..=100).collect::<Vec<_>>());
    assert_eq!(log.overrun_cursors(), []);
    let stats = log.stats().retention;
    assert_eq!((stats.dropped_records, stats.unconsumed_records), (83 + 83 + 10, 0));
    log.advance_cursor(stream(2), "slow", SeqId(299)).unwrap();
    clock.advance(1000 * SECOND);
    log.run_maintenance().unwrap();
    assert_eq!(all(&log).iter().map(|record| record.stream).collect::<Vec<_>>(), []);
    assert!(log.directory_stats().unwrap().segments.len() <= 2);
    assert!(log.append(stream(2), &batch(1, 1, 9)).unwrap().first_log_offset == LogOffset(101));
    log.close().unwrap();
    let report = check::verify(&clock, &mut |_| {}).unwrap();
    assert!(report.findings.is_empty(), "{report:?}");
}

#[test]
fn what_a_consumer_lost_is_told_until_it_goes_on() {
    let clock = ClockedStorage::at(0);
    let options = by_hand().retention_past_cursors(seconds(50));
    let log = options.open_storage(Arc::new(clock.clone())).unwrap();
    fill(&log, &clock, &[1], 100);
    log.advance_cursor(stream(1), "slow", SeqId(10)).unwrap();
    log.advance_cursor(stream(1), "fast", SeqId(90)).unwrap();
    log.run_maintenance().unwrap();
    assert_eq!(offsets(&log, stream(1)), (50..=100).collect::<Vec<_>>());
    let stats = log.stats().retention;
    assert_eq!((stats.dropped_records, stats.unconsumed_records), (49, 39));

    let check_passed = |log: &Log, when: &str| {
        let passed = log.overrun_cursors();
        assert_eq!(passed.len(), 1, "{when}");
        assert_eq!((passed[0].cursor.name.as_str(), passed[0].cursor.seq_id), ("slow", SeqId(10)), "{when}");
        assert_eq!((passed[0].purged.seq_id, passed[0].lost_records), (SeqId(49), 39), "{when}");
        let error = log.stream_reader(stream(1), LogOffset(11)..).unwrap().next_record().unwrap_err();
        assert!(
            matches!(error, Error::Purged { past_cursor: true, seq_id: SeqId(49), .. }),
            "{when}: {error}"
        );
        assert!(error.to_string().contains("retention dropped"), "{when}: {error}");
    };
    check_passed(&log, "live");
    // Before and after a checkpoint has it, after a kill and after a close.
    for when in ["by its control records", "by a checkpoint"] {
        check_passed(&open(&small(), &clock.inner.copy().unwrap()), when);
        log.checkpoint().unwrap();
    }
    log.close().unwrap();
    let report = check::verify(&clock, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{report:?}");
    let told: Vec<_> = report.findings.iter().map(ToString::to_string).collect();
    assert!(told.iter().any(|told| told.contains("slow") && told.contains("retention")), "{told:?}");
    let follower = small().open_storage_read_only(Arc::new(clock.clone())).unwrap();
    check_passed(&follower, "read only");
    drop(follower);

    let log = small().open_storage(Arc::new(clock.clone())).unwrap();
    check_passed(&log, "closed and opened");
    // Its subscription doesn't begin as if nothing had happened.
    let hub = Hub::new(log.clone(), HubOptions::default()).unwrap();
    let start = || PullOptions::new().start(Start::Cursor("slow".into()));
    let refused = hub.pull(stream(1), start()).map(drop);
    assert!(matches!(refused, Err(Error::Purged { past_cursor: true, .. })), "{refused:?}");
    let refused = log.advance_cursor(stream(1), "slow", SeqId(48));
    assert!(matches!(refused, Err(Error::Purged { past_cursor: true, .. })), "{refused:?}");
    // Until it goes on, it holds what is left.
    assert!(matches!(log.purge(stream(1), SeqId(60)), Err(Error::BlockedByCursor { .. })));
    assert_eq!(log.purge_consumed(stream(1)).unwrap().unwrap().seq_id, SeqId(49));
    log.advance_cursor(stream(1), "slow", SeqId(49)).unwrap();
    assert_eq!(log.overrun_cursors(), []);
    assert_eq!(hub.pull(stream(1), start()).unwrap().next_batch(None).unwrap()[0].seq_id, SeqId(50));
    let error = log.record(SeqId(49)).unwrap_err();
    assert!(matches!(error, Error::Purged { past_cursor: false, .. }), "{error}");
}

/// Payload bytes of what is left, to be held against a limit: batches take somewhat more.
fn bytes_of(log: &Log, id: StreamId) -> u64 {
    all_of(log, id).iter().map(|record| record.payload.len() as u64).sum()
}

#[test]
fn each_stream_keeps_so_many_bytes_and_its_newest_batch() {
    let storage = MemoryStorage::new();
    let options = by_hand().retention_up_to_cursors(Retention::new().max_stream_bytes(100_000));
    let log = open(&options, &storage);
    let sizes = [(1, 500, 400), (2, 50, 9_000), (3, 20, 4_000), (4, 1, 150_000)];
    for n in 0..500 {
        for (id, count, len) in sizes {
            if n < count {
                log.append(stream(id), &Batch::one(&payload(n, len))).unwrap();
            }
        }
        if n % 90 == 0 {
            log.run_maintenance().unwrap();
        }
    }
    log.run_maintenance().unwrap();
    let check_sizes = |log: &Log| {
        // As many as fit, but for a thirty-second of the limit and a batch.
        let (first, second) = (bytes_of(log, stream(1)), bytes_of(log, stream(2)));
        assert!((75_000..=100_000).contains(&first), "{first}");
        assert!((86_000..=100_000).contains(&second), "{second}");
        assert_eq!(offsets(log, stream(3)).len(), 20);
        assert_eq!(offsets(log, stream(4)), [1]);
    };
    check_sizes(&log);
    let left = all(&log);
    log.run_maintenance().unwrap();
    assert_eq!(all(&log), left, "what fits is not dropped bit by bit");
    log.close().unwrap();
    // Counted again it is as much.
    let log = open(&options, &storage);
    log.run_maintenance().unwrap();
    assert_eq!(all(&log), left);
    let last = log.append(stream(4), &Batch::one(&payload(1, 9_000))).unwrap();
    log.run_maintenance().unwrap();
    assert_eq!(offsets(&log, stream(4)), [last.first_log_offset.0]);
}

#[test]
fn a_log_keeps_so_many_bytes_whatever_the_stream() {
    for past_cursors in [false, true] {
        let storage = MemoryStorage::new();
        let limit = Retention::new().max_log_bytes(300_000);
        let options = match past_cursors {
            true => by_hand().retention_past_cursors(limit),
            false => by_hand().retention_up_to_cursors(limit),
        };
        let log = open(&options, &storage);
        let mut appended = Vec::new();
        for n in 0..600 {
            let first = log.append(stream(n % 5), &batch(n as u64, 2, 1_000)).unwrap().first_seq_id;
            appended.extend([first, first.next()]);
            if n == 50 {
                log.advance_cursor(stream(1), "slow", SeqId(4)).unwrap();
            }
            if n % 100 == 0 {
                log.run_maintenance().unwrap();
            }
        }
        log.run_maintenance().unwrap();
        let left = all(&log);
        // Nothing is missing after the first one that is left; only of the held stream anything is before it.
        let first = left.iter().find(|record| record.stream != stream(1)).unwrap().seq_id;
        let held = |record: &&stratalog::Record| record.seq_id < first;
        let due: Vec<_> = appended.iter().copied().filter(|seq_id| *seq_id >= first).collect();
        assert_eq!(
            left.iter().map(|record| record.seq_id).filter(|id| *id >= first).collect::<Vec<_>>(),
            due
        );
        let bytes: usize = left.iter().map(|record| record.payload.len()).sum();
        if past_cursors {
            assert!((280_000..=300_000).contains(&bytes), "{bytes}");
            assert_eq!(log.overrun_cursors().len(), 1);
            assert!(left.iter().filter(held).count() <= 2);
            assert_eq!(log.stats().retention.dropped_records, 1_200 - left.len() as u64);
        } else {
            assert_eq!(log.overrun_cursors(), []);
            assert_eq!(offsets(&log, stream(1)), (3..=240).collect::<Vec<_>>());
        }
        let segments = log.directory_stats().unwrap().segments;
        let on_disk: u64 = segments.iter().map(|segment| segment.live_bytes + segment.dead_bytes).sum();
        assert!(!past_cursors || on_disk < 300_000 + (64 << 10) * 2, "{on_disk}");
    }
}

#[test]
fn a_log_does_it_by_itself() {
    let storage = MemoryStorage::with_system_clock();
    let options = small().retention_past_cursors(Retention::new().max_age(Duration::from_millis(20)));
    let log = open(&options, &storage);
    log.append(stream(1), &batch(0, 10, 9_000)).unwrap();
    log.advance_cursor(stream(1), "none", SeqId(0)).unwrap();
    until("the records are dropped", || log.stats().retention.dropped_records == 10);
    assert_eq!(log.stats().retention.unconsumed_records, 10);
    assert_eq!(all(&log), []);
    assert_eq!(log.stats().background_error, None);
    log.close().unwrap();
}

#[test]
fn once_is_done_once() {
    let clock = ClockedStorage::at(0);
    let log = small().open_storage(Arc::new(clock.clone())).unwrap();
    fill(&log, &clock, &[1, 2, 3], 100);
    log.advance_cursor(stream(2), "slow", SeqId(29)).unwrap();
    assert_eq!(log.apply_retention(&seconds(50), Some(stream(1))).unwrap(), 83);
    assert_eq!((all_of(&log, stream(1)).len(), all_of(&log, stream(3)).len()), (17, 100));
    assert_eq!(log.apply_retention(&seconds(50), Some(stream(1))).unwrap(), 0);
    assert_eq!(log.apply_retention(&seconds(50), None).unwrap(), 83 + 10);
    let kept = Retention::new().max_stream_bytes(20_000);
    assert_eq!(log.apply_retention(&kept, Some(stream(3))).unwrap(), 8);
    assert_eq!(offsets(&log, stream(3)), (92..=100).collect::<Vec<_>>());
    assert_eq!((all_of(&log, stream(1)).len(), all_of(&log, stream(2)).len()), (17, 90));
    assert_eq!(log.apply_retention(&Retention::new(), None).unwrap(), 0);
    assert_eq!(log.apply_retention(&seconds(5), Some(stream(77))).unwrap(), 0);

    let refused = log.apply_retention(&Retention::new().max_log_bytes(1), Some(stream(1))).unwrap_err();
    assert!(refused.to_string().contains("max_stream_bytes"), "{refused}");
    assert!(log.apply_retention(&Retention::new().max_log_bytes(0), None).is_err());
    let refused = small().retention_past_cursors(seconds(0)).open_storage(Arc::new(MemoryStorage::new()));
    assert!(matches!(refused, Err(Error::OutOfRange { .. })), "{refused:?}");
    log.close().unwrap();
    let follower = small().open_storage_read_only(Arc::new(clock.clone())).unwrap();
    assert!(matches!(follower.apply_retention(&seconds(1), None), Err(Error::ReadOnly)));
}

#[test]
fn the_largest_limits_keep_everything() {
    let most = Retention::new().max_age(Duration::MAX).max_stream_bytes(u64::MAX).max_log_bytes(u64::MAX);
    let options = by_hand().retention_up_to_cursors(most).retention_past_cursors(most);
    let log = open(&options, &MemoryStorage::new());
    log.append(stream(1), &batch(0, 100, 5_000)).unwrap();
    log.run_maintenance().unwrap();
    assert_eq!(all(&log).len(), 100);
    log.close().unwrap();
}

/// Both have the same hundred records. Each drops its own share, and the bytes go once neither has them.
#[test]
fn what_a_fork_has_of_another_stream_counts_for_it_and_goes_as_well() {
    let limits =
        [seconds(50), Retention::new().max_stream_bytes(100_000), Retention::new().max_log_bytes(100_000)];
    for (limit, deleted) in limits.into_iter().flat_map(|limit| [(limit, false), (limit, true)]) {
        let clock = ClockedStorage::at(0);
        let log = by_hand().retention_up_to_cursors(limit).open_storage(Arc::new(clock.clone())).unwrap();
        fill(&log, &clock, &[1], 100);
        log.fork(stream(1), stream(2), LogOffset(1)).unwrap();
        if deleted {
            log.delete_stream(stream(1)).unwrap();
        }
        for _ in 0..3 {
            log.run_maintenance().unwrap();
            log.append(stream(3), &Batch::one(b"news")).unwrap();
        }
        let (source, fork) = (offsets(&log, stream(1)), offsets(&log, stream(2)));
        let when = format!("{limit:?}, deleted: {deleted}: {fork:?}");
        let is_share = |left: &[u64]| (45..=53).contains(&left.len()) && left.last() == Some(&100);
        assert!(is_share(&fork) && (deleted && source.is_empty() || is_share(&source)), "{when}: {source:?}");
        assert!(log.directory_stats().unwrap().segments.len() <= 3, "{when}");
    }
}

/// It frees segments, which waits for the disk. Were the pause as long, a fast writer would fill that.
#[test]
fn a_slow_disk_does_not_put_off_the_next_round() {
    let was_slow = AtomicBool::new(false);
    let before = move |operation: &str, name: &str| {
        if operation == "remove" && name.ends_with(".segment") && !was_slow.swap(true, Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(2_500));
        }
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), nothing());
    let options = small().retention_past_cursors(Retention::new().max_log_bytes(100_000));
    let log = options.open_storage(Arc::new(storage)).unwrap();
    for n in 0..2 {
        let before = log.stats().retention.dropped_records;
        for k in 0..200 {
            log.append(stream(1), &Batch::one(&payload(n * 200 + k, 2_000))).unwrap();
        }
        until("records are dropped", || log.stats().retention.dropped_records > before);
    }
}

/// Runs `history` and applies `limit` afterwards, once with `purge_beyond` and once with background retention.
/// The history may call `run_maintenance` to make the background task cache sizes that later become stale.
fn after_retention(limit: Retention, history: impl Fn(&Log)) -> [Log; 2] {
    let manual = open(&by_hand(), &MemoryStorage::new());
    history(&manual);
    manual.apply_retention(&limit, None).unwrap();

    let background = open(&by_hand().retention_up_to_cursors(limit), &MemoryStorage::new());
    history(&background);
    background.run_maintenance().unwrap();
    [manual, background]
}

fn size_limits(bytes: u64) -> [Retention; 2] {
    [Retention::new().max_log_bytes(bytes), Retention::new().max_stream_bytes(bytes)]
}

#[test]
fn deleted_records_after_a_fork_do_not_count_towards_a_size_limit() {
    let [source, fork, other, third] = [1, 2, 3, 4].map(stream);
    for limit in size_limits(20_000) {
        for (batches, batch_bytes) in [(300, 400), (30, 10_000), (1, 50_000)] {
            let logs = after_retention(limit, |log| {
                log.append(source, &batch(0, 1, 10)).unwrap();
                log.fork(source, fork, LogOffset(1)).unwrap();
                log.append(fork, &batch(0, 1, 10)).unwrap();
                log.append(other, &batch(0, 100, 100)).unwrap();
                for n in 0..batches {
                    log.append(source, &batch(n, 1, batch_bytes)).unwrap();
                    if n % 5 == 0 {
                        log.append(third, &batch(n, 1, 10)).unwrap();
                    }
                }
                log.delete_stream(source).unwrap();
            });
            for log in logs {
                let left = [fork, other, third].map(|id| offsets(&log, id).len() as u64);
                assert_eq!(left, [2, 100, batches.div_ceil(5)], "{limit:?}, {batches} batches");
            }
        }
    }
}

#[test]
fn the_purged_part_of_a_batch_does_not_count_towards_a_size_limit() {
    for limit in size_limits(100_000) {
        let logs = after_retention(limit, |log| {
            let mut uneven = Batch::one(&payload(0, 90_000));
            (1..10).for_each(|n| uneven.push(&payload(n, 10)));
            let large = log.append(stream(1), &uneven).unwrap().first_seq_id;
            log.run_maintenance().unwrap();
            log.purge(stream(1), large).unwrap();
            log.append(stream(1), &batch(10, 1, 50_000)).unwrap();
        });
        for log in logs {
            assert_eq!(offsets(&log, stream(1)), (2..=11).collect::<Vec<_>>(), "{limit:?}");
        }
    }
}

#[test]
fn a_size_limit_can_end_next_to_records_that_compaction_removed() {
    let [kept, deleted] = [1, 2].map(stream);
    for batches in 1..10 {
        for limit in size_limits(batches * 10_000 + 5_000) {
            let logs = after_retention(limit, |log| {
                for n in 0..10 {
                    log.append(kept, &batch(n, 1, 10_000)).unwrap();
                    log.append(deleted, &batch(n, 1, 10_000)).unwrap();
                }
                log.delete_stream(deleted).unwrap();
                log.compact(&CompactOptions::new()).unwrap();
            });
            for log in logs {
                assert_eq!(offsets(&log, kept), (11 - batches..=10).collect::<Vec<_>>(), "{limit:?}");
            }
        }
    }
}

#[test]
fn cursor_updates_do_not_count_towards_a_size_limit() {
    for limit in size_limits(20_000) {
        let logs = after_retention(limit, |log| {
            log.append(stream(1), &batch(0, 1, 10)).unwrap();
            for _ in 0..500 {
                log.advance_cursor(stream(2), "busy", log.committed()).unwrap();
            }
            log.append(stream(1), &batch(1, 1, 10)).unwrap();
        });
        for log in logs {
            assert_eq!(offsets(&log, stream(1)), [1, 2], "{limit:?}");
        }
    }
}

#[test]
fn forking_expired_records_held_by_a_cursor_does_not_evict_newer_ones() {
    let logs = after_retention(Retention::new().max_log_bytes(100_000), |log| {
        log.advance_cursor(stream(1), "stalled", SeqId(0)).unwrap();
        for (id, batches) in [(1, 200), (2, 20)] {
            for n in 0..batches {
                log.append(stream(id), &batch(n, 1, 2_000)).unwrap();
            }
        }
        log.run_maintenance().unwrap();
        log.fork(stream(1), stream(3), LogOffset(1)).unwrap();
    });
    for log in logs {
        assert_eq!(offsets(&log, stream(2)).len(), 20);
    }
}
