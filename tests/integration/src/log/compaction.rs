//! Tests that compaction reclaims space and erases purged records without disturbing live records or readers.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use stratalog::storage::{Access, DiskStorage, MemoryStorage, Storage};
use stratalog::{
    Batch, CompactOptions, Durability, Error, Log, LogOffset, Options, ReadMode, Record, SeqId, check,
};
use testkit::{
    abandon, assert_clean, buffered_options, manual_options, open, read_all, read_files, read_stream,
    segment_names, sized, small_options, stream,
};

/// Returns a payload that `collections_on_disk` can find in raw files.
fn document(collection: u128, n: u64) -> Vec<u8> {
    format!("document {n} of collection-{collection}-end;").repeat(24).into_bytes()
}

/// Appends `rounds` records to each collection, round-robin.
fn append_interleaved(log: &Log, collections: u128, rounds: u64) {
    for n in 0..rounds {
        for collection in 1..=collections {
            log.stream(stream(collection)).append(Batch::one(document(collection, n))).unwrap();
        }
    }
}

/// Returns the collections whose payloads appear in any file.
fn collections_on_disk(storage: &dyn Storage) -> Vec<u128> {
    let mut collections: Vec<u128> = Vec::new();
    for bytes in read_files(storage).values() {
        for (position, _) in bytes.windows(11).enumerate().filter(|(_, window)| *window == b"collection-") {
            let digits = bytes[position + 11..].iter().take_while(|byte| byte.is_ascii_digit());
            collections.push(digits.fold(0, |number, digit| number * 10 + u128::from(digit - b'0')));
        }
    }
    collections.sort_unstable();
    collections.dedup();
    collections
}

#[test]
fn deleted_collections_are_erased() {
    for recycle in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let segment_bytes = 256 << 10;
        let options =
            Options::new().segment_bytes(segment_bytes).recycle(recycle).compact_in_background(None);
        let log = options.open(dir.path()).unwrap();
        append_interleaved(&log, 100, 24);
        let expected = read_stream(&log, stream(7));
        for deleted in (1..=100).filter(|collection| *collection != 7) {
            log.stream(stream(deleted)).delete().unwrap();
        }
        let storage = DiskStorage::existing(dir.path()).unwrap();
        assert_eq!(collections_on_disk(&storage).len(), 100);
        let report = log.compact(&CompactOptions::new()).unwrap();
        assert!(report.rewritten > 4 && report.merged > 0, "{report:?}");
        assert_eq!(collections_on_disk(&storage), [7], "recycle: {recycle}");
        let live: u64 = expected.iter().map(|record| record.payload.len() as u64).sum();
        let mut files = read_files(&storage);
        files.remove("stratalog.reserve");
        let files: u64 = files.values().map(|bytes| bytes.len() as u64).sum();
        assert!(files <= live + 2 * segment_bytes + (32 << 10), "{files} bytes for {live}: {report:?}");
        assert!(report.bytes_after <= files && report.bytes_before > 8 * live, "{report:?}");

        assert_eq!(read_stream(&log, stream(7)), expected);
        assert_eq!(read_all(&log), expected);
        let next = log.stream(stream(7)).append(["next"]).unwrap();
        assert_eq!(next.first_log_offset, LogOffset(25));
        assert_eq!(log.stream(stream(8)).append(["next"]).unwrap().first_log_offset, LogOffset(25));
        assert_clean(&storage);
        log.close().unwrap();
        assert_clean(&storage);
        let log = options.open(dir.path()).unwrap();
        assert_eq!(read_stream(&log, stream(7))[..24], expected);
        assert_eq!(collections_on_disk(&storage), [7]);
    }
}

#[test]
fn second_compaction_is_a_no_op() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    append_interleaved(&log, 4, 100);
    log.stream(stream(2)).delete().unwrap();
    assert!(log.compact(&CompactOptions::new()).unwrap().rewritten > 0);
    let names = |storage: &MemoryStorage| read_files(storage).into_keys().collect::<Vec<_>>();
    let before = names(&storage);
    assert_eq!(log.compact(&CompactOptions::new()).unwrap().rewritten, 0);
    assert_eq!(names(&storage), before);
}

#[test]
fn second_compaction_after_reopen_is_a_no_op() {
    let storage = MemoryStorage::new();
    let options = manual_options();
    let log = open(&options, &storage);
    append_interleaved(&log, 4, 100);
    log.close().unwrap();
    // Use one session per operation, as the CLI does.
    for deleted in 2..=4 {
        let log = open(&options, &storage);
        log.stream(stream(deleted)).delete().unwrap();
        log.close().unwrap();
    }
    let compact = || {
        let log = open(&options, &storage);
        let report = log.compact(&CompactOptions::new()).unwrap();
        log.close().unwrap();
        (report, read_files(&storage).into_keys().collect::<Vec<_>>())
    };
    let (first, first_files) = compact();
    let (second, second_files) = compact();
    assert!(first.rewritten > 0 && second.rewritten == 0 && second.freed == 0, "{first:?}, {second:?}");
    assert_eq!(first_files, second_files);
}

#[test]
fn segments_below_min_garbage_ratio_are_skipped() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    append_interleaved(&log, 4, 100);
    log.stream(stream(2)).delete().unwrap();
    assert_eq!(log.compact(&CompactOptions::new().min_garbage_ratio(0.4)).unwrap().rewritten, 0);
    assert!(collections_on_disk(&storage).contains(&2));
    log.stream(stream(3)).delete().unwrap();
    assert!(log.compact(&CompactOptions::new().min_garbage_ratio(0.4)).unwrap().rewritten > 0);
    assert_eq!(collections_on_disk(&storage), [1, 4]);
    for ratio in [-0.1, 1.1, f64::NAN] {
        let result = log.compact(&CompactOptions::new().min_garbage_ratio(ratio));
        assert!(
            matches!(&result, Err(Error::OutOfRange { name, .. }) if &**name == "min_garbage_ratio"),
            "{result:?}"
        );
    }
}

#[test]
fn partly_purged_batch_keeps_remaining_records() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    let mut batch = Batch::new();
    (0..10).for_each(|n| batch.push(document(1, n)));
    for _ in 0..5 {
        log.stream(stream(1)).append(&batch).unwrap();
        log.stream(stream(2)).append(&batch).unwrap();
    }
    log.stream(stream(1)).purge(SeqId(45)).unwrap();
    let records = read_all(&log);
    let stream_records = read_stream(&log, stream(1));
    assert_eq!(stream_records[0].log_offset, LogOffset(26));
    assert!(log.compact(&CompactOptions::new()).unwrap().rewritten > 0);
    assert_eq!((read_all(&log), read_stream(&log, stream(1))), (records, stream_records));
    assert!(matches!(log.record(SeqId(45)), Err(Error::Gone { .. })));
    assert_eq!(log.record(SeqId(46)).unwrap().unwrap().log_offset, LogOffset(26));
    assert!(matches!(log.stream(stream(1)).record(LogOffset(25)), Err(Error::Purged { .. })));
    let by_seq: Vec<Record> = log.stream(stream(1)).read(SeqId(46)..).unwrap().map(Result::unwrap).collect();
    assert_eq!(by_seq, read_stream(&log, stream(1)));
    let mut reader = log.read(SeqId(30)..=SeqId(47)).unwrap();
    assert!(matches!(reader.next_record(), Err(Error::Purged { .. })));
    let seq_ids = reader.map(|record| record.unwrap().seq_id.0);
    assert_eq!(seq_ids.collect::<Vec<_>>(), (31..=40).chain(46..=47).collect::<Vec<_>>());
}

#[test]
fn open_readers_see_every_record_once() {
    for mode in [ReadMode::Mapped, ReadMode::Positioned] {
        let dir = tempfile::tempdir().unwrap();
        let options = small_options().read_mode(mode);
        let log = options.open(dir.path()).unwrap();
        append_interleaved(&log, 10, 80);
        [2, 4, 5, 6, 7, 8, 9].into_iter().for_each(|id| log.stream(stream(id)).delete().unwrap());
        log.stream(stream(1)).append(["later"]).unwrap();
        let records = read_all(&log);
        let stream_records = read_stream(&log, stream(3));
        let follower = options.open_read_only(dir.path()).unwrap();
        // Pause readers at positions throughout the log.
        let mut readers: Vec<_> = [&log, &follower]
            .into_iter()
            .flat_map(|log| (0..records.len()).step_by(7).map(move |position| (log, position)))
            .map(|(log, position)| {
                let mut reader = log.read(..).unwrap();
                let seen: Vec<Record> = reader.by_ref().take(position).map(Result::unwrap).collect();
                let mut stream_reader = log.stream(stream(3)).read(..).unwrap();
                let seen_in_stream: Vec<Record> =
                    stream_reader.by_ref().take(position / 2).map(Result::unwrap).collect();
                (reader, seen, stream_reader, seen_in_stream)
            })
            .collect();
        let report = log.compact(&CompactOptions::new()).unwrap();
        assert!(report.merged > 3, "{report:?}");
        for (reader, seen, stream_reader, seen_in_stream) in &mut readers {
            seen.extend(reader.map(Result::unwrap));
            // A follower may not have seen the last commit yet.
            assert_eq!(seen[..], records[..seen.len()]);
            assert!(seen.len() + 1 >= records.len(), "{} of {}", seen.len(), records.len());
            seen_in_stream.extend(stream_reader.map(Result::unwrap));
            assert_eq!(*seen_in_stream, stream_records);
        }
        assert_eq!(read_stream(&follower, stream(3)), stream_records);
        let new_follower = options.open_read_only(dir.path()).unwrap();
        assert_eq!(read_stream(&new_follower, stream(3)), stream_records);
    }
}

#[test]
fn corrupt_segment_is_skipped_and_reported() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    append_interleaved(&log, 3, 200);
    log.stream(stream(2)).delete().unwrap();
    log.close().unwrap();
    let names = segment_names(&storage);
    let file = storage.open(&names[3], Access::Write).unwrap();
    file.write_at(b"!", 9_000).unwrap();
    let log = open(&small_options(), &storage);
    let report = log.compact(&CompactOptions::new()).unwrap();
    assert!(report.rewritten > 3 && report.corrupt_segments.len() == 1, "{report:?}");
    assert!(report.corrupt_segments[0].contains(&names[3]), "{report:?}");
    let report = check::verify_storage(&storage, &mut |_| {}).unwrap();
    assert!(report.findings.iter().any(|finding| finding.file == names[3]), "{:?}", report.findings);

    // Records lost in a repair are still reported as lost after the next compaction.
    log.close().unwrap();
    _ = testkit::repair(&storage).unwrap();
    assert_clean(&storage);
    let log = open(&small_options(), &storage);
    let read_errors = |log: &Log| -> Vec<String> {
        log.read(..).unwrap().filter_map(Result::err).map(|error| error.to_string()).collect()
    };
    let before = read_errors(&log);
    assert!(!before.is_empty());
    log.stream(stream(3)).delete().unwrap();
    let report = log.compact(&CompactOptions::new()).unwrap();
    assert!(report.corrupt_segments.is_empty(), "{report:?}");
    assert!(!read_errors(&log).is_empty());
    assert_eq!(collections_on_disk(&storage), [1]);
    assert_clean(&storage);
}

#[test]
fn quarantined_files_are_reported_and_removed_on_request() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    append_interleaved(&log, 2, 10);
    abandon(log);
    let quarantined = "00000000000000000001-9000.aside";
    storage.create(quarantined, 64).unwrap().write_at(&document(2, 1)[..64], 0).unwrap();
    let storage = storage.copy().unwrap();
    let log = open(&small_options(), &storage);
    log.stream(stream(2)).delete().unwrap();
    assert_eq!(log.compact(&CompactOptions::new()).unwrap().quarantined, [quarantined]);
    assert_eq!(collections_on_disk(&storage), [1, 2]);
    assert!(log.compact(&CompactOptions::new().remove_quarantined(true)).unwrap().quarantined.is_empty());
    assert_eq!(collections_on_disk(&storage), [1]);
}

#[test]
fn concurrent_with_writers_and_readers() {
    for durability in [Durability::Sync, Durability::Buffered(None)] {
        let dir = tempfile::tempdir().unwrap();
        let options = small_options().durability(durability);
        let log = options.open(dir.path()).unwrap();
        append_interleaved(&log, 2, 1);
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                for n in 1..600 {
                    for collection in 1..=2 {
                        log.stream(stream(collection)).append(Batch::one(document(collection, n))).unwrap();
                    }
                    if n % 40 == 0 {
                        let up_to = log.stream(stream(2)).stats().unwrap().last_seq_id;
                        log.stream(stream(2)).purge(SeqId(up_to.0 - 20)).unwrap();
                    }
                }
                stop.store(true, Ordering::Relaxed);
            });
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    log.compact(&CompactOptions::new()).unwrap();
                }
            });
            for reopen in [false, true] {
                let log = &log;
                let dir = dir.path();
                let options = &options;
                let stop = &stop;
                scope.spawn(move || read_until_stopped(log, dir, options, stop, reopen));
            }
        });
        let records = read_stream(&log, stream(1));
        assert_eq!(records.len(), 600);
        assert_clean(&DiskStorage::existing(dir.path()).unwrap());
    }
}

/// Checks repeatedly that the writer and a follower see stream 1 without gaps.
fn read_until_stopped(log: &Log, dir: &Path, options: &Options, stop: &AtomicBool, reopen: bool) {
    let mut follower = options.open_read_only(dir).unwrap();
    while !stop.load(Ordering::Relaxed) {
        if reopen {
            follower = options.open_read_only(dir).unwrap();
        } else {
            follower.refresh().unwrap();
        }
        for log in [log, &follower] {
            for (n, record) in (0..).zip(log.stream(stream(1)).read(..).unwrap()) {
                let record = record.unwrap();
                assert!(record.payload == document(1, n), "{}", record.log_offset);
            }
            let mut last = 0;
            for record in log.read(..).unwrap() {
                let record = record.unwrap();
                assert!(record.seq_id.0 > last);
                last = record.seq_id.0;
            }
        }
    }
}

#[test]
fn short_sessions_leave_few_files() {
    let options = buffered_options().segment_bytes(2 << 20);
    for closed in [true, false] {
        let mut storage = MemoryStorage::new();
        let sessions = if closed { sized(100, 1_000) } else { 60 };
        for n in 0..sessions {
            let log = open(&options, &storage);
            log.stream(stream(1 + u128::from(n % 3 == 0))).append(Batch::one(document(1, n))).unwrap();
            if closed {
                log.close().unwrap();
            } else {
                log.sync().unwrap();
                // Let the background work finish before simulating the kill.
                log.run_maintenance().unwrap();
                abandon(log);
                storage = storage.copy().unwrap();
            }
        }
        let files = read_files(&storage);
        assert!(files.len() < 48, "{} files: {:?}", files.len(), files.keys());
        let bytes: u64 = files.values().map(|bytes| bytes.len() as u64).sum();
        assert!(!closed || bytes < 4 << 20, "{bytes}");
        assert_clean(&storage);
        let log = open(&options, &storage);
        assert_eq!(read_all(&log).len(), sessions as usize);
        assert_eq!(read_all(&log).last().unwrap().seq_id, log.committed());
        // The segments alone must be enough to recover every record.
        log.close().unwrap();
        ["checkpoint-0", "checkpoint-1"].into_iter().for_each(|name| storage.remove(name).unwrap());
        assert_eq!(read_all(&open(&options, &storage)).len(), sessions as usize);
    }
}

#[test]
fn spare_is_no_larger_than_closed_log() {
    let dir = tempfile::tempdir().unwrap();
    for n in 0..6 {
        let log = Log::open(dir.path()).unwrap();
        log.stream(stream(1)).append(Batch::one(document(1, n))).unwrap();
        // Give the log time to preallocate the next segment.
        thread::sleep(Duration::from_millis(30));
        log.close().unwrap();
    }
    let files = read_files(&DiskStorage::existing(dir.path()).unwrap());
    let spare = files.get("spare").map_or(0, Vec::len);
    let others: usize = files.iter().filter(|(name, _)| *name != "spare").map(|(_, bytes)| bytes.len()).sum();
    assert!(spare <= others, "spare: {spare} bytes, other files: {others}");
}

/// `verify` takes no lock, so files are replaced while it reads them.
#[test]
fn concurrent_verify_is_clean() {
    let dir = tempfile::tempdir().unwrap();
    let log = small_options().open(dir.path()).unwrap();
    let storage = DiskStorage::existing(dir.path()).unwrap();
    append_interleaved(&log, 4, 60);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0..20 {
                append_interleaved(&log, 4, 12);
                log.stream(stream(1 + n % 3)).delete().unwrap();
                log.compact(&CompactOptions::new()).unwrap();
            }
            stop.store(true, Ordering::Relaxed);
        });
        while !stop.load(Ordering::Relaxed) {
            assert_clean(&storage);
        }
    });
    assert_clean(&storage);
}

#[test]
fn compaction_deletes_a_freed_segment_that_recovery_could_not_delete() {
    let storage = testkit::faults::FaultyStorage::default();
    let options = testkit::manual_options();
    let log = open(&options, &storage);
    testkit::fill(&log, stream(1), 40);
    let first = testkit::segment_names(&storage).remove(0);
    storage.fail("remove", std::io::ErrorKind::Other);
    log.stream(stream(1)).delete().unwrap_err();
    drop(log);

    let log = open(&options, &storage);
    log.compact(&CompactOptions::new()).unwrap_err();
    storage.heal();
    log.compact(&CompactOptions::new()).unwrap();
    assert!(!testkit::segment_names(&storage).contains(&first));
}

/// The pool forgets a recycled file even if it fails to delete it.
#[test]
fn compaction_deletes_a_recycled_file_that_is_not_in_the_pool() {
    let storage = testkit::faults::FaultyStorage::default();
    let log = open(&manual_options().recycle(true), &storage);
    let name = "00000000000000000001.free";
    storage.create(name, 64 << 10).unwrap();

    storage.fail("remove", std::io::ErrorKind::Other);
    assert!(log.compact(&CompactOptions::new()).unwrap_err().to_string().contains(name));
    storage.heal();
    log.compact(&CompactOptions::new()).unwrap();
    assert!(storage.list().unwrap().iter().all(|file| file.name != name));
}
