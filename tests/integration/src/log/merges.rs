//! Segments that a few live records keep are merged across the freed ranges between them.

use stratalog::internal::{self, Control, InspectItem};
use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{CompactOptions, Error, Log, Maintenance, Options, Record, SeqId};
use testkit::*;

const RARE: u128 = 1;
const QUEUE: u128 = 2;

/// Appends a record that stays, and then `batches` of 50 KB that are purged.
fn append_round(log: &Log, batches: u64) {
    log.stream(stream(RARE)).append(batch(7, 1, 100)).unwrap();
    (0..batches).for_each(|_| _ = log.stream(stream(QUEUE)).append(batch(0, 1, 50_000)).unwrap());
    log.stream(stream(QUEUE)).purge(log.committed()).unwrap();
}

/// Returns a closed log in which a freed range follows each of four live records.
fn log_with_freed_ranges() -> (MemoryStorage, Vec<Record>) {
    let storage = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    (0..4).for_each(|_| append_round(&log, 4));
    let records = read_all(&log);
    log.checkpoint().unwrap();
    log.close().unwrap();
    assert_eq!((records.len(), freed_ranges(&storage)), (4, 4));
    (storage, records)
}

/// Returns the number of freed ranges in the checkpoint that has fewest.
fn freed_ranges(storage: &dyn Storage) -> usize {
    let count = |name| {
        let mut count = 0;
        let mut visit = |item| {
            count += usize::from(matches!(item, InspectItem::Control(Control::Freed { .. })));
            Ok(())
        };
        internal::inspect(storage, name, &mut visit).unwrap();
        count
    };
    count("checkpoint-0").min(count("checkpoint-1"))
}

#[test]
fn files_and_freed_ranges_follow_the_live_data() {
    for (segment_bytes, in_background) in
        [(64 << 20, false), (64 << 10, false), (64 << 20, true), (256 << 10, true)]
    {
        let storage = MemoryStorage::new();
        let log =
            open(&Options::new().maintenance(Maintenance::Caller).segment_bytes(segment_bytes), &storage);
        for _ in 0..40 {
            append_round(&log, 22);
            if in_background {
                log.run_maintenance().unwrap();
            }
        }
        if !in_background {
            log.compact(&CompactOptions::new()).unwrap();
        }
        assert_eq!(log_offsets(&log, stream(RARE)), Vec::from_iter(1..=40));
        log.close().unwrap();
        let segments = segment_names(&storage).len();
        let freed = freed_ranges(&storage);
        let limit = if in_background { 8 } else { 2 };
        assert!(segments <= limit && freed < limit, "{segment_bytes}: {segments} segments, {freed} ranges");
        assert_clean(&storage);
    }
}

#[test]
fn short_sessions_beside_a_lagging_consumer_stay_small() {
    for (lag, batches, has_own_session, has_passes) in [
        (1, 22, true, false),
        (3, 22, true, true),
        (1, 6, false, false),
        (4, 6, true, false),
        (12, 1, false, false),
    ] {
        let storage = MemoryStorage::new();
        let mut ends = Vec::new();
        let session = |work: &mut dyn FnMut(&Log)| {
            let log = open(&Options::new().maintenance(Maintenance::Caller), &storage);
            work(&log);
            (0..2 * u8::from(has_passes)).for_each(|_| log.run_maintenance().unwrap());
            log.size_bytes().and_then(|bytes| log.close().map(|()| bytes)).unwrap()
        };
        for round in 0..testkit::sized(16, 60_usize) {
            let append_rare = |log: &Log| _ = log.stream(stream(RARE)).append(["rare"]).unwrap();
            session(&mut |log| {
                if has_own_session {
                    append_rare(log)
                }
            });
            session(&mut |log| {
                if !has_own_session {
                    append_rare(log);
                }
                ends.extend(
                    log.stream(stream(QUEUE)).append(batch(0, batches, 50_000)).unwrap().last_seq_id(),
                );
            });
            let consumed = round.checked_sub(lag).map_or(SeqId(0), |round| ends[round]);
            session(&mut |log| _ = log.stream(stream(QUEUE)).purge(consumed).unwrap());
            let segments = segment_names(&storage).len();
            let bytes = session(&mut |_| ());
            let live = lag as u64 * batches * 50_000;
            assert!(
                segments < 26 && bytes < 2 * live + (4 << 20),
                "lag {lag}, round {round}: {segments}, {bytes}"
            );
        }
        assert_clean(&storage);
    }
}

#[test]
fn readers_and_followers_continue_across_a_merge() {
    let (storage, records) = log_with_freed_ranges();
    let logs = [open(&manual_options(), &storage), open_follower(&manual_options(), &storage)];
    let readers = logs.iter().flat_map(|log| [log.read(..), log.stream(stream(RARE)).read(..)]);
    let mut readers: Vec<_> = readers.map(Result::unwrap).collect();
    readers.iter_mut().for_each(|reader| assert_eq!(reader.next().unwrap().unwrap(), records[0]));
    let idle = open_follower(&manual_options(), &storage);
    logs[0].compact(&CompactOptions::new()).unwrap();
    logs[0].checkpoint().unwrap();
    assert_eq!(freed_ranges(&storage), 1);
    for reader in readers {
        assert_eq!(reader.map(Result::unwrap).collect::<Vec<_>>(), records[1..]);
    }
    for log in logs.iter().chain([&idle]) {
        assert_eq!(log.record(records[2].seq_id).unwrap().as_ref(), Some(&records[2]));
        let copy = MemoryStorage::new();
        log.snapshot_to(&copy).unwrap();
        assert_eq!(read_all(&open(&manual_options(), &copy)), records);
    }
}

/// A crash can leave any of the sources behind, including freed ones whose ranges have been forgotten.
#[test]
fn leftover_segments_do_not_change_the_log() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    let mut earlier = read_files(&storage);
    for _ in 0..3 {
        log.stream(stream(RARE)).append(batch(7, 1, 100)).unwrap();
        (0..2).for_each(|_| _ = log.stream(stream(QUEUE)).append(batch(0, 1, 50_000)).unwrap());
    }
    earlier.extend(read_files(&storage).into_iter().filter(|(name, _)| name.ends_with(".segment")));
    log.stream(stream(QUEUE)).purge(log.committed()).unwrap();
    let records = read_all(&log);
    log.compact(&CompactOptions::new()).unwrap();
    for _ in 0..3 {
        let mut removed = earlier.clone();
        removed.retain(|name, _| !segment_names(&storage).contains(name));
        assert_eq!(removed.len(), 5);
        for subset in 0..1 << removed.len() {
            let crashed = storage.copy().unwrap();
            for (k, (name, bytes)) in removed.iter().enumerate().filter(|(k, _)| subset >> k & 1 == 1) {
                write_file(&crashed, name, bytes);
                assert_clean_with(&crashed, &format!("{subset:b}, up to {k}"));
            }
            assert_eq!(read_all(&open_follower(&manual_options(), &crashed)), records, "{subset:b}");
            assert_eq!(read_all(&open(&manual_options(), &crashed)), records, "{subset:b}");
            assert_clean(&crashed);
        }
        log.checkpoint().unwrap();
    }
}

#[test]
fn loss_in_a_dead_segment_is_still_reported_after_a_merge() {
    let (storage, records) = log_with_freed_ranges();
    let name = &segment_names(&storage)[1];
    let start = read_file(&storage, name).windows(100).position(|bytes| bytes == records[1].payload).unwrap();
    storage.open(name, Access::Write).unwrap().write_at(b"damage", start as u64).unwrap();
    assert_eq!(repair(&storage).unwrap().lost_records(), 1);
    let log = open(&manual_options(), &storage);
    log.compact(&CompactOptions::new()).unwrap();
    log.checkpoint().unwrap();
    for start in [SeqId(1), records[0].seq_id.next()] {
        let results: Vec<_> = log.stream(stream(RARE)).read(start..).unwrap().collect();
        assert!(matches!(results[..], [.., Err(Error::Gone { .. }), Ok(_), Ok(_)]), "{results:?}");
    }
    let after_loss = log.stream(stream(RARE)).read(records[1].seq_id.next()..).unwrap();
    assert_eq!(after_loss.map(Result::unwrap).collect::<Vec<_>>(), records[2..]);
    assert_clean(&storage);
}

#[test]
fn missing_merged_segment_is_reported_and_repaired() {
    let (storage, _) = log_with_freed_ranges();
    let log = open(&manual_options(), &storage);
    log.compact(&CompactOptions::new()).unwrap();
    // The first image still has the ranges that the segment spans.
    let killed = storage.copy().unwrap();
    log.close().unwrap();
    for storage in [killed, storage] {
        storage.remove(&segment_names(&storage)[0]).unwrap();
        assert_eq!(repair(&storage).unwrap().lost_records(), 4);
        assert_clean(&storage);
    }
}
