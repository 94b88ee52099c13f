//! Space returns as fast as it is purged, although a few records in every segment stay.

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Durability, Log, Maintenance, Options, ReadMode, Retention};
use testkit::faults::FaultyStorage;
use testkit::*;

const KEPT: u128 = 1;
const QUEUE: u128 = 2;

fn options() -> Options {
    Options::new().maintenance(Maintenance::Caller)
}

/// Appends a small record that stays for each mebibyte of the queue.
fn enqueue(log: &Log, mebibytes: u64) {
    let records = batch(0, 1, 256 << 10);
    for n in 0..mebibytes {
        log.stream(stream(KEPT)).append(batch(n, 1, 200)).unwrap();
        (0..4).for_each(|_| _ = log.stream(stream(QUEUE)).append(&records).unwrap());
    }
}

fn purge_queue(log: &Log) {
    log.stream(stream(QUEUE)).purge(log.committed()).unwrap();
}

fn segment_bytes(storage: &dyn Storage) -> u64 {
    segment_names(storage).iter().map(|name| file_size(storage, name)).sum()
}

#[test]
fn maintenance_does_not_read_purged_records() {
    let storage = FaultyStorage::default();
    let log = open(&options().read_mode(ReadMode::Positioned), &storage);
    enqueue(&log, 40);
    purge_queue(&log);
    log.run_maintenance().unwrap();
    assert!(log.size_bytes().unwrap() < 32 << 10);
    assert!(log.stats().compaction.read_bytes < 16 << 10, "{:?}", log.stats());
    assert!(storage.bytes_read() < 4 << 20, "{} bytes were read", storage.bytes_read());
    assert_eq!(read_all(&log).len(), 40);
}

#[test]
fn close_reclaims_all_that_the_session_has_purged() {
    let storage = MemoryStorage::new();
    for mebibytes in [100, 10, 2] {
        let log = open(&options(), &storage);
        enqueue(&log, mebibytes);
        purge_queue(&log);
        log.close().unwrap();
        assert!(segment_bytes(&storage) < 1 << 20, "{} bytes remain", segment_bytes(&storage));
    }
    assert_eq!(read_all(&open(&options(), &storage)).len(), 112);
}

/// The large record comes first or last, so that the number of purged records says nothing about their size.
#[test]
fn purged_start_of_a_batch_counts_as_garbage() {
    let large = &vec![7; 2 << 20][..];
    for (records, is_mostly_purged) in [([large, b"a", b"b"], true), ([b"a", b"b", large], false)] {
        let log = open(&options(), &MemoryStorage::new());
        for id in 0..4 {
            let appended = log.stream(stream(id + 1)).append(records).unwrap();
            log.stream(stream(id + 1)).purge(appended.first_seq_id).unwrap();
        }
        // The first pass waits for more purges.
        (0..2).for_each(|_| log.run_maintenance().unwrap());
        assert_eq!(log.size_bytes().unwrap() < 1 << 20, is_mostly_purged, "{:?}", log.stats());
        assert_eq!(log.stats().compaction.read_bytes > 0, is_mostly_purged);
        assert_eq!(read_all(&log).len(), 8);
    }
}

/// A pass can seal a segment that is mostly unused. If that counted as data, each session would preallocate more.
#[test]
fn closed_log_keeps_a_spare_no_larger_than_its_data() {
    let storage = MemoryStorage::new();
    let log = open(&options(), &storage);
    let queue = log.stream(stream(QUEUE));
    // The last 4 MiB are in a segment of 16 MiB.
    let appended: Vec<_> = (0..36).map(|n| queue.append(batch(n, 1, 256 << 10)).unwrap()).collect();
    queue.purge(appended[29].first_seq_id).unwrap();
    (0..2).for_each(|_| log.run_maintenance().unwrap());
    log.close().unwrap();
    assert!(segment_bytes(&storage) > 16 << 20, "the segment must wait for further purges");
    assert!(file_size(&storage, "spare") < 5 << 20, "the spare has {} bytes", file_size(&storage, "spare"));
}

#[test]
fn sessions_that_are_killed_after_their_purge_stay_level() {
    for durability in [Durability::Sync, Durability::Buffered(None)] {
        let mut storage = MemoryStorage::new();
        for run in 1..=8 {
            let log = open(&options().segment_bytes(2 << 20).durability(durability), &storage);
            enqueue(&log, 4);
            purge_queue(&log);
            assert_eq!(read_all(&log).len(), run * 4);
            storage = storage.copy().unwrap();
            assert!(segment_bytes(&storage) < 8 << 20 && segment_names(&storage).len() < 8, "run {run}");
        }
    }
}

#[test]
fn pass_frees_as_much_as_was_appended_and_is_otherwise_bounded() {
    let options =
        options().segment_bytes(8 << 20).compact_in_background(CompactOptions::new().min_garbage_ratio(0.4));
    let records = batch(0, 1, 256 << 10);
    for is_keeping_up in [true, false] {
        let log = open(&options, &MemoryStorage::new());
        (0..400).for_each(|n| _ = log.stream(stream(1 + n % 2)).append(&records).unwrap());
        if !is_keeping_up {
            log.run_maintenance().unwrap();
        }
        purge_queue(&log);
        log.run_maintenance().unwrap();
        let copied = log.stats().compaction.read_bytes >> 20;
        assert!(if is_keeping_up { copied == 50 } else { (32..=40).contains(&copied) }, "{copied} MiB");
        log.run_maintenance().unwrap();
        assert_eq!(log.size_bytes().unwrap() >> 20, 50);
    }
}

#[test]
fn short_sessions_enforce_retention() {
    let storage = MemoryStorage::new();
    let options = manual_options().retention_up_to_cursors(Retention::new().max_log_bytes(100_000));
    for _ in 0..10 {
        let log = open(&options, &storage);
        fill(&log, stream(QUEUE), 50);
        log.close().unwrap();
        assert_eq!(read_all(&open_follower(&manual_options(), &storage)).len(), 24);
        assert!(segment_bytes(&storage) < 200_000);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn follower_releases_replaced_files() {
    for mode in [ReadMode::Mapped, ReadMode::Positioned] {
        let dir = tempfile::tempdir().unwrap();
        let log = options().segment_bytes(2 << 20).open(dir.path()).unwrap();
        let follower = options().read_mode(mode).open_read_only(dir.path()).unwrap();
        let mut reader = follower.stream(stream(KEPT)).read(..).unwrap();
        for _ in 0..3 {
            enqueue(&log, 4);
            purge_queue(&log);
            // The follower's last segment is not compacted, so it does not have to start again from a checkpoint.
            enqueue(&log, 3);
            follower.refresh().unwrap();
            assert_eq!(reader.by_ref().map(Result::unwrap).count(), 7);
            log.run_maintenance().unwrap();
            follower.refresh().unwrap();
            let held = [open_files(dir.path()), mapped_files(dir.path())].concat();
            assert!(!held.iter().any(|file| file.ends_with(".segment (deleted)")), "{held:#?}");
        }
        assert!(log.stats().compaction.rewritten >= 3);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn follower_that_is_never_refreshed_releases_replaced_files() {
    for mode in [ReadMode::Mapped, ReadMode::Positioned] {
        let dir = tempfile::tempdir().unwrap();
        let log = options().segment_bytes(2 << 20).open(dir.path()).unwrap();
        enqueue(&log, 8);
        purge_queue(&log);
        enqueue(&log, 3);
        let follower = Options::new().read_mode(mode).open_read_only(dir.path()).unwrap();
        let kept = log_offsets(&follower, stream(KEPT));
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.rewritten >= 3);
        wait_until("the follower has closed the old files", || {
            let held = [open_files(dir.path()), mapped_files(dir.path())].concat();
            !held.iter().any(|file| file.ends_with(".segment (deleted)"))
        });
        assert!(log_offsets(&follower, stream(KEPT)).starts_with(&kept));
    }
}

#[test]
fn follower_forgets_merged_segments() {
    let storage = MemoryStorage::new();
    let log =
        open(&manual_options().compact_in_background(CompactOptions::new().min_garbage_ratio(0.5)), &storage);
    let follower = open_follower(&manual_options(), &storage);
    for _ in 0..150 {
        log.stream(stream(KEPT)).append(["kept"]).unwrap();
        let previous = log.committed();
        log.stream(stream(QUEUE)).append(batch(0, 1, 50_000)).unwrap();
        log.stream(stream(QUEUE)).purge(previous).unwrap();
        follower.refresh().unwrap();
        log.run_maintenance().unwrap();
    }
    assert!(follower.stats().segments < 80, "{:?}", follower.stats());
    assert_eq!(read_stream(&follower, stream(KEPT)).len(), 150);
}

#[test]
fn small_segments_are_merged_although_they_are_partly_purged() {
    let storage = MemoryStorage::new();
    for n in 0..40 {
        let log = open(&options(), &storage);
        let appended = log.stream(stream(n)).append(batch(0, 2, 1_000)).unwrap();
        log.stream(stream(n)).purge(appended.first_seq_id).unwrap();
        log.close().unwrap();
        assert!(segment_names(&storage).len() <= 9, "session {n}");
    }
}

#[test]
fn few_segments_wait_for_purges_that_have_stopped() {
    let log = open(
        &manual_options().compact_in_background(CompactOptions::new().min_garbage_ratio(0.5)),
        &MemoryStorage::new(),
    );
    for n in 0..40 {
        fill(&log, stream(n), 15);
        log.stream(stream(n)).purge(seq_at(&log, stream(n), 11)).unwrap();
    }
    (0..2).for_each(|_| log.run_maintenance().unwrap());
    assert!(log.size_bytes().unwrap() < 2 * 40 * 4 * 4_000, "{:?}", log.stats());
}

#[test]
fn opening_enforces_retention_if_sessions_keep_being_killed() {
    let options = Options::new().retention_up_to_cursors(Retention::new().max_log_bytes(100_000));
    let mut storage = MemoryStorage::new();
    for _ in 0..9 {
        let log = open(&options.clone().maintenance(Maintenance::Caller), &storage);
        fill(&log, stream(QUEUE), 50);
        storage = storage.copy().unwrap();
    }
    let log = open(&options, &storage);
    assert_eq!(log.stats().retention.purged_records, 9 * 50 - 24);
}
