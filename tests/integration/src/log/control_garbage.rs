//! Tests that control records, which can be repeated without an append, do not accumulate in a log that is never purged.

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Log, LogOffset, Maintenance, Options, Record, Retention, SeqId, StreamId};
use testkit::clock::ClockedStorage;
use testkit::{
    assert_clean, batch, file_size, manual_options, open, open_follower, read_all, segment_names, stream,
};

const SEGMENT_BYTES: u64 = 64 << 10;

/// The stream of a lease, as the format specifies it.
const LEASE: StreamId = StreamId::from_u128(0xa11c_011e_1ea5_8e00 << 64);

/// Writes some control records. The argument differs for each call.
type Change = fn(&Log, u64);

/// Renews a lease as its holder does.
fn renew(log: &Log, _: u64) {
    let cursor = log.stream(LEASE).cursor("holder");
    cursor.open().unwrap();
    cursor.rollback(SeqId(0)).unwrap();
}

fn set_large_attribute(log: &Log, n: u64) {
    log.stream(LEASE).set_attribute("holder", n.to_le_bytes().repeat(500)).unwrap();
}

/// Lowers the amount of garbage that is worth a rewrite, whose default is meant for larger segments.
fn options() -> Options {
    let thresholds = CompactOptions::new().min_garbage_ratio(0.5).min_garbage_bytes(SEGMENT_BYTES / 2);
    manual_options().compact_in_background(thresholds)
}

/// Repeats `change` until it has written `bytes`, and then runs maintenance.
fn repeat(log: &Log, change: Change, bytes: u64) {
    let end = log.stats().commits.bytes + bytes;
    while log.stats().commits.bytes < end {
        change(log, log.committed().0);
    }
    log.run_maintenance().unwrap();
}

/// Checks that the files take at most three segments more than the `records`.
#[track_caller]
fn assert_small(storage: &dyn Storage, records: &[Record]) {
    let bytes: u64 = storage.list().unwrap().iter().map(|file| file_size(storage, &file.name)).sum();
    let record_bytes: u64 = records.iter().map(|record| record.payload.len() as u64).sum();
    assert!(bytes <= record_bytes + 3 * SEGMENT_BYTES, "{bytes} bytes in {:?}", segment_names(storage));
}

#[test]
fn renewals_are_reclaimed_across_a_reopening_and_a_restore() {
    let limited = manual_options().retention_up_to_cursors(Retention::new().max_log_bytes(1 << 20));
    for options in [manual_options(), limited] {
        let mut storage = ClockedStorage::at(0);
        let log = open(&options, &storage);
        log.stream(stream(1)).append(batch(0, 10, 1_000)).unwrap();
        log.stream(stream(1)).cursor("index").advance(SeqId(4)).unwrap();
        log.stream(stream(1)).set_attribute("model", "small").unwrap();
        let records = read_all(&log);
        log.close().unwrap();

        for is_restored in [false, true, false] {
            let log = open(&options, &storage);
            let follower = open_follower(&options, &storage);
            for _ in 0..50 {
                repeat(&log, renew, SEGMENT_BYTES);
                // A holder takes a quarter of an hour for those renewals, so the log keeps no files for recycling.
                storage.advance(900_000_000);
                log.run_maintenance().unwrap();
                assert_small(&storage, &records);
            }
            follower.refresh().unwrap();
            for log in [&log, &follower] {
                assert_eq!(read_all(log), records);
                assert_eq!(log.stream(stream(1)).cursor("index").get().unwrap().log_offset, LogOffset(4));
                assert_eq!(log.stream(stream(1)).attribute("model").unwrap(), b"small");
                assert_eq!(log.stream(stream(1)).purge_point(), None);
            }
            let snapshot = ClockedStorage::at(0);
            log.snapshot_to(&snapshot).unwrap();
            log.close().unwrap();
            for storage in [&storage, &snapshot] {
                assert_small(storage, &records);
                assert_clean(storage);
            }
            if is_restored {
                storage = snapshot;
            }
        }
    }
}

#[test]
fn every_kind_of_control_record_is_reclaimed_between_records() {
    let changes: [Change; 5] = [
        renew,
        set_large_attribute,
        |log, n| _ = log.stream(stream(0)).cursor("index").advance(SeqId(n)).unwrap(),
        |log, _| {
            let cursor = log.stream(stream(0)).cursor("temporary");
            cursor.open().unwrap();
            cursor.remove().unwrap();
        },
        |log, _| {
            // A fork of an empty stream inherits only cursors, and its deletion leaves no tombstone.
            log.stream("empty").cursor("index").open().unwrap();
            log.stream("empty").fork(stream(1_000), LogOffset(1)).unwrap();
            log.stream(stream(1_000)).delete().unwrap();
        },
    ];
    for change in changes {
        let storage = MemoryStorage::new();
        let log = open(&options(), &storage);
        let mut records = Vec::new();
        // Each segment has a record, so none can simply be freed.
        for n in 0..60 {
            let appended = log.stream(stream(n % 10)).append(batch(0, 2, 20)).unwrap();
            records.extend(log.read(appended.first_seq_id..).unwrap().map(Result::unwrap));
            repeat(&log, change, SEGMENT_BYTES / 2);
        }
        assert_small(&storage, &records);
        log.close().unwrap();
        assert_clean(&storage);
        assert_eq!(read_all(&open(&options(), &storage)), records);
    }
}

#[test]
fn short_sessions_reclaim_their_control_records() {
    let storage = MemoryStorage::new();
    let log = open(&options(), &storage);
    log.stream(stream(1)).append(batch(0, 10, 20)).unwrap();
    let records = read_all(&log);
    log.close().unwrap();
    for _ in 0..100 {
        let log = open(&options(), &storage);
        (0..50).for_each(|n| renew(&log, n));
        log.close().unwrap();
        assert_small(&storage, &records);
    }
    assert_clean(&storage);
    assert_eq!(read_all(&open(&options(), &storage)), records);
}

#[test]
fn control_records_are_not_live() {
    for change in [renew, set_large_attribute] {
        let options = manual_options().segment_bytes(64 << 20).compact_in_background(None);
        let log = open(&options, &MemoryStorage::new());
        // The index does not tell the size of a stream's last batch.
        for n in 0..200 {
            log.stream(stream(n)).append(batch(0, 2, 20)).unwrap();
            repeat(&log, change, 8 << 10);
        }
        let segments = log.admin().directory_stats().unwrap().segments;
        let live_bytes: u64 = segments.iter().map(|segment| segment.live_bytes).sum();
        assert!((200 * 40..200 * 200).contains(&live_bytes), "{segments:?}");
    }
}

#[test]
fn control_records_leave_a_limited_log_its_space() {
    let log =
        open(&manual_options().segment_bytes(512 << 10).max_disk_bytes(16 << 20), &MemoryStorage::new());
    for n in 0..80 {
        log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        repeat(&log, set_large_attribute, 256 << 10);
        // They are reclaimed long before space is short.
        let bytes = log.admin().disk_usage().unwrap().segment_bytes;
        assert!(bytes < 3 << 20, "{bytes}");
    }
    assert_eq!(read_all(&log).len(), 80);
}

/// Records, forks and the jump at the start of each session must not be mistaken for control records.
#[test]
fn log_with_few_control_records_needs_no_checkpoint() {
    let storage = MemoryStorage::new();
    for session in 0..20 {
        let log = open(&options(), &storage);
        if session % 2 == 0 {
            log.stream(stream(0)).append(batch(0, 300, 8)).unwrap();
        } else {
            log.stream(stream(0)).fork(stream(session), LogOffset(1)).unwrap();
        }
        log.run_maintenance().unwrap();
        log.close().unwrap();
    }
    ["checkpoint-0", "checkpoint-1"].into_iter().for_each(|name| storage.remove(name).unwrap());
    assert_eq!(open(&options(), &storage).stream(stream(19)).read(..).unwrap().count(), 3_000);
}

/// Runs a log of 2,000 tenants that gets one small record a minute, and as many bytes of renewals as a holder writes.
fn run_quiet_tenants(log: &Log, storage: &ClockedStorage, days: u64) {
    for minute in 0..days * 24 * 60 {
        log.stream(stream(u128::from(minute % 2_000))).append(batch(minute, 1, 100)).unwrap();
        let end = log.stats().commits.bytes + 3_600;
        while log.stats().commits.bytes < end {
            renew(log, 0);
        }
        storage.advance(60_000_000);
        if minute % 10 == 0 {
            log.run_maintenance().unwrap();
        }
    }
}

/// Each tenant's records are less than 4 KiB from another's, so the control frames between them are easy to miss.
fn check_quiet_tenants(days: u64) {
    let storage = ClockedStorage::at(0);
    let log = open(&Options::new().maintenance(Maintenance::Caller).max_disk_bytes(16 << 20), &storage);
    run_quiet_tenants(&log, &storage, days);
    assert_eq!(read_all(&log).len() as u64, days * 24 * 60);
    log.close().unwrap();
    assert_clean(&storage);
}

#[test]
fn renewals_between_quiet_tenants_fit_a_disk_limit() {
    check_quiet_tenants(4);
}

#[test]
#[ignore = "slow; run by .ci/run extended"]
fn renewals_between_quiet_tenants_fit_a_disk_limit_exhaustive() {
    check_quiet_tenants(31);
}

#[test]
fn existing_renewals_between_quiet_tenants_are_reclaimed() {
    let storage = ClockedStorage::at(0);
    let log = open(&manual_options().compact_in_background(None), &storage);
    run_quiet_tenants(&log, &storage, 1);
    let records = read_all(&log);
    log.close().unwrap();

    let log = open(&options(), &storage);
    let size = || segment_names(&storage).iter().map(|name| file_size(&storage, name)).sum::<u64>();
    let before = size();
    log.compact(&CompactOptions::new().min_garbage_bytes(SEGMENT_BYTES / 2)).unwrap();
    assert!(size() < before / 5, "{before} bytes became {}", size());
    assert_eq!(read_all(&log), records);
}
