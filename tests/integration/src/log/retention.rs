//! Tests for retention by age and size, both up to and past cursors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{
    Batch, CompactOptions, Error, Log, LogOffset, PullOptions, Record, Retention, SeqId, Start, StreamId,
    check,
};
use testkit::clock::ClockedStorage;
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{
    batch, log_offsets, manual_options, open, open_follower, payload, read_all, read_stream, small_options,
    stream, wait_until,
};

const SECOND: i64 = 1_000_000;

fn max_age_secs(secs: u64) -> Retention {
    Retention::new().max_age(Duration::from_secs(secs))
}

/// Appends one record per second to the streams, round-robin.
fn fill_with_clock(log: &Log, clock: &ClockedStorage, streams: &[u128], rounds: u64) {
    for n in 0..rounds {
        for id in streams {
            clock.advance(SECOND);
            log.stream(stream(*id)).append(Batch::one(payload(n, 2_000))).unwrap();
        }
    }
}

#[test]
fn age_limit_stops_at_slowest_cursor() {
    let clock = ClockedStorage::at(0);
    let options = manual_options().retention_up_to_cursors(max_age_secs(50));
    let log = open(&options, &clock);
    fill_with_clock(&log, &clock, &[1, 2, 3], 100);
    log.stream(stream(2)).cursor("slow").advance(SeqId(29)).unwrap();
    log.stream(stream(2)).cursor("fast").advance(SeqId(299)).unwrap();
    log.stream(stream(3)).cursor("done").advance(SeqId(300)).unwrap();
    log.run_maintenance().unwrap();
    // The clock is at 300 s, and a record that is exactly 50 s old is kept.
    let is_recent = |record: &&Record| record.unix_micros >= 250 * SECOND;
    for (id, expected) in [(1, 17), (3, 17)] {
        let remaining = read_stream(&log, stream(id));
        assert_eq!(
            (remaining.len(), remaining.iter().filter(is_recent).count()),
            (expected, expected),
            "stream {id}"
        );
    }
    // The slow cursor is at log offset 10.
    assert_eq!(log_offsets(&log, stream(2)), (11..=100).collect::<Vec<_>>());
    assert_eq!(log.admin().overrun_cursors(), []);
    let stats = log.stats().retention;
    assert_eq!((stats.purged_records, stats.unconsumed_records), (83 + 83 + 10, 0));
    log.stream(stream(2)).cursor("slow").advance(SeqId(299)).unwrap();
    clock.advance(1000 * SECOND);
    log.run_maintenance().unwrap();
    assert_eq!(read_all(&log).iter().map(|record| record.stream).collect::<Vec<_>>(), []);
    assert!(log.admin().directory_stats().unwrap().segments.len() <= 2);
    assert!(log.stream(stream(2)).append(batch(1, 1, 9)).unwrap().first_log_offset == LogOffset(101));
    log.close().unwrap();
    let report = check::verify_storage(&clock, &mut |_| {}).unwrap();
    assert!(report.findings.is_empty(), "{report:?}");
}

#[test]
fn overrun_is_reported_until_cursor_advances() {
    let clock = ClockedStorage::at(0);
    let options = manual_options().retention_past_cursors(max_age_secs(50));
    let log = open(&options, &clock);
    fill_with_clock(&log, &clock, &[1], 100);
    log.stream(stream(1)).cursor("slow").advance(SeqId(10)).unwrap();
    log.stream(stream(1)).cursor("fast").advance(SeqId(90)).unwrap();
    log.run_maintenance().unwrap();
    assert_eq!(log_offsets(&log, stream(1)), (50..=100).collect::<Vec<_>>());
    let stats = log.stats().retention;
    assert_eq!((stats.purged_records, stats.unconsumed_records), (49, 39));

    let assert_overrun = |log: &Log, context: &str| {
        let overrun = log.admin().overrun_cursors();
        assert_eq!(overrun.len(), 1, "{context}");
        assert_eq!(
            (overrun[0].cursor.name.as_str(), overrun[0].cursor.seq_id),
            ("slow", SeqId(10)),
            "{context}"
        );
        assert_eq!((overrun[0].purged.seq_id, overrun[0].lost_records), (SeqId(49), 39), "{context}");
        let error = log.stream(stream(1)).read_offsets(LogOffset(11)..).unwrap().next_record().unwrap_err();
        assert!(
            matches!(error, Error::Purged { past_cursor: true, seq_id: SeqId(49), .. }),
            "{context}: {error}"
        );
        assert!(error.to_string().contains("retention dropped"), "{context}: {error}");
    };
    assert_overrun(&log, "live");
    // The overrun survives a kill, with or without a checkpoint, and a clean close.
    for context in ["before a checkpoint", "after a checkpoint"] {
        assert_overrun(&open(&small_options(), &clock.inner.copy().unwrap()), context);
        log.checkpoint().unwrap();
    }
    log.close().unwrap();
    let report = check::verify_storage(&clock, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{report:?}");
    let findings: Vec<_> = report.findings.iter().map(ToString::to_string).collect();
    assert!(findings.iter().any(|text| text.contains("slow") && text.contains("retention")), "{findings:?}");
    let follower = open_follower(&small_options(), &clock);
    assert_overrun(&follower, "read-only");
    drop(follower);

    let log = open(&small_options(), &clock);
    assert_overrun(&log, "reopened");
    // A subscription must not silently skip the lost records.
    let start = || PullOptions::new().start(Start::Cursor("slow".into()));
    let result = log.stream(stream(1)).pull(start()).map(drop);
    assert!(matches!(result, Err(Error::Purged { past_cursor: true, .. })), "{result:?}");
    let result = log.stream(stream(1)).cursor("slow").advance(SeqId(48));
    assert!(matches!(result, Err(Error::Purged { past_cursor: true, .. })), "{result:?}");
    // The cursor still protects the remaining records from explicit purges.
    assert!(matches!(log.stream(stream(1)).purge(SeqId(60)), Err(Error::BlockedByCursor { .. })));
    assert_eq!(log.stream(stream(1)).purge_consumed().unwrap().unwrap().seq_id, SeqId(49));
    log.stream(stream(1)).cursor("slow").advance(SeqId(49)).unwrap();
    assert_eq!(log.admin().overrun_cursors(), []);
    assert_eq!(log.stream(stream(1)).pull(start()).unwrap().next_batch(None).unwrap()[0].seq_id, SeqId(50));
    let error = log.record(SeqId(49)).unwrap_err();
    assert!(matches!(error, Error::Purged { past_cursor: false, .. }), "{error}");
}

/// Returns the live payload bytes of a stream. Size limits also count frame overhead.
fn payload_bytes(log: &Log, id: StreamId) -> u64 {
    read_stream(log, id).iter().map(|record| record.payload.len() as u64).sum()
}

#[test]
fn stream_size_limit_keeps_newest_batch() {
    let storage = MemoryStorage::new();
    let options = manual_options().retention_up_to_cursors(Retention::new().max_stream_bytes(100_000));
    let log = open(&options, &storage);
    let sizes = [(1, 500, 400), (2, 50, 9_000), (3, 20, 4_000), (4, 1, 150_000)];
    for n in 0..500 {
        for (id, count, len) in sizes {
            if n < count {
                log.stream(stream(id)).append(Batch::one(payload(n, len))).unwrap();
            }
        }
        if n % 90 == 0 {
            log.run_maintenance().unwrap();
        }
    }
    log.run_maintenance().unwrap();
    let check_sizes = |log: &Log| {
        // Retention may undershoot by 1/32 of the limit plus one batch.
        let first = payload_bytes(log, stream(1));
        let second = payload_bytes(log, stream(2));
        assert!((75_000..=100_000).contains(&first), "{first}");
        assert!((86_000..=100_000).contains(&second), "{second}");
        assert_eq!(log_offsets(log, stream(3)).len(), 20);
        assert_eq!(log_offsets(log, stream(4)), [1]);
    };
    check_sizes(&log);
    let remaining = read_all(&log);
    log.run_maintenance().unwrap();
    assert_eq!(read_all(&log), remaining, "records within the limit were dropped");
    log.close().unwrap();
    // Recomputing the sizes after a restart gives the same result.
    let log = open(&options, &storage);
    log.run_maintenance().unwrap();
    assert_eq!(read_all(&log), remaining);
    let last = log.stream(stream(4)).append(Batch::one(payload(1, 9_000))).unwrap();
    log.run_maintenance().unwrap();
    assert_eq!(log_offsets(&log, stream(4)), [last.first_log_offset.0]);
}

#[test]
fn log_size_limit_spans_streams() {
    for past_cursors in [false, true] {
        let storage = MemoryStorage::new();
        let limit = Retention::new().max_log_bytes(300_000);
        let options = match past_cursors {
            true => manual_options().retention_past_cursors(limit),
            false => manual_options().retention_up_to_cursors(limit),
        };
        let log = open(&options, &storage);
        let mut appended = Vec::new();
        for n in 0..600 {
            let first = log.stream(stream(n % 5)).append(batch(n as u64, 2, 1_000)).unwrap().first_seq_id;
            appended.extend([first, first.next()]);
            if n == 50 {
                log.stream(stream(1)).cursor("slow").advance(SeqId(4)).unwrap();
            }
            if n % 100 == 0 {
                log.run_maintenance().unwrap();
            }
        }
        log.run_maintenance().unwrap();
        let remaining = read_all(&log);
        // The remaining records are contiguous, apart from older ones pinned by the cursor.
        let first = remaining.iter().find(|record| record.stream != stream(1)).unwrap().seq_id;
        let is_pinned = |record: &&Record| record.seq_id < first;
        let expected: Vec<_> = appended.iter().copied().filter(|seq_id| *seq_id >= first).collect();
        assert_eq!(
            remaining.iter().map(|record| record.seq_id).filter(|id| *id >= first).collect::<Vec<_>>(),
            expected
        );
        let bytes: usize = remaining.iter().map(|record| record.payload.len()).sum();
        if past_cursors {
            assert!((280_000..=300_000).contains(&bytes), "{bytes}");
            assert_eq!(log.admin().overrun_cursors().len(), 1);
            assert!(remaining.iter().filter(is_pinned).count() <= 2);
            assert_eq!(log.stats().retention.purged_records, 1_200 - remaining.len() as u64);
        } else {
            assert_eq!(log.admin().overrun_cursors(), []);
            assert_eq!(log_offsets(&log, stream(1)), (3..=240).collect::<Vec<_>>());
        }
        let segments = log.admin().directory_stats().unwrap().segments;
        let on_disk: u64 = segments.iter().map(|segment| segment.live_bytes + segment.dead_bytes).sum();
        assert!(!past_cursors || on_disk < 300_000 + (64 << 10) * 2, "{on_disk}");
    }
}

#[test]
fn retention_runs_in_background() {
    let storage = MemoryStorage::with_system_clock();
    let options = small_options().retention_past_cursors(Retention::new().max_age(Duration::from_millis(20)));
    let log = open(&options, &storage);
    log.stream(stream(1)).cursor("none").advance(SeqId(0)).unwrap();
    log.stream(stream(1)).append(batch(0, 10, 9_000)).unwrap();
    wait_until("the records are dropped", || log.stats().retention.purged_records == 10);
    assert_eq!(log.stats().retention.unconsumed_records, 10);
    assert_eq!(read_all(&log), []);
    assert_eq!(log.stats().background_error, None);
    log.close().unwrap();
}

#[test]
fn new_segment_makes_a_round_due() {
    // Regular rounds are an hour of real time apart.
    const MAX_AGE_SECS: u64 = 64 * 3_600;
    let clock = ClockedStorage::at(0);
    let log = open(&small_options().retention_up_to_cursors(max_age_secs(MAX_AGE_SECS)), &clock);
    // The round that follows the opening of the log can purge at most one of these streams.
    for id in [1, 2] {
        let expiring = log.stream(stream(id));
        expiring.append(batch(0, 1, 100)).unwrap();
        clock.advance(2 * MAX_AGE_SECS as i64 * SECOND);
        wait_until("the growth of the log starts a round", || {
            log.stream(stream(3)).append(batch(0, 1, 1_000)).unwrap();
            expiring.purge_point().is_some()
        });
    }
}

#[test]
fn apply_retention_on_demand() {
    let clock = ClockedStorage::at(0);
    let log = open(&small_options(), &clock);
    fill_with_clock(&log, &clock, &[1, 2, 3], 100);
    log.stream(stream(2)).cursor("slow").advance(SeqId(29)).unwrap();
    assert_eq!(log.stream(stream(1)).apply_retention(&max_age_secs(50)).unwrap(), 83);
    assert_eq!((read_stream(&log, stream(1)).len(), read_stream(&log, stream(3)).len()), (17, 100));
    assert_eq!(log.stream(stream(1)).apply_retention(&max_age_secs(50)).unwrap(), 0);
    assert_eq!(log.apply_retention(&max_age_secs(50)).unwrap(), 83 + 10);
    let size_limit = Retention::new().max_stream_bytes(20_000);
    assert_eq!(log.stream(stream(3)).apply_retention(&size_limit).unwrap(), 8);
    assert_eq!(log_offsets(&log, stream(3)), (92..=100).collect::<Vec<_>>());
    assert_eq!((read_stream(&log, stream(1)).len(), read_stream(&log, stream(2)).len()), (17, 90));
    assert_eq!(log.apply_retention(&Retention::new()).unwrap(), 0);
    assert_eq!(log.stream(stream(77)).apply_retention(&max_age_secs(5)).unwrap(), 0);

    let result = log.stream(stream(1)).apply_retention(&Retention::new().max_log_bytes(1)).unwrap_err();
    assert!(result.to_string().contains("max_stream_bytes"), "{result}");
    assert!(log.apply_retention(&Retention::new().max_log_bytes(0)).is_err());
    let result =
        small_options().retention_past_cursors(max_age_secs(0)).open_storage(Arc::new(MemoryStorage::new()));
    assert!(matches!(result, Err(Error::OutOfRange { .. })), "{result:?}");
    log.close().unwrap();
    let follower = open_follower(&small_options(), &clock);
    assert!(matches!(follower.apply_retention(&max_age_secs(1)), Err(Error::ReadOnly)));
}

#[test]
fn maximum_limits_keep_everything() {
    let limit = Retention::new().max_age(Duration::MAX).max_stream_bytes(u64::MAX).max_log_bytes(u64::MAX);
    let options = manual_options().retention_up_to_cursors(limit).retention_past_cursors(limit);
    let log = open(&options, &MemoryStorage::new());
    log.stream(stream(1)).append(batch(0, 100, 5_000)).unwrap();
    log.run_maintenance().unwrap();
    assert_eq!(read_all(&log).len(), 100);
    log.close().unwrap();
}

/// Each stream applies the limit separately, and shared records are freed once both have dropped them.
#[test]
fn limits_apply_to_inherited_records() {
    let limits = [
        max_age_secs(50),
        Retention::new().max_stream_bytes(100_000),
        Retention::new().max_log_bytes(100_000),
    ];
    for (limit, deleted) in limits.into_iter().flat_map(|limit| [(limit, false), (limit, true)]) {
        let clock = ClockedStorage::at(0);
        let log = open(&manual_options().retention_up_to_cursors(limit), &clock);
        fill_with_clock(&log, &clock, &[1], 100);
        log.stream(stream(1)).fork(stream(2), LogOffset(1)).unwrap();
        if deleted {
            log.stream(stream(1)).delete().unwrap();
        }
        for _ in 0..3 {
            log.run_maintenance().unwrap();
            log.stream(stream(3)).append(["news"]).unwrap();
        }
        let source = log_offsets(&log, stream(1));
        let fork = log_offsets(&log, stream(2));
        let context = format!("{limit:?}, deleted: {deleted}: {fork:?}");
        let is_newest_half =
            |remaining: &[u64]| (45..=53).contains(&remaining.len()) && remaining.last() == Some(&100);
        assert!(
            is_newest_half(&fork) && (deleted && source.is_empty() || is_newest_half(&source)),
            "{context}: {source:?}"
        );
        assert!(log.admin().directory_stats().unwrap().segments.len() <= 3, "{context}");
    }
}

/// If the pause between rounds grew with time spent waiting for I/O, a fast writer could fill the disk.
#[test]
fn slow_disk_does_not_delay_next_round() {
    let was_slow = AtomicBool::new(false);
    let before = move |operation: &str, name: &str| {
        if operation == "remove" && name.ends_with(".segment") && !was_slow.swap(true, Ordering::SeqCst) {
            thread::sleep(Duration::from_millis(2_500));
        }
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), no_hook());
    let options = small_options().retention_past_cursors(Retention::new().max_log_bytes(100_000));
    let log = options.open_storage(Arc::new(storage)).unwrap();
    for n in 0..2 {
        let before = log.stats().retention.purged_records;
        for k in 0..200 {
            log.stream(stream(1)).append(Batch::one(payload(n * 200 + k, 2_000))).unwrap();
        }
        wait_until("records are dropped", || log.stats().retention.purged_records > before);
    }
}

/// Runs `history` and applies `limit`, once with `apply_retention` and once with background retention. The
/// history may call `run_maintenance` to make the background task cache sizes that later become stale.
fn after_retention(limit: Retention, history: impl Fn(&Log)) -> [Log; 2] {
    let manual = open(&manual_options(), &MemoryStorage::new());
    history(&manual);
    manual.apply_retention(&limit).unwrap();

    let background = open(&manual_options().retention_up_to_cursors(limit), &MemoryStorage::new());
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
                log.stream(source).append(batch(0, 1, 10)).unwrap();
                log.stream(source).fork(fork, LogOffset(1)).unwrap();
                log.stream(fork).append(batch(0, 1, 10)).unwrap();
                log.stream(other).append(batch(0, 100, 100)).unwrap();
                for n in 0..batches {
                    log.stream(source).append(batch(n, 1, batch_bytes)).unwrap();
                    if n % 5 == 0 {
                        log.stream(third).append(batch(n, 1, 10)).unwrap();
                    }
                }
                log.stream(source).delete().unwrap();
            });
            for log in logs {
                let remaining = [fork, other, third].map(|id| log_offsets(&log, id).len() as u64);
                assert_eq!(remaining, [2, 100, batches.div_ceil(5)], "{limit:?}, {batches} batches");
            }
        }
    }
}

#[test]
fn purged_part_of_batch_does_not_count_towards_a_size_limit() {
    for limit in size_limits(100_000) {
        let logs = after_retention(limit, |log| {
            let mut uneven = Batch::one(payload(0, 90_000));
            (1..10).for_each(|n| uneven.push(payload(n, 10)));
            let large = log.stream(stream(1)).append(&uneven).unwrap().first_seq_id;
            log.run_maintenance().unwrap();
            log.stream(stream(1)).purge(large).unwrap();
            log.stream(stream(1)).append(batch(10, 1, 50_000)).unwrap();
        });
        for log in logs {
            assert_eq!(log_offsets(&log, stream(1)), (2..=11).collect::<Vec<_>>(), "{limit:?}");
        }
    }
}

#[test]
fn size_limit_can_end_next_to_compacted_records() {
    let [kept, deleted] = [1, 2].map(stream);
    for batches in 1..10 {
        for limit in size_limits(batches * 10_000 + 5_000) {
            let logs = after_retention(limit, |log| {
                for n in 0..10 {
                    log.stream(kept).append(batch(n, 1, 10_000)).unwrap();
                    log.stream(deleted).append(batch(n, 1, 10_000)).unwrap();
                }
                log.stream(deleted).delete().unwrap();
                log.compact(&CompactOptions::new()).unwrap();
            });
            for log in logs {
                assert_eq!(log_offsets(&log, kept), (11 - batches..=10).collect::<Vec<_>>(), "{limit:?}");
            }
        }
    }
}

#[test]
fn cursor_updates_do_not_count_towards_a_size_limit() {
    for limit in size_limits(20_000) {
        let logs = after_retention(limit, |log| {
            log.stream(stream(1)).append(batch(0, 1, 10)).unwrap();
            for _ in 0..500 {
                log.stream(stream(2)).cursor("busy").advance(log.committed()).unwrap();
            }
            log.stream(stream(1)).append(batch(1, 1, 10)).unwrap();
        });
        for log in logs {
            assert_eq!(log_offsets(&log, stream(1)), [1, 2], "{limit:?}");
        }
    }
}

#[test]
fn forking_expired_records_held_by_a_cursor_does_not_evict_newer_ones() {
    let logs = after_retention(Retention::new().max_log_bytes(100_000), |log| {
        log.stream(stream(1)).cursor("stalled").advance(SeqId(0)).unwrap();
        for (id, batches) in [(1, 200), (2, 20)] {
            for n in 0..batches {
                log.stream(stream(id)).append(batch(n, 1, 2_000)).unwrap();
            }
        }
        log.run_maintenance().unwrap();
        log.stream(stream(1)).fork(stream(3), LogOffset(1)).unwrap();
    });
    for log in logs {
        assert_eq!(log_offsets(&log, stream(2)).len(), 20);
    }
}

#[test]
fn fork_of_expired_records_is_purged() {
    for retention in [max_age_secs(10), Retention::new().max_log_bytes(21_000)] {
        let clock = ClockedStorage::at(0);
        let log = open(&manual_options().retention_up_to_cursors(retention), &clock);
        fill_with_clock(&log, &clock, &[1], 10);
        log.stream(stream(1)).cursor("slow").advance(SeqId(1)).unwrap();
        fill_with_clock(&log, &clock, &[2], 100);
        log.run_maintenance().unwrap();
        assert_eq!(read_stream(&log, stream(1)).len(), 9);

        log.stream(stream(1)).fork(stream(3), LogOffset(1)).unwrap();
        log.stream(stream(3)).cursor("slow").remove().unwrap();
        log.run_maintenance().unwrap();
        assert_eq!(read_stream(&log, stream(3)).len(), 0, "{retention:?}");
        assert_eq!(read_stream(&log, stream(1)).len(), 9);
    }
}
