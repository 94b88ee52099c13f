//! Tests that timestamps never decrease and that records can be found by time.

use std::sync::Arc;

use fastrand::Rng;
use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{Batch, CompactOptions, Log, LogOffset, Options, ReadMode, SeqId};
use testkit::clock::ClockedStorage;
use testkit::{
    assert_well_formed, manual_options, open, open_follower, payload, read_all, read_stream, segment_names,
    sized, small_options, stream,
};

const STREAMS: u128 = 4;

/// Compares timestamp searches with a linear scan.
fn check_searches(log: &Log, context: &str) {
    let records = read_all(log);
    let times: Vec<i64> = records.iter().map(|record| record.unix_micros).collect();
    let mut instants: Vec<i64> = times.iter().flat_map(|time| [time - 1, *time, time + 1]).collect();
    instants.extend([i64::MIN, 0, i64::MAX]);
    instants.sort_unstable();
    instants.dedup();
    let streams: Vec<_> = (0..STREAMS).map(|n| (stream(n), read_stream(log, stream(n)))).collect();
    for instant in instants {
        // Maintenance can commit a control record at any time, which moves the end of the log.
        let earlier_end = log.committed().next();
        let actual = log.first_seq_id_since(instant).unwrap();
        let first = records.iter().find(|record| record.unix_micros >= instant);
        let expected =
            first.map_or(earlier_end..=log.committed().next(), |record| record.seq_id..=record.seq_id);
        assert!(expected.contains(&actual), "{context}: since {instant}: {actual} is not in {expected:?}");
        for (id, records) in &streams {
            let actual = log.stream(*id).first_log_offset_since(instant).unwrap();
            let first = records.iter().find(|record| record.unix_micros >= instant);
            let next = || log.stream(*id).stats().map_or(LogOffset(1), |stats| stats.last_log_offset.next());
            let expected = first.map_or_else(next, |record| record.log_offset);
            assert_eq!(actual, expected, "{context}: stream {id} since {instant}");
        }
    }
}

#[test]
fn search_matches_linear_scan() {
    for seed in 0..sized(3, 12) {
        let mut rng = Rng::with_seed(seed + 1);
        let storage = ClockedStorage::at(1_000);
        let options =
            small_options().read_mode(if seed % 3 == 0 { ReadMode::Positioned } else { ReadMode::Mapped });
        let mut log = open(&options, &storage);
        check_searches(&log, "an empty log");
        for step in 0..90 {
            let id = stream(rng.u64(..STREAMS as u64).into());
            match rng.u64(..20) {
                0..=13 => {
                    storage.advance([0, 0, 1, 5, 700, -300][rng.usize(..6)]);
                    let mut batch = Batch::new();
                    let len = [10, 300, 5_000, 9_000][rng.usize(..4)];
                    (0..=rng.u64(..3)).for_each(|k| batch.push(payload(k, len)));
                    log.stream(id).append(&batch).unwrap();
                }
                14 => drop(log.stream(id).cursor("a").advance(log.committed())),
                15..=16 => {
                    let up_to =
                        testkit::position_before(&log, log.committed().0.saturating_sub(rng.u64(..12)));
                    log.stream(id).cursor("a").remove().unwrap();
                    log.stream(id).purge(up_to).unwrap();
                }
                17 => log.admin().continue_at(SeqId(log.committed().0 + 1 + rng.u64(..50))).unwrap(),
                18 => {
                    log.close().unwrap();
                    log = open(&options, &storage);
                }
                _ => check_searches(&log, &format!("seed {seed}, step {step}")),
            }
        }
        check_searches(&log, &format!("seed {seed}, live"));
        log.close().unwrap();
        let follower = open_follower(&options, &storage);
        check_searches(&follower, &format!("seed {seed}, read-only"));
    }
}

/// Returns a log of sixteen segments with one record per microsecond.
fn populated_log(options: &Options) -> (ClockedStorage, Log) {
    let storage = ClockedStorage::at(1);
    let log = open(options, &storage);
    for n in 0..240 {
        log.stream(stream(n % 3)).append(Batch::one(payload(n as u64, 4_000))).unwrap();
        storage.advance(1);
    }
    (storage, log)
}

#[test]
fn search_opens_one_segment_and_index_without_caching() {
    let (storage, log) = populated_log(&small_options());
    log.close().unwrap();
    let log = open(&small_options(), &storage);
    storage.take_open_count();
    assert_eq!(log.first_seq_id_since(100).unwrap(), SeqId(100));
    let opens = storage.take_open_count();
    assert!(opens <= 10, "{opens} files opened by the first search");
    for _ in 0..3 {
        assert_eq!(log.first_seq_id_since(100).unwrap(), SeqId(100));
        assert_eq!(storage.take_open_count(), 2, "each search should reopen one segment and its index");
    }
}

#[test]
fn search_tolerates_corruption() {
    let (storage, log) = populated_log(&small_options());
    log.close().unwrap();
    for (seed, len) in (0..sized(4, 24)).zip([1, 64, 5_000, 20_000].into_iter().cycle()) {
        let corrupt = MemoryStorage::clone(&storage.inner).copy().unwrap();
        let names = segment_names(&corrupt);
        let mut rng = Rng::with_seed(seed + 99);
        // Leave the last segment intact, because opening the log reads it.
        let name = &names[rng.u64(..names.len() as u64 - 2) as usize];
        let file = corrupt.open(name, Access::Write).unwrap();
        let position = 4_096 + rng.u64(..file.size().unwrap() - 4_096 - len.min(4_000));
        file.write_at(&vec![0xee; len.min(file.size().unwrap() - position) as usize], position).unwrap();
        let log = open(&small_options(), &corrupt);
        let intact: Vec<_> =
            log.read(..).unwrap().filter_map(Result::ok).map(|record| record.seq_id).collect();
        let check = |log: &Log, context: &str| {
            for instant in 1..=240 {
                let actual = log.first_seq_id_since(instant).unwrap();
                let expected =
                    intact.iter().copied().find(|seq| seq.0 >= instant as u64).unwrap_or(SeqId(241));
                // A frame with a corrupt record still matches if its header is intact.
                let in_range = actual <= expected && actual.0 >= instant as u64;
                assert!(
                    in_range,
                    "{context}, {len} bytes at {position} of {name}: {instant}: {actual}, expected {expected}"
                );
            }
        };
        check(&log, "corrupt");
        log.close().unwrap();
        _ = testkit::repair(&corrupt).unwrap();
        check(&small_options().open_storage(Arc::new(corrupt)).unwrap(), "repaired");
    }
}

/// The followers' segment lists predate the merge.
#[test]
fn follower_search_tolerates_merged_segments() {
    let storage = Arc::new(MemoryStorage::new());
    let log = manual_options().open_storage(storage.clone()).unwrap();
    for n in 0..90 {
        log.stream(stream(n % 3)).append(Batch::one(payload(n as u64, 4_000))).unwrap();
    }
    (0..2).for_each(|_| assert!(log.checkpoint().is_ok()));
    let followers = [(); 3].map(|()| small_options().open_storage_read_only(storage.clone()).unwrap());
    (0..2).for_each(|n| assert!(log.stream(stream(n)).delete().is_ok()));
    let report = log.compact(&CompactOptions::new()).unwrap();
    assert!(report.merged > 0, "{report:?}");
    let since = read_all(&log)[20].unix_micros;
    assert_eq!(followers[0].first_seq_id_since(since).unwrap(), log.first_seq_id_since(since).unwrap());
    let search_stream = |log: &Log| log.stream(stream(2)).first_log_offset_since(since).unwrap();
    assert_eq!(search_stream(&followers[1]), search_stream(&log));
    let segments = |log: &Log| log.admin().directory_stats().unwrap().segments.len();
    assert_eq!(segments(&followers[2]), segments(&log));
}

/// An event, followed by an append with the clock set to the given time.
enum Step {
    Append(i64),
    Roll(i64),
    Close(i64),
    Crash(i64),
}

fn timestamps(steps: &[Step]) -> Vec<i64> {
    let mut storage = ClockedStorage::at(5_000);
    let mut log = open(&small_options(), &storage);
    log.stream(stream(1)).append(["first"]).unwrap();
    for step in steps {
        let (Step::Append(time) | Step::Roll(time) | Step::Close(time) | Step::Crash(time)) = *step;
        match step {
            Step::Append(_) => {}
            Step::Roll(_) => {
                log.stream(stream(2)).append(Batch::one(payload(1, 60_000))).unwrap();
            }
            Step::Close(_) => {
                log.close().unwrap();
                log = open(&small_options(), &storage);
            }
            Step::Crash(_) => {
                storage.inner = Arc::new(storage.inner.copy().unwrap());
                log = open(&small_options(), &storage);
            }
        }
        storage.set(time);
        log.stream(stream(1)).append(["later"]).unwrap();
    }
    let records = read_all(&log);
    assert_well_formed(&records);
    records.iter().map(|record| record.unix_micros).collect()
}

#[test]
fn clock_regression_repeats_last_timestamp() {
    assert_eq!(
        timestamps(&[Step::Append(4_000), Step::Append(6_000), Step::Append(-1)]),
        [5_000, 5_000, 6_000, 6_000]
    );
}

#[test]
fn clock_regression_across_segments() {
    assert_eq!(timestamps(&[Step::Roll(10), Step::Roll(20)]), [5_000; 5]);
}

#[test]
fn clock_regression_across_close() {
    assert_eq!(
        timestamps(&[Step::Close(7), Step::Close(6_000), Step::Close(8)]),
        [5_000, 5_000, 6_000, 6_000]
    );
}

#[test]
fn clock_regression_across_crash() {
    assert_eq!(
        timestamps(&[Step::Append(9_000), Step::Crash(7), Step::Append(8)]),
        [5_000, 9_000, 9_000, 9_000]
    );
}

/// An operator can reset timestamps after the clock was set far into the future.
#[test]
fn reset_time_is_durable() {
    let storage = ClockedStorage::at(9_000_000);
    let append = |log: &Log| log.stream(stream(1)).append(["one"]).map(drop).unwrap();
    let times = |log: &Log| read_all(log).iter().map(|record| record.unix_micros).collect::<Vec<_>>();
    let log = open(&small_options(), &storage);
    append(&log);
    storage.set(100);
    append(&log);
    assert_eq!(log.stats().newest_unix_micros, 9_000_000);
    log.admin().reset_time().unwrap();
    append(&log);
    storage.set(50);
    append(&log);
    assert_eq!(times(&log), [9_000_000, 9_000_000, 100, 100]);
    // The reset survives a crash and the loss of either checkpoint.
    for missing in [None, Some("checkpoint-0"), Some("checkpoint-1")] {
        let mut copy = ClockedStorage::at(0);
        copy.inner = Arc::new(storage.inner.copy().unwrap());
        missing.iter().for_each(|name| drop(copy.remove(name)));
        let log = open(&small_options(), &copy);
        append(&log);
        assert_eq!(times(&log).last(), Some(&100), "without {missing:?}");
    }
    log.close().unwrap();
    let log = open(&small_options(), &storage);
    append(&log);
    assert_eq!(log.stats().newest_unix_micros, 100);
}

#[test]
fn extreme_timestamps_do_not_overflow() {
    let steps = [Step::Append(i64::MIN), Step::Append(i64::MAX), Step::Append(0)];
    assert_eq!(timestamps(&steps), [5_000, 5_000, i64::MAX, i64::MAX]);
}
