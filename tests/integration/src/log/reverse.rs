//! Tests for reading a stream in reverse.

use std::ops::Bound;

use fastrand::Rng;
use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{CompactOptions, Error, Log, LogOffset, ReadMode, Record, Result, SeqId};
use testkit::clock::ClockedStorage;
use testkit::{batch, manual_options, open, open_follower, payload, read_file, segment_names, sized, stream};

/// Reduces a result to its SeqId, or to `None` if it reports a purge.
fn seq_id(result: Result<Record>) -> Option<SeqId> {
    match result {
        Err(Error::Purged { .. }) => None,
        result => Some(result.unwrap().seq_id),
    }
}

fn random_bound(log: &Log, rng: &mut Rng, max: u64) -> Bound<SeqId> {
    let is_skipped = |seq_id| matches!(log.check_position(seq_id), Err(Error::Diverged { .. }));
    match (rng.u8(..4), SeqId(rng.u64(..=max))) {
        (_, seq_id) if is_skipped(seq_id) || is_skipped(seq_id.previous()) => random_bound(log, rng, max),
        (0, _) => Bound::Unbounded,
        (1, seq_id) => Bound::Excluded(seq_id),
        (_, seq_id) => Bound::Included(seq_id),
    }
}

fn check_against_forward_reads(log: &Log, rng: &mut Rng, context: &str) {
    for stream in (0..6).map(|n| log.stream(stream(n))) {
        let last = stream.read(..).unwrap().last().transpose().unwrap();
        assert_eq!(stream.last_record().unwrap(), last, "{context}");
        let end = log.committed().0;
        for _ in 0..6 {
            let range = (random_bound(log, rng, end), random_bound(log, rng, 2 * end));
            let mut forward: Vec<_> = stream.read(range).unwrap().map(seq_id).collect();
            let mut reversed: Vec<_> = stream.read_rev(range).unwrap().map(seq_id).collect();
            reversed.reverse();
            // A range without records need not report a purge.
            if forward.iter().all(Option::is_none) {
                forward.clear();
                reversed.retain(Option::is_some);
            }
            assert_eq!(reversed, forward, "{context}: {range:?} of {stream:?}");
        }
    }
}

#[test]
fn matches_forward_reads_across_forks_purges_gaps_and_compaction() {
    for seed in 0..sized(2, 6) {
        let mut rng = Rng::with_seed(seed);
        let storage = MemoryStorage::new();
        let options = manual_options().read_mode([ReadMode::Mapped, ReadMode::Positioned][seed as usize % 2]);
        let log = open(&options, &storage);
        log.stream(stream(1)).continue_at(LogOffset(500)).unwrap();
        let follower = open_follower(&options, &storage);
        for step in 0..90 {
            let source = log.stream(stream(rng.u128(..3 + step / 30)));
            let last = source.stats().map_or(0, |stats| stats.last_log_offset.0);
            match rng.u8(..16) {
                _ if step % 30 == 29 => {
                    source.fork(stream(3 + step / 30), LogOffset(last / 2)).unwrap();
                }
                0 => drop(source.purge(testkit::seq_at(&log, source.id(), rng.u64(..=last))).unwrap()),
                1 => log.admin().continue_at(SeqId(log.committed().0 + 50)).unwrap(),
                2 => drop(log.compact(&CompactOptions::new()).unwrap()),
                3 => {
                    check_against_forward_reads(&log, &mut rng, &format!("seed {seed}, step {step}"));
                    follower.refresh().unwrap();
                }
                _ => drop(source.append(batch(0, rng.u64(1..40), rng.usize(..600))).unwrap()),
            }
        }
        log.close().unwrap();
        follower.refresh().unwrap();
        check_against_forward_reads(&follower, &mut rng, &format!("seed {seed}, follower"));
    }
}

#[test]
fn large_records_are_all_returned() {
    let log = open(&manual_options(), &MemoryStorage::new());
    let sizes = [700_000, 10, 1_200_000, 400_000, 700_000, 10, 10, 10, 10, 10, 10, 10];
    log.stream(stream(1)).append(sizes.map(|size| vec![7; size])).unwrap();
    let read = log.stream(stream(1)).read_rev(..).unwrap().map(|record| record.unwrap().payload.len());
    assert!(read.eq(sizes.into_iter().rev()));
}

#[test]
fn concurrent_purge_and_compaction_end_the_read_at_the_purge_point() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    for n in 0..200 {
        log.stream(stream(n % 2)).append(batch(0, 1, 2_000)).unwrap();
    }
    log.checkpoint().unwrap();
    log.run_maintenance().unwrap();
    let follower = open_follower(&manual_options(), &storage);
    let mut readers = [&log, &follower].map(|log| log.stream(stream(1)).read_rev(SeqId(1)..).unwrap());
    readers.iter_mut().for_each(|reader| assert_eq!(reader.nth(9).unwrap().unwrap().log_offset.0, 91));
    log.stream(stream(0)).delete().unwrap();
    log.stream(stream(1)).purge(SeqId(60)).unwrap();
    log.compact(&CompactOptions::new()).unwrap();
    for reader in readers {
        let expected = (31..=90).rev().map(|offset| Some(SeqId(2 * offset))).chain([None]);
        assert_eq!(reader.map(seq_id).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }
}

#[test]
fn corrupt_record_is_reported_in_its_place() {
    for corrupt in [1, 12, 20] {
        let storage = MemoryStorage::new();
        let log = open(&manual_options(), &storage);
        (1..=20).for_each(|n| assert!(log.stream(stream(1)).append([payload(n, 100)]).is_ok()));
        let name = &segment_names(&storage)[0];
        let position =
            read_file(&storage, name).windows(100).position(|bytes| bytes == payload(corrupt, 100));
        storage.open(name, Access::Write).unwrap().write_at(&[0xee; 8], position.unwrap() as u64).unwrap();
        let read = log.stream(stream(1)).read_rev(..).unwrap().map(|result| Some(result.ok()?.log_offset.0));
        assert!(read.eq((1..=20).rev().map(|n| (n != corrupt).then_some(n))), "record {corrupt}");
        assert_eq!(log.stream(stream(1)).last_record().is_err(), corrupt == 20);
    }
}

#[test]
fn last_record_opens_only_its_segment() {
    let storage = ClockedStorage::at(1);
    let log = open(&manual_options(), &storage);
    for n in 0..400 {
        log.stream(stream(n / 200)).append(batch(0, 1, 4_000)).unwrap();
    }
    log.close().unwrap();
    let log = open(&manual_options(), &storage);
    for n in 0..2 {
        storage.take_open_count();
        assert_eq!(log.stream(stream(n)).last_record().unwrap().unwrap().log_offset, LogOffset(200));
        assert!(storage.take_open_count() <= 4);
    }
}
