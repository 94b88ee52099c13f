//! Tests for automatic compaction.

use std::io::ErrorKind;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use stratalog::storage::{Access, MemoryStorage, SimulatedStorage, Storage, Survives};
use stratalog::{CompactOptions, Durability, Error, Log, Maintenance, Options, SeqId, check};
use testkit::faults::FaultyStorage;
use testkit::{
    assert_clean, batch, file_size, open, read_all, read_stream, segment_names, small_options, stream,
    wait_until,
};

/// Returns options that compact any segment that is at least half garbage.
fn eager_options() -> Options {
    small_options().compact_in_background(CompactOptions::new().min_garbage_ratio(0.5))
}

fn without_threads(options: Options) -> Options {
    options.maintenance(Maintenance::Caller)
}

fn fill_three_streams(log: &Log) {
    for n in 0..300 {
        log.stream(stream(n % 3)).append(batch(n as u64, 1, 1_500)).unwrap();
    }
}

fn segment_bytes(storage: &dyn Storage) -> u64 {
    segment_names(storage).iter().map(|name| file_size(storage, name)).sum()
}

#[test]
fn reclaims_garbage_and_keeps_live_records() {
    let storage = MemoryStorage::new();
    let log = open(&without_threads(eager_options()), &storage);
    fill_three_streams(&log);
    log.stream(stream(0)).delete().unwrap();
    log.run_maintenance().unwrap();
    let before = segment_bytes(&storage);
    assert_eq!(log.stats().compaction.rewritten, 0, "one third garbage is below the threshold");
    assert!(log.stats().compaction.dead_bytes > before / 4);
    log.stream(stream(1)).delete().unwrap();
    let expected = read_all(&log);
    log.run_maintenance().unwrap();
    let stats = log.stats().compaction;
    assert!(stats.rewritten > 3 && stats.merged > 0 && stats.freed_bytes > before / 3, "{stats:?}");
    // The active segment has been rewritten too, so there is a new one.
    assert!(segment_bytes(&storage) <= before - stats.freed_bytes + (68 << 10), "{stats:?}, {before} before");
    assert!(stats.dead_bytes < before / 8, "{stats:?}");
    assert_eq!((read_all(&log), read_stream(&log, stream(2)).len()), (expected, 100));
    assert_clean(&storage);
    // A second run has nothing to do.
    log.run_maintenance().unwrap();
    assert_eq!(log.stats().compaction, stats);
}

/// Later purges will free these segments entirely. Compacting them would write every record twice.
#[test]
fn skips_segments_that_are_purged_in_order() {
    let storage = MemoryStorage::new();
    let log = open(&without_threads(eager_options()).segment_bytes(4 << 20), &storage);
    for n in 0..1_000 {
        let appended = log.stream(stream(1)).append(batch(n, 1, 30_000)).unwrap();
        if n % 3 == 0 && appended.first_seq_id.0 > 200 {
            log.stream(stream(1)).purge(SeqId(appended.first_seq_id.0 - 200)).unwrap();
            log.run_maintenance().unwrap();
        }
    }
    let stats = log.stats();
    assert_eq!(stats.compaction.read_bytes, 0, "{stats:?}");
    // A stalled consumer pins at most one extra segment.
    assert!(segment_bytes(&storage) < 200 * 30_000 + (12 << 20), "{}", segment_bytes(&storage));
}

#[test]
fn copies_large_segment_in_chunks() {
    // With the larger records, a chunk ends while some are still in the write buffer.
    for record_bytes in [12_000, 300_000] {
        let storage = MemoryStorage::new();
        let log = open(&without_threads(eager_options()).segment_bytes(8 << 20), &storage);
        for n in 0..9_600_000 / record_bytes {
            log.stream(stream(n as u128 % 3)).append(batch(n as u64, 1, record_bytes)).unwrap();
        }
        (0..2).for_each(|id| log.stream(stream(id)).delete().unwrap());
        let expected = read_all(&log);
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.freed_bytes > 2 << 20, "{:?}", log.stats().compaction);
        assert!(read_all(&log) == expected);
        assert_clean(&storage);
    }
}

/// Purged records must stay on disk until the purge itself is durable.
#[test]
fn power_cut_loses_nothing() {
    let options = without_threads(eager_options()).durability(Durability::Buffered(None));
    let mut cuts = 0;
    for call in (1..).step_by(3) {
        let storage = SimulatedStorage::new(call);
        let log = open(&options, &storage);
        for n in 0..45 {
            log.stream(stream(n % 3)).append(batch(n as u64, 1, 6_000)).unwrap();
        }
        (0..2).for_each(|_| log.checkpoint().unwrap());
        log.run_maintenance().unwrap();
        (0..2).for_each(|id| log.stream(stream(id)).delete().unwrap());
        storage.crash_at_call(storage.calls() + call);
        let result = log.run_maintenance();
        let Some(crashed) = storage.crashed() else {
            result.unwrap();
            assert!(log.stats().compaction.rewritten > 1);
            break;
        };
        cuts += 1;
        let image = crashed.after_power_cut(Survives::Nothing, call);
        let log = options.open_storage(Arc::new(image)).unwrap();
        let counts = [0, 1, 2].map(|n| read_stream(&log, stream(n)).len());
        assert!([[15, 15, 15], [0, 15, 15], [0, 0, 15]].contains(&counts), "call {call}: {counts:?}");
    }
    assert!(cuts > 10, "{cuts}");
}

#[test]
fn respects_and_validates_options() {
    let with_min_bytes = |bytes| CompactOptions::new().min_garbage_ratio(0.5).min_garbage_bytes(bytes);
    for (compaction, rewrites) in
        [(None, false), (Some(with_min_bytes(1 << 20)), false), (Some(with_min_bytes(9_000)), true)]
    {
        let storage = MemoryStorage::new();
        let log = open(&without_threads(small_options().compact_in_background(compaction)), &storage);
        fill_three_streams(&log);
        (0..2).for_each(|id| log.stream(stream(id)).delete().unwrap());
        log.run_maintenance().unwrap();
        assert_eq!(log.stats().compaction.rewritten > 0, rewrites, "{compaction:?}");
    }
    let invalid = small_options().compact_in_background(CompactOptions::new().remove_quarantined(true));
    assert!(matches!(invalid.open_storage(Arc::new(MemoryStorage::new())), Err(Error::Invalid(_))));
    let invalid = small_options().compact_in_background(CompactOptions::new().min_garbage_ratio(1.5));
    let invalid = invalid.open_storage(Arc::new(MemoryStorage::new()));
    assert!(matches!(&invalid, Err(Error::OutOfRange { name, .. }) if &**name == "min_garbage_ratio"));
}

#[test]
fn disk_full_is_reported_and_retried() {
    let storage = FaultyStorage::default();
    let log = open(&without_threads(eager_options()), &storage);
    fill_three_streams(&log);
    (0..2).for_each(|id| log.stream(stream(id)).delete().unwrap());
    log.run_maintenance().unwrap();
    fill_three_streams(&log);
    let expected = read_all(&log);
    // Finish all other work, so that only compaction needs space.
    log.run_maintenance().unwrap();
    (0..2).for_each(|id| log.stream(stream(id)).delete().unwrap());
    (0..2).for_each(|_| log.checkpoint().unwrap());
    storage.hooks.fail("create:.segment.tmp", ErrorKind::StorageFull);
    let result = log.run_maintenance();
    storage.hooks.heal();
    assert!(matches!(result, Err(Error::Io { .. })), "{result:?}");
    let message = log.stats().background_error.unwrap();
    assert!(message.contains(".segment.tmp"), "{message}");
    assert!(storage.list().unwrap().iter().all(|file| !file.name.ends_with(".tmp")));
    let next = log.stream(stream(5)).append(batch(1, 1, 100)).unwrap();
    assert!(next.first_seq_id > expected.last().unwrap().seq_id);
    let before = log.stats().compaction.rewritten;
    log.run_maintenance().unwrap();
    assert!(log.stats().compaction.rewritten > before);
    assert_eq!(log.stats().background_error, None);
    assert_eq!(read_stream(&log, stream(2)).len(), 200);
}

/// Damages a record of stream `id` in the third segment, and then deletes streams 0 and 1.
fn damaged_log(id: u128) -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new();
    let log = open(&without_threads(eager_options()), &storage);
    fill_three_streams(&log);
    let payload = read_stream(&log, stream(id)).remove(30).payload;
    log.close().unwrap();
    let name = &segment_names(&storage)[2];
    let position =
        testkit::read_file(&storage, name).windows(payload.len()).position(|bytes| bytes == payload);
    storage.open(name, Access::Write).unwrap().write_at(b"!", position.unwrap() as u64).unwrap();
    let log = open(&without_threads(eager_options()), &storage);
    (0..2).for_each(|id| log.stream(stream(id)).delete().unwrap());
    (storage, log)
}

#[test]
fn damage_to_a_purged_record_disappears_with_it() {
    let (storage, log) = damaged_log(1);
    log.run_maintenance().unwrap();
    assert_eq!((log.stats().background_error, read_all(&log).len()), (None, 100));
    assert_clean(&storage);
}

#[test]
fn corrupt_segment_is_skipped_and_reported() {
    let (storage, log) = damaged_log(2);
    let names = segment_names(&storage);
    for _ in 0..2 {
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.rewritten > 2, "{:?}", log.stats());
        assert!(log.stats().background_error.unwrap().contains(&names[2]));
    }
    let report = check::verify_storage(&storage, &mut |_| {}).unwrap();
    assert!(report.findings.iter().any(|finding| finding.file == names[2]), "{:?}", report.findings);
}

#[test]
fn runs_on_background_thread_and_backs_off_after_error() {
    let dir = tempfile::tempdir().unwrap();
    let log = eager_options().open(dir.path()).unwrap();
    fill_three_streams(&log);
    (0..2).for_each(|id| log.stream(stream(id)).delete().unwrap());
    let storage = FaultyStorage::default();
    let full_log = open(&eager_options(), &storage);
    fill_three_streams(&full_log);
    (0..2).for_each(|_| full_log.checkpoint().unwrap());
    full_log.run_maintenance().unwrap();
    storage.hooks.fail("create", ErrorKind::StorageFull);
    (0..2).for_each(|id| full_log.stream(stream(id)).delete().unwrap());
    wait_until("segments are compacted", || {
        log.stream(stream(2)).append(batch(1, 1, 100)).unwrap();
        log.stats().compaction.rewritten > 3
    });
    log.close().unwrap();
    wait_until("the error is reported", || full_log.stats().background_error.is_some());
    let calls = storage.hooks.calls();
    thread::sleep(Duration::from_millis(200));
    assert!(storage.hooks.calls() < calls + 300, "{} calls", storage.hooks.calls() - calls);
    storage.hooks.heal();
    full_log.stream(stream(2)).append(batch(1, 1, 100)).unwrap();
    full_log.close().unwrap();
}
