//! Tests that a snapshot is a consistent point-in-time copy with its own identity.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{Error, Log, LogOffset, Options, ProducerId, Record, SeqId, StreamId, check};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{
    StopOnDrop, batch, buffered_options, idempotent, manual_options, open, read_all, read_stream, sized,
    small_options, stream, with_options,
};

#[track_caller]
fn assert_no_findings(storage: &dyn Storage) {
    let report = check::verify_storage(storage, &mut |_| {}).unwrap();
    assert!(report.findings.is_empty(), "{:#?}", report.findings);
}

#[track_caller]
fn assert_dir_clean(directory: &Path) {
    assert_no_findings(&DiskStorage::existing(directory).unwrap());
}

fn records_up_to(log: &Log, seq_id: SeqId) -> Vec<Record> {
    read_all(log).into_iter().filter(|record| record.seq_id <= seq_id).collect()
}

fn purge_seq_id(log: &Log, id: StreamId) -> SeqId {
    log.stream(id).purge_point().map_or(SeqId(0), |point| point.seq_id)
}

#[test]
fn includes_committed_records_and_opens_without_scan() {
    for options in [small_options(), buffered_options()] {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("copy");
        let log = options.open(dir.path().join("log")).unwrap();
        for n in 0..60 {
            log.stream(stream(n % 3)).append(batch(n as u64 * 5, 5, 1_000)).unwrap();
        }
        let report = log.snapshot(&target).unwrap();
        assert_eq!(report.seq_id, log.committed());
        assert!(report.segments > 3, "{report:?}");
        // Windows copies the sealed segments instead of linking them.
        assert_eq!(report.written_bytes < report.bytes, cfg!(unix), "{report:?}");
        assert_dir_clean(&target);
        log.stream(stream(0)).append(["later"]).unwrap();

        let copy = Log::open_read_only(&target).unwrap();
        assert!(read_all(&copy) == records_up_to(&log, report.seq_id) && copy.committed() == report.seq_id);
        drop(copy);
        let copy = options.open(&target).unwrap();
        assert!(copy.recovery().clean && copy.recovery().scanned_bytes == 0, "{:?}", copy.recovery());
        assert!(read_all(&copy) == records_up_to(&log, report.seq_id));
        assert!(copy.stream(stream(0)).append(["new"]).unwrap().first_seq_id > log.committed());
    }
}

#[test]
fn captures_cursors_purge_points_and_producers() {
    let dir = tempfile::tempdir().unwrap();
    let log = small_options().open(dir.path().join("log")).unwrap();
    let producer = |sequence| idempotent(ProducerId::from_u128(7), sequence);
    for n in 0..100 {
        log.stream(stream(n % 2)).append(batch(n as u64, 1, 3_000)).unwrap();
    }
    let first = read_all(&log)[0].seq_id;
    let nth = |n: u64| SeqId(first.0 + n - 1);
    log.stream(stream(2)).append(with_options(["first"], &producer(1))).unwrap();
    log.stream(stream(0)).cursor("index").advance(nth(41)).unwrap();
    log.checkpoint().unwrap();
    log.stream(stream(0)).cursor("index").advance(nth(61)).unwrap();
    log.stream(stream(0)).purge_consumed().unwrap();
    log.stream(stream(1)).purge(nth(50)).unwrap();
    let report = log.snapshot(dir.path().join("copy")).unwrap();

    log.stream(stream(0)).cursor("index").advance(nth(81)).unwrap();
    log.stream(stream(0)).cursor("another").advance(nth(81)).unwrap();
    log.stream(stream(0)).purge_consumed().unwrap();
    log.stream(stream(1)).delete().unwrap();
    log.stream(stream(2)).append(with_options(["second"], &producer(2))).unwrap();
    log.checkpoint().unwrap();

    assert_dir_clean(&dir.path().join("copy"));
    let copy = small_options().open(dir.path().join("copy")).unwrap();
    let cursors: Vec<_> = copy.cursors().into_iter().map(|cursor| (cursor.name, cursor.seq_id)).collect();
    assert_eq!(cursors, [("index".to_owned(), nth(61))]);
    assert_eq!((purge_seq_id(&copy, stream(0)), purge_seq_id(&copy, stream(1))), (nth(61), nth(50)));
    assert_eq!(read_stream(&copy, stream(1)).len(), 25);
    assert_eq!(copy.last_sequence(ProducerId::from_u128(7)).unwrap(), Some(1));
    let retry = copy.stream(stream(2)).append(with_options(["first"], &producer(1))).unwrap();
    assert!(retry.first_seq_id <= report.seq_id && retry.first_log_offset == LogOffset(1));
    let next = copy.stream(stream(0)).append(["next"]).unwrap();
    assert!(next.first_seq_id > report.seq_id && next.first_log_offset == LogOffset(51), "{next:?}");
}

/// Takes snapshots while other threads append, advance cursors and purge.
fn snapshot_under_load(options: &Options, read_only: bool) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let log = options.open(&path).unwrap();
    log.stream(stream(0)).append(["first"]).unwrap();
    let done = AtomicBool::new(false);
    let mut snapshots = Vec::new();
    thread::scope(|scope| {
        for producer in 0..3 {
            let log = &log;
            let done = &done;
            scope.spawn(move || {
                for n in 0_u64.. {
                    let last = log
                        .stream(stream(producer))
                        .append(batch(n, 3, 2_000))
                        .unwrap()
                        .last_seq_id()
                        .unwrap();
                    if n % 40 == 39 {
                        log.stream(stream(producer)).cursor("reader").advance(SeqId(last.0 - 60)).unwrap();
                        log.stream(stream(producer)).purge_consumed().unwrap();
                    }
                    if done.load(Ordering::Relaxed) {
                        return;
                    }
                }
            });
        }
        let _guard = StopOnDrop(&done);
        for round in 0..sized(3, 12) {
            let target = dir.path().join(format!("copy{round}"));
            let before = log.committed();
            let source = if read_only { Log::open_read_only(&path).unwrap() } else { log.clone() };
            let report = source.snapshot(&target).unwrap();
            assert!(report.seq_id >= before, "{report:?}, {before} was committed");
            assert_dir_clean(&target);
            let copy = Log::open_read_only(&target).unwrap();
            for cursor in copy.cursors() {
                assert!(
                    cursor.seq_id <= report.seq_id && purge_seq_id(&copy, cursor.stream) <= cursor.seq_id
                );
            }
            snapshots.push((
                report.seq_id,
                read_all(&copy),
                (0..3).map(|n| purge_seq_id(&copy, stream(n))).collect::<Vec<_>>(),
            ));
        }
    });
    // Records that neither side has purged must be identical.
    let records = read_all(&log);
    for (seq_id, copied, points) in snapshots {
        let is_live =
            |record: &&Record| record.seq_id <= seq_id && record.seq_id > purge_seq_id(&log, record.stream);
        let expected: Vec<_> = records.iter().filter(is_live).collect();
        let actual: Vec<_> = copied.iter().filter(is_live).collect();
        assert!(expected == actual, "up to {seq_id}: {} records, expected {}", actual.len(), expected.len());
        for (n, point) in points.into_iter().enumerate() {
            let stream_records = copied.iter().filter(|record| record.stream == stream(n as u128));
            let offsets: Vec<_> = stream_records.clone().map(|record| record.log_offset.0).collect();
            assert!(offsets.windows(2).all(|pair| pair[0] + 1 == pair[1]), "stream {n}: {offsets:?}");
            assert!(stream_records.clone().all(|record| record.seq_id > point));
        }
    }
}

#[test]
fn writer_snapshot_is_consistent_under_load() {
    snapshot_under_load(&small_options(), false);
    snapshot_under_load(&small_options().recycle(false), false);
    snapshot_under_load(&buffered_options(), false);
}

#[test]
fn follower_snapshot_is_consistent_under_load() {
    snapshot_under_load(&small_options(), true);
    snapshot_under_load(&small_options().recycle(false), true);
    snapshot_under_load(&buffered_options(), true);
}

#[test]
fn empty_and_fully_purged_logs_can_be_copied() {
    let dir = tempfile::tempdir().unwrap();
    let log = small_options().open(dir.path().join("log")).unwrap();
    let target = dir.path().join("copy");
    assert_eq!(log.snapshot(&target).unwrap().seq_id, SeqId(0));
    assert_dir_clean(&target);
    for n in 0..60 {
        log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap();
    }
    log.stream(stream(1)).delete().unwrap();
    let target = dir.path().join("second");
    let report = log.snapshot(&target).unwrap();
    assert_dir_clean(&target);
    let copy = small_options().open(&target).unwrap();
    assert!(read_all(&copy).is_empty() && copy.committed() == report.seq_id);
    let next = copy.stream(stream(1)).append(["next"]).unwrap();
    assert!(next.first_seq_id > report.seq_id && next.first_log_offset == LogOffset(61), "{next:?}");
}

#[test]
fn memory_log_can_be_copied() {
    let log = open(&small_options(), &MemoryStorage::new());
    for n in 0..60 {
        log.stream(stream(n % 3)).append(batch(n as u64, 2, 2_000)).unwrap();
    }
    let copy = MemoryStorage::new();
    let report = log.snapshot_to(&copy).unwrap();
    assert!(report.written_bytes >= report.bytes - 128, "{report:?}");
    assert_no_findings(&copy);
    assert!(read_all(&open(&small_options(), &copy)) == read_all(&log));
    assert!(matches!(log.snapshot_to(&copy), Err(Error::InvalidDestination { .. })));
    // The destination can also be a directory.
    let dir = tempfile::tempdir().unwrap();
    log.snapshot(dir.path().join("copy")).unwrap();
    assert!(read_all(&Log::open_read_only(dir.path().join("copy")).unwrap()) == read_all(&log));
    log.close().unwrap();
    assert!(matches!(log.snapshot_to(&MemoryStorage::new()), Err(Error::Closed)));
}

#[test]
fn files_are_copied_without_hard_link_support() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(DiskStorage::create(dir.path().join("log")).unwrap());
    let log =
        small_options().open_storage(Arc::new(HookedStorage::around(disk, no_hook(), no_hook()))).unwrap();
    for n in 0..60 {
        log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap();
    }
    let copy = dir.path().join("copy");
    let report = log.snapshot(&copy).unwrap();
    assert!(report.written_bytes > 200_000, "{report:?}");
    assert_dir_clean(&copy);
    assert!(read_all(&Log::open_read_only(&copy).unwrap()) == read_all(&log));
}

/// The segment's first write fails, and the retry fails too, after it has replaced the file.
#[test]
fn succeeds_after_segment_creation_failed_twice() {
    let writes = AtomicU64::new(0);
    let before = move |operation: &str, file: &str| {
        let fails = match operation {
            // The first write is the segment header and the second is the frame.
            "write" => writes.fetch_add(1, Ordering::SeqCst) == 1,
            "open" if file.ends_with(".segment") => {
                writes.compare_exchange(3, 4, Ordering::SeqCst, Ordering::SeqCst).is_ok()
            }
            _ => false,
        };
        if fails { Err(io::Error::other("injected failure")) } else { Ok(()) }
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), no_hook());
    let log = manual_options().open_storage(Arc::new(storage)).unwrap();
    (0..2).for_each(|n| assert!(log.stream(stream(1)).append(batch(n, 1, 9)).is_err()));
    let dir = tempfile::tempdir().unwrap();
    log.snapshot(dir.path().join("copy")).unwrap();
}

#[test]
fn copy_gets_new_id_on_first_writable_open() {
    let dir = tempfile::tempdir().unwrap();
    let log = small_options().open(dir.path().join("log")).unwrap();
    log.stream(stream(1)).append(batch(0, 10, 100)).unwrap();
    assert!(log.admin().origin().is_none());
    let copy = dir.path().join("copy");
    let report = log.snapshot(&copy).unwrap();

    let follower = Log::open_read_only(&copy).unwrap();
    assert_eq!(follower.id(), log.id());
    let origin = follower.admin().origin().unwrap();
    assert_eq!((Some(origin.log_id), origin.seq_id), (log.id(), report.seq_id));

    let writer = small_options().open(&copy).unwrap();
    let copy_id = writer.id();
    assert!(copy_id.is_some() && copy_id != log.id());
    assert_eq!(writer.admin().origin(), Some(origin));
    writer.stream(stream(1)).append(["more"]).unwrap();
    drop(writer);
    for _ in 0..2 {
        assert_eq!(small_options().open(&copy).unwrap().id(), copy_id);
        assert_eq!(Log::open_read_only(&copy).unwrap().id(), copy_id);
    }
    // Take a copy of the copy, and a second copy of the original.
    let second = dir.path().join("second");
    let other = dir.path().join("other");
    Log::open_read_only(&copy).unwrap().snapshot(&second).unwrap();
    log.snapshot(&other).unwrap();
    let second = small_options().open(&second).unwrap();
    let other = small_options().open(&other).unwrap();
    assert_eq!(second.admin().origin().map(|origin| origin.log_id), copy_id);
    let ids = [log.id(), copy_id, second.id(), other.id()];
    assert!((0..4).all(|a| (0..a).all(|b| ids[a] != ids[b])), "{ids:?}");
}

#[test]
fn corrupt_origin_file_changes_id_and_keeps_records() {
    let dir = tempfile::tempdir().unwrap();
    let log = small_options().open(dir.path().join("log")).unwrap();
    log.stream(stream(1)).append(batch(0, 10, 100)).unwrap();
    for repaired in [false, true] {
        let copy = dir.path().join(format!("copy {repaired}"));
        log.snapshot(&copy).unwrap();
        let copy_id = small_options().open(&copy).unwrap().id();
        let mut bytes = fs::read(copy.join("ORIGIN")).unwrap();
        bytes[40] ^= 1;
        fs::write(copy.join("ORIGIN"), bytes).unwrap();
        assert_eq!(Log::open_read_only(&copy).unwrap().id(), None);
        let storage = || DiskStorage::existing(&copy).unwrap();
        let verify = || check::verify_storage(&storage(), &mut |_| {}).unwrap();
        let report = verify();
        assert!(!report.is_clean() && report.findings.iter().all(|finding| finding.file == "ORIGIN"));
        if repaired {
            let damaged = dir.path().join("damaged");
            fs::rename(&copy, &damaged).unwrap();
            assert_eq!(check::repair(&damaged, &copy, &mut |_| {}).unwrap().streams, []);
            assert!(verify().is_clean());
        }
        let reopened = small_options().open(&copy).unwrap();
        assert!(reopened.id().is_some() && reopened.id() != copy_id && reopened.id() != log.id());
        assert!(read_all(&reopened) == read_all(&log));
        drop(reopened);
        assert!(verify().is_clean());
    }
}
