//! A snapshot is the log at one moment: records, numbers, cursors, purges and producers, and nothing later.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{
    AppendOptions, Batch, Error, Log, LogOffset, Maintenance, Options, ProducerId, Record, SeqId, StreamId,
    check,
};
use testkit::wrapped::{HookedStorage, nothing};
use testkit::{all, all_of, batch, buffered, open, small, stream};

#[track_caller]
fn assert_clean(storage: &dyn Storage) {
    let report = check::verify(storage, &mut |_| {}).unwrap();
    assert!(report.findings.is_empty(), "{:#?}", report.findings);
}

#[track_caller]
fn assert_clean_in(directory: &Path) {
    assert_clean(&DiskStorage::existing(directory).unwrap());
}

/// The records of a log up to a SeqId.
fn upto(log: &Log, seq_id: SeqId) -> Vec<Record> {
    all(log).into_iter().filter(|record| record.seq_id <= seq_id).collect()
}

fn purged(log: &Log, of: StreamId) -> SeqId {
    log.purge_point(of).map_or(SeqId(0), |point| point.seq_id)
}

#[test]
fn it_has_what_was_committed_before_the_call_and_opens_without_a_scan() {
    for options in [small(), buffered()] {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("copy");
        let log = options.open(dir.path().join("log")).unwrap();
        for n in 0..60 {
            log.append(stream(n % 3), &batch(n as u64 * 5, 5, 1_000)).unwrap();
        }
        let taken = log.snapshot(&target).unwrap();
        assert_eq!(taken.seq_id, log.committed());
        assert!(taken.segments > 3 && taken.written_bytes < taken.bytes, "{taken:?}");
        assert_clean_in(&target);
        log.append(stream(0), &Batch::one(b"later")).unwrap();

        let copy = Log::open_read_only(&target).unwrap();
        assert!(all(&copy) == upto(&log, taken.seq_id) && copy.committed() == taken.seq_id);
        drop(copy);
        let copy = options.open(&target).unwrap();
        assert!(copy.recovery().clean && copy.recovery().scanned_bytes == 0, "{:?}", copy.recovery());
        assert!(all(&copy) == upto(&log, taken.seq_id));
        assert_eq!(
            copy.append(stream(0), &Batch::one(b"its own")).unwrap().first_seq_id,
            taken.seq_id.next()
        );
    }
}

#[test]
fn cursors_purge_points_producers_and_numbers_are_those_of_the_moment() {
    let dir = tempfile::tempdir().unwrap();
    let log = small().open(dir.path().join("log")).unwrap();
    let producer = |sequence| AppendOptions::new().producer(ProducerId::from_u128(7), sequence);
    for n in 0..100 {
        log.append(stream(n % 2), &batch(n as u64, 1, 3_000)).unwrap();
    }
    log.append_with(stream(2), &Batch::one(b"first"), &producer(1)).unwrap();
    log.advance_cursor(stream(0), "index", SeqId(41)).unwrap();
    log.checkpoint().unwrap();
    log.advance_cursor(stream(0), "index", SeqId(61)).unwrap();
    log.purge_consumed(stream(0)).unwrap();
    log.purge(stream(1), SeqId(50)).unwrap();
    let taken = log.snapshot(dir.path().join("copy")).unwrap();

    log.advance_cursor(stream(0), "index", SeqId(81)).unwrap();
    log.advance_cursor(stream(0), "another", SeqId(81)).unwrap();
    log.purge_consumed(stream(0)).unwrap();
    log.delete_stream(stream(1)).unwrap();
    log.append_with(stream(2), &Batch::one(b"second"), &producer(2)).unwrap();
    log.checkpoint().unwrap();

    assert_clean_in(&dir.path().join("copy"));
    let copy = small().open(dir.path().join("copy")).unwrap();
    let cursors: Vec<_> = copy.cursors().into_iter().map(|cursor| (cursor.name, cursor.seq_id)).collect();
    assert_eq!(cursors, [("index".to_owned(), SeqId(61))]);
    assert_eq!((purged(&copy, stream(0)), purged(&copy, stream(1))), (SeqId(61), SeqId(50)));
    assert_eq!(all_of(&copy, stream(1)).len(), 25);
    assert_eq!(copy.last_sequence(ProducerId::from_u128(7)), Some(1));
    let again = copy.append_with(stream(2), &Batch::one(b"first"), &producer(1)).unwrap();
    assert!(again.first_seq_id <= taken.seq_id && again.first_log_offset == LogOffset(1));
    let next = copy.append(stream(0), &Batch::one(b"next")).unwrap();
    assert_eq!((next.first_seq_id, next.first_log_offset), (taken.seq_id.next(), LogOffset(51)));
}

/// Ends the threads of a test, also if it fails.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Producers, purges that free segments, and cursors go on while a thread takes one snapshot after the other.
fn taken_beside_writers(options: &Options, read_only: bool) {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().join("log");
    let log = options.open(&at).unwrap();
    log.append(stream(0), &Batch::one(b"begun")).unwrap();
    let (done, rounds) = (AtomicBool::new(false), 12);
    let mut taken = Vec::new();
    thread::scope(|scope| {
        for producer in 0..3 {
            let (log, done) = (&log, &done);
            scope.spawn(move || {
                for n in 0_u64.. {
                    let last =
                        log.append(stream(producer), &batch(n, 3, 2_000)).unwrap().last_seq_id().unwrap();
                    if n % 40 == 39 {
                        log.advance_cursor(stream(producer), "reader", SeqId(last.0 - 60)).unwrap();
                        log.purge_consumed(stream(producer)).unwrap();
                    }
                    if done.load(Ordering::Relaxed) {
                        return;
                    }
                }
            });
        }
        let _end = End(&done);
        for round in 0..rounds {
            let target = dir.path().join(format!("copy{}", round % 3));
            let before = log.committed();
            let source = if read_only { Log::open_read_only(&at).unwrap() } else { log.clone() };
            let report = source.snapshot(&target).unwrap();
            assert!(report.seq_id >= before, "{report:?}, {before} was committed");
            assert_clean_in(&target);
            let copy = Log::open_read_only(&target).unwrap();
            for cursor in copy.cursors() {
                assert!(cursor.seq_id <= report.seq_id && purged(&copy, cursor.stream) <= cursor.seq_id);
            }
            taken.push((
                report.seq_id,
                all(&copy),
                (0..3).map(|n| purged(&copy, stream(n))).collect::<Vec<_>>(),
            ));
        }
    });
    // Everything that neither had purged is the same in both.
    let records = all(&log);
    for (seq_id, copied, points) in taken {
        let is_left =
            |record: &&Record| record.seq_id <= seq_id && record.seq_id > purged(&log, record.stream);
        let due: Vec<_> = records.iter().filter(is_left).collect();
        let found: Vec<_> = copied.iter().filter(is_left).collect();
        assert!(due == found, "up to {seq_id}: {} records, {} are due", found.len(), due.len());
        for (n, point) in points.into_iter().enumerate() {
            let of = copied.iter().filter(|record| record.stream == stream(n as u128));
            let offsets: Vec<_> = of.clone().map(|record| record.log_offset.0).collect();
            assert!(offsets.windows(2).all(|two| two[0] + 1 == two[1]), "stream {n}: {offsets:?}");
            assert!(of.clone().all(|record| record.seq_id > point));
        }
    }
}

#[test]
fn it_is_whole_while_others_append_purge_and_free_segments() {
    taken_beside_writers(&small(), false);
    taken_beside_writers(&small().recycle(true), false);
    taken_beside_writers(&buffered(), false);
}

#[test]
fn it_is_whole_beside_a_writer_that_it_does_not_know() {
    taken_beside_writers(&small(), true);
    taken_beside_writers(&small().recycle(true), true);
    taken_beside_writers(&buffered(), true);
}

#[test]
fn a_log_without_a_record_and_one_of_which_all_is_purged_can_be_copied() {
    let dir = tempfile::tempdir().unwrap();
    let log = small().open(dir.path().join("log")).unwrap();
    let target = dir.path().join("copy");
    assert_eq!(log.snapshot(&target).unwrap().seq_id, SeqId(0));
    assert_clean_in(&target);
    // A log that never had a record has another id at each open.
    log.close().unwrap();
    let log = small().open(dir.path().join("log")).unwrap();
    for n in 0..60 {
        log.append(stream(1), &batch(n, 1, 4_000)).unwrap();
    }
    log.delete_stream(stream(1)).unwrap();
    let taken = log.snapshot(&target).unwrap();
    assert_clean_in(&target);
    let copy = small().open(&target).unwrap();
    assert!(all(&copy).is_empty() && copy.committed() == taken.seq_id);
    let next = copy.append(stream(1), &Batch::one(b"next")).unwrap();
    assert_eq!((next.first_seq_id, next.first_log_offset), (taken.seq_id.next(), LogOffset(61)));
}

#[test]
fn a_log_in_memory_is_copied_to_a_storage_and_back() {
    let log = open(&small(), &MemoryStorage::new());
    for n in 0..60 {
        log.append(stream(n % 3), &batch(n as u64, 2, 2_000)).unwrap();
    }
    let copy = MemoryStorage::new();
    let taken = log.snapshot_to(&copy).unwrap();
    assert!(taken.written_bytes >= taken.bytes - 128, "{taken:?}");
    assert_clean(&copy);
    assert!(all(&open(&small(), &copy)) == all(&log));
    assert!(matches!(log.snapshot_to(&copy), Err(Error::InvalidDestination { .. })));
    // What is on a disk is found by this, too.
    let dir = tempfile::tempdir().unwrap();
    log.snapshot(dir.path().join("copy")).unwrap();
    assert!(all(&Log::open_read_only(dir.path().join("copy")).unwrap()) == all(&log));
    log.close().unwrap();
    assert!(matches!(log.snapshot_to(&MemoryStorage::new()), Err(Error::Closed)));
}

/// A custom storage that shares nothing: every byte is written, and the copy is the same.
#[test]
fn files_that_cannot_be_shared_are_copied() {
    use testkit::wrapped::{HookedStorage, nothing};
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(DiskStorage::create(&dir.path().join("log")).unwrap());
    let log = small().open_storage(Arc::new(HookedStorage::around(disk, nothing(), nothing()))).unwrap();
    for n in 0..60 {
        log.append(stream(1), &batch(n, 1, 4_000)).unwrap();
    }
    let (first, second) = (dir.path().join("first"), dir.path().join("second"));
    let taken = log.snapshot(&first).unwrap();
    assert!(taken.written_bytes > 200_000, "{taken:?}");
    // The next one finds them in the one before.
    log.append(stream(1), &batch(60, 1, 4_000)).unwrap();
    let again = log.snapshot(&first).unwrap();
    assert!(again.written_bytes < 100_000, "{again:?}");
    log.snapshot(&second).unwrap();
    for copy in [&first, &second] {
        assert_clean_in(copy);
        assert!(all(&Log::open_read_only(copy).unwrap()) == all(&log));
    }
}

/// Its first write failed, and so did the next try to begin it, after that had replaced its file.
#[test]
fn a_snapshot_is_taken_though_the_last_segment_was_begun_twice_and_is_empty() {
    let writes = AtomicU64::new(0);
    let before = move |operation: &str, file: &str| {
        let fails = match operation {
            // A header, and a frame.
            "write" => writes.fetch_add(1, Ordering::SeqCst) == 1,
            "open" if file.ends_with(".segment") => {
                writes.compare_exchange(3, 4, Ordering::SeqCst, Ordering::SeqCst).is_ok()
            }
            _ => false,
        };
        if fails { Err(std::io::Error::other("failed by the test")) } else { Ok(()) }
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), nothing());
    let log = small().maintenance(Maintenance::Caller).open_storage(Arc::new(storage)).unwrap();
    (0..2).for_each(|n| assert!(log.append(stream(1), &batch(n, 1, 9)).is_err()));
    let dir = tempfile::tempdir().unwrap();
    log.snapshot(dir.path().join("copy")).unwrap();
}
