//! Records are found by the time of their append, whatever is purged, freed, damaged or missing around them.

use std::sync::Arc;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Batch, CompactOptions, Log, LogOffset, Maintenance, Options, ReadMode, SeqId, check};
use testkit::clock::ClockedStorage;
use testkit::{all, all_of, payload, small, stream};

const STREAMS: u128 = 4;

/// Numbers that repeat.
struct Random(u64);

impl Random {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }
}

/// Every search gives what a look at each record gives.
fn check_searches(log: &Log, when: &str) {
    let records = all(log);
    let times: Vec<i64> = records.iter().map(|record| record.unix_micros).collect();
    let mut instants: Vec<i64> = times.iter().flat_map(|time| [time - 1, *time, time + 1]).collect();
    instants.extend([i64::MIN, 0, i64::MAX]);
    instants.sort_unstable();
    instants.dedup();
    let streams: Vec<_> = (0..STREAMS).map(|n| (stream(n), all_of(log, stream(n)))).collect();
    for instant in instants {
        let found = log.first_seq_id_since(instant).unwrap();
        let first = records.iter().find(|record| record.unix_micros >= instant);
        let due = first.map_or(log.committed().next(), |record| record.seq_id);
        assert_eq!(found, due, "{when}: since {instant}");
        for (id, records) in &streams {
            let found = log.first_log_offset_since(*id, instant).unwrap();
            let first = records.iter().find(|record| record.unix_micros >= instant);
            let next = || log.stream(*id).unwrap().map_or(LogOffset(1), |known| known.last_log_offset.next());
            let due = first.map_or_else(next, |record| record.log_offset);
            assert_eq!(found, due, "{when}: stream {id} since {instant}");
        }
    }
}

#[test]
fn what_is_found_is_the_first_record_that_a_look_at_each_finds() {
    for seed in 0..12u64 {
        let mut random = Random(seed + 1);
        let storage = ClockedStorage::at(1_000);
        let options = small().read_mode(if seed % 3 == 0 { ReadMode::Positioned } else { ReadMode::Mapped });
        let mut log = options.open_storage(Arc::new(storage.clone())).unwrap();
        check_searches(&log, "an empty log");
        for step in 0..90 {
            let id = stream(random.below(STREAMS as u64).into());
            match random.below(20) {
                0..=13 => {
                    storage.advance([0, 0, 1, 5, 700, -300][random.below(6) as usize]);
                    let mut batch = Batch::new();
                    let len = [10, 300, 5_000, 9_000][random.below(4) as usize];
                    (0..=random.below(3)).for_each(|k| batch.push(&payload(k, len)));
                    log.append(id, &batch).unwrap();
                }
                14 => drop(log.advance_cursor(id, "a", log.committed())),
                15..=16 => {
                    let upto = SeqId(log.committed().0.saturating_sub(random.below(12)));
                    log.drop_cursor(id, "a").unwrap();
                    log.purge(id, upto).unwrap();
                }
                17 => log.continue_at(SeqId(log.committed().0 + 1 + random.below(50))).unwrap(),
                18 => {
                    log.close().unwrap();
                    log = options.open_storage(Arc::new(storage.clone())).unwrap();
                }
                _ => check_searches(&log, &format!("seed {seed}, step {step}")),
            }
        }
        check_searches(&log, &format!("seed {seed}, live"));
        log.close().unwrap();
        let follower = options.open_storage_read_only(Arc::new(storage.clone())).unwrap();
        check_searches(&follower, &format!("seed {seed}, read only"));
    }
}

/// Sixteen segments, a record for each microsecond.
fn filled(options: &Options) -> (ClockedStorage, Log) {
    let storage = ClockedStorage::at(1);
    let log = options.open_storage(Arc::new(storage.clone())).unwrap();
    for n in 0..240 {
        log.append(stream(n % 3), &Batch::one(&payload(n as u64, 4_000))).unwrap();
        storage.advance(1);
    }
    (storage, log)
}

#[test]
fn a_search_opens_a_segment_and_its_index_and_keeps_neither() {
    let (storage, log) = filled(&small());
    log.close().unwrap();
    let log = small().open_storage(Arc::new(storage.clone())).unwrap();
    storage.opened();
    assert_eq!(log.first_seq_id_since(100).unwrap(), SeqId(100));
    let first = storage.opened();
    assert!(first <= 10, "{first} files for the first search among 16 segments and more");
    for _ in 0..3 {
        assert_eq!(log.first_seq_id_since(100).unwrap(), SeqId(100));
        assert_eq!(storage.opened(), 2, "they were not kept open, and no other was needed");
    }
}

#[test]
fn damage_costs_no_search_but_what_it_hit() {
    let (storage, log) = filled(&small());
    log.close().unwrap();
    for (seed, len) in (0..24u64).zip([1, 64, 5_000, 20_000].into_iter().cycle()) {
        let damaged = MemoryStorage::clone(&storage.inner).copy().unwrap();
        let mut names: Vec<String> = damaged.list().unwrap().into_iter().map(|entry| entry.name).collect();
        names.retain(|name| name.ends_with(".segment"));
        names.sort_unstable();
        let mut random = Random(seed + 99);
        // Not the last one: an open reads that.
        let name = &names[random.below(names.len() as u64 - 2) as usize];
        let file = damaged.open(name, stratalog::storage::Access::Write).unwrap();
        let at = 4_096 + random.below(file.size().unwrap() - 4_096 - len.min(4_000));
        file.write_at(&vec![0xee; len.min(file.size().unwrap() - at) as usize], at).unwrap();
        let log = small().open_storage(Arc::new(damaged.clone())).unwrap();
        let good: Vec<_> =
            log.reader(..).unwrap().filter_map(Result::ok).map(|record| record.seq_id).collect();
        let check = |log: &Log, when: &str| {
            for instant in 1..=240 {
                let found = log.first_seq_id_since(instant).unwrap();
                let due = good.iter().copied().find(|seq| seq.0 >= instant as u64).unwrap_or(SeqId(241));
                // A frame of which a record is damaged counts with its good header.
                let within = found <= due && found.0 >= instant as u64;
                assert!(within, "{when}, {len} bytes at {at} of {name}: {instant}: {found}, due {due}");
            }
        };
        check(&log, "damaged");
        log.close().unwrap();
        check::repair(Arc::new(damaged.clone())).unwrap();
        check(&small().open_storage(Arc::new(damaged)).unwrap(), "repaired");
    }
}

/// It has a list of segments of before.
#[test]
fn a_search_beside_a_writer_that_joins_segments_finds_the_same() {
    let storage = Arc::new(MemoryStorage::new());
    let log = small().maintenance(Maintenance::Caller).open_storage(storage.clone()).unwrap();
    for n in 0..90 {
        log.append(stream(n % 3), &Batch::one(&payload(n as u64, 4_000))).unwrap();
    }
    (0..2).for_each(|_| assert!(log.checkpoint().is_ok()));
    let followers = [(); 3].map(|()| small().open_storage_read_only(storage.clone()).unwrap());
    (0..2).for_each(|n| assert!(log.delete_stream(stream(n)).is_ok()));
    let report = log.compact(&CompactOptions::new()).unwrap();
    assert!(report.merged > 0, "{report:?}");
    let since = all(&log)[20].unix_micros;
    assert_eq!(followers[0].first_seq_id_since(since).unwrap(), log.first_seq_id_since(since).unwrap());
    let of_stream = |log: &Log| log.first_log_offset_since(stream(2), since).unwrap();
    assert_eq!(of_stream(&followers[1]), of_stream(&log));
    let segments = |log: &Log| log.directory_stats().unwrap().segments.len();
    assert_eq!(segments(&followers[2]), segments(&log));
}
