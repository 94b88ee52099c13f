//! Segments without their dead records: the space comes back, nothing of them is left, and all others are as they
//! were, for readers that stand in the middle of it too.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stratalog::storage::{Access, DiskStorage, MemoryStorage, Storage};
use stratalog::{
    Batch, CompactOptions, Durability, Error, Log, LogOffset, Maintenance, Options, ReadMode, Record, SeqId,
    check,
};
use testkit::{abandon, all, all_of, buffered, open, small, stream};

/// What is searched for afterwards.
fn secret(collection: u128, n: u64) -> Vec<u8> {
    format!("document {n} of collection-{collection}-end;").repeat(24).into_bytes()
}

/// `rounds` times a record of each of so many collections.
fn interleaved(log: &Log, collections: u128, rounds: u64) {
    for n in 0..rounds {
        for collection in 1..=collections {
            log.append(stream(collection), &Batch::one(&secret(collection, n))).unwrap();
        }
    }
}

fn files(storage: &dyn Storage) -> BTreeMap<String, Vec<u8>> {
    let read = |name: String| {
        let file = storage.open(&name, Access::Read).unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        let read = file.read_at(&mut bytes, 0).unwrap();
        assert_eq!(read, bytes.len());
        (name, bytes)
    };
    storage.list().unwrap().into_iter().map(|entry| read(entry.name)).collect()
}

/// The collections of which something is left in any file.
fn found_in(storage: &dyn Storage) -> Vec<u128> {
    let mut found: Vec<u128> = Vec::new();
    for bytes in files(storage).values() {
        for (at, _) in bytes.windows(11).enumerate().filter(|(_, window)| *window == b"collection-") {
            let digits = bytes[at + 11..].iter().take_while(|byte| byte.is_ascii_digit());
            found.push(digits.fold(0, |number, digit| number * 10 + u128::from(digit - b'0')));
        }
    }
    found.sort_unstable();
    found.dedup();
    found
}

#[track_caller]
fn assert_clean(storage: &dyn Storage) {
    let report = check::verify(storage, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{:?}", report.findings);
}

#[test]
fn of_a_hundred_collections_the_deleted_ones_leave_the_disk() {
    for recycle in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let segment_bytes = 256 << 10;
        let options = Options::new().segment_bytes(segment_bytes).recycle(recycle);
        let log = options.open(dir.path()).unwrap();
        interleaved(&log, 100, 24);
        let kept = all_of(&log, stream(7));
        for deleted in (1..=100).filter(|collection| *collection != 7) {
            log.delete_stream(stream(deleted)).unwrap();
        }
        let storage = DiskStorage::existing(dir.path()).unwrap();
        assert_eq!(found_in(&storage).len(), 100);
        let report = log.compact(&CompactOptions::new()).unwrap();
        assert!(report.rewritten > 4 && report.merged > 0, "{report:?}");
        assert_eq!(found_in(&storage), [7], "recycle: {recycle}");
        let live: u64 = kept.iter().map(|record| record.payload.len() as u64).sum();
        let mut files = files(&storage);
        files.remove("stratalog.reserve");
        let files: u64 = files.values().map(|bytes| bytes.len() as u64).sum();
        assert!(files <= live + 2 * segment_bytes + (32 << 10), "{files} bytes for {live}: {report:?}");
        assert!(report.bytes_after <= files && report.bytes_before > 8 * live, "{report:?}");

        assert_eq!(all_of(&log, stream(7)), kept);
        assert_eq!(all(&log), kept);
        let next = log.append(stream(7), &Batch::one(b"next")).unwrap();
        assert_eq!(next.first_log_offset, LogOffset(25));
        assert_eq!(log.append(stream(8), &Batch::one(b"next")).unwrap().first_log_offset, LogOffset(25));
        assert_clean(&storage);
        log.close().unwrap();
        assert_clean(&storage);
        let log = options.open(dir.path()).unwrap();
        assert_eq!(all_of(&log, stream(7))[..24], kept);
        assert_eq!(found_in(&storage), [7]);
    }
}

#[test]
fn a_second_compaction_finds_nothing_to_do() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    interleaved(&log, 4, 100);
    log.delete_stream(stream(2)).unwrap();
    assert!(log.compact(&CompactOptions::new()).unwrap().rewritten > 0);
    // The next segment is prepared meanwhile.
    let is_part = |name: &String| !name.starts_with("spare");
    let names = |storage: &MemoryStorage| files(storage).into_keys().filter(is_part).collect::<Vec<_>>();
    let before = names(&storage);
    assert_eq!(log.compact(&CompactOptions::new()).unwrap().rewritten, 0);
    assert_eq!(names(&storage), before);
}

#[test]
fn a_log_that_is_closed_right_after_it_leaves_nothing_for_the_next() {
    let storage = MemoryStorage::new();
    let options = small().maintenance(Maintenance::Caller);
    let log = open(&options, &storage);
    interleaved(&log, 4, 100);
    log.close().unwrap();
    // Each in a session of its own, as the command line does it.
    for deleted in 2..=4 {
        let log = open(&options, &storage);
        log.delete_stream(stream(deleted)).unwrap();
        log.close().unwrap();
    }
    let compact = || {
        let log = open(&options, &storage);
        let report = log.compact(&CompactOptions::new()).unwrap();
        log.close().unwrap();
        (report, files(&storage).into_keys().collect::<Vec<_>>())
    };
    let (first, left) = compact();
    let (second, still_left) = compact();
    assert!(first.rewritten > 0 && second.rewritten == 0 && second.freed == 0, "{first:?}, {second:?}");
    assert_eq!(left, still_left);
}

#[test]
fn a_segment_with_less_than_the_dead_share_stays() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    interleaved(&log, 4, 100);
    log.delete_stream(stream(2)).unwrap();
    assert_eq!(log.compact(&CompactOptions::new().min_garbage_ratio(0.4)).unwrap().rewritten, 0);
    assert!(found_in(&storage).contains(&2));
    log.delete_stream(stream(3)).unwrap();
    assert!(log.compact(&CompactOptions::new().min_garbage_ratio(0.4)).unwrap().rewritten > 0);
    assert_eq!(found_in(&storage), [1, 4]);
    for share in [-0.1, 1.1, f64::NAN] {
        let refused = log.compact(&CompactOptions::new().min_garbage_ratio(share));
        assert!(
            matches!(&refused, Err(Error::OutOfRange { name, .. }) if &**name == "min_garbage_ratio"),
            "{refused:?}"
        );
    }
}

/// A batch of which a part is purged keeps the rest, and every number.
#[test]
fn what_a_purge_leaves_of_a_batch_stays_as_it_was() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    let mut batch = Batch::new();
    (0..10).for_each(|n| batch.push(&secret(1, n)));
    for _ in 0..5 {
        log.append(stream(1), &batch).unwrap();
        log.append(stream(2), &batch).unwrap();
    }
    log.purge(stream(1), SeqId(45)).unwrap();
    let (whole, first) = (all(&log), all_of(&log, stream(1)));
    assert_eq!(first[0].log_offset, LogOffset(26));
    assert!(log.compact(&CompactOptions::new()).unwrap().rewritten > 0);
    assert_eq!((all(&log), all_of(&log, stream(1))), (whole, first));
    assert!(matches!(log.record(SeqId(45)), Err(Error::Gone { .. })));
    assert_eq!(log.record(SeqId(46)).unwrap().unwrap().log_offset, LogOffset(26));
    assert!(matches!(log.record_at(stream(1), LogOffset(25)), Err(Error::Purged { .. })));
    let by_seq: Vec<Record> =
        log.stream_reader_by_seq_id(stream(1), SeqId(46)..).unwrap().map(Result::unwrap).collect();
    assert_eq!(by_seq, all_of(&log, stream(1)));
    let from_a_hole: Vec<Record> = log.reader(SeqId(30)..=SeqId(47)).unwrap().map(Result::unwrap).collect();
    assert_eq!(from_a_hole.iter().map(|record| record.seq_id.0).collect::<Vec<_>>(), {
        let of_second = (31..=40).filter(|_| true);
        of_second.chain(46..=47).collect::<Vec<u64>>()
    });
}

#[test]
fn readers_in_the_middle_of_it_see_every_record_once() {
    for mode in [ReadMode::Mapped, ReadMode::Positioned] {
        let dir = tempfile::tempdir().unwrap();
        let options = small().read_mode(mode);
        let log = options.open(dir.path()).unwrap();
        interleaved(&log, 10, 80);
        [2, 4, 5, 6, 7, 8, 9].into_iter().for_each(|gone| log.delete_stream(stream(gone)).unwrap());
        log.append(stream(1), &Batch::one(b"later")).unwrap();
        let (whole, one) = (all(&log), all_of(&log, stream(3)));
        let beside = options.open_read_only(dir.path()).unwrap();
        // One reader for each place at which it may stand.
        let mut readers: Vec<_> = [&log, &beside]
            .into_iter()
            .flat_map(|log| (0..whole.len()).step_by(7).map(move |at| (log, at)))
            .map(|(log, at)| {
                let mut reader = log.reader(..).unwrap();
                let seen: Vec<Record> = reader.by_ref().take(at).map(Result::unwrap).collect();
                let mut of_one = log.stream_reader(stream(3), ..).unwrap();
                let seen_of_one: Vec<Record> = of_one.by_ref().take(at / 2).map(Result::unwrap).collect();
                (reader, seen, of_one, seen_of_one)
            })
            .collect();
        let report = log.compact(&CompactOptions::new()).unwrap();
        assert!(report.merged > 3, "{report:?}");
        for (reader, seen, of_one, seen_of_one) in &mut readers {
            seen.extend(reader.map(Result::unwrap));
            // A follower may not have been told of the last commit.
            assert_eq!(seen[..], whole[..seen.len()]);
            assert!(seen.len() + 1 >= whole.len(), "{} of {}", seen.len(), whole.len());
            seen_of_one.extend(of_one.map(Result::unwrap));
            assert_eq!(*seen_of_one, one);
        }
        assert_eq!(all_of(&beside, stream(3)), one);
        let fresh = options.open_read_only(dir.path()).unwrap();
        assert_eq!(all_of(&fresh, stream(3)), one);
    }
}

#[test]
fn damage_is_left_where_it_is_and_said() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    interleaved(&log, 3, 200);
    log.delete_stream(stream(2)).unwrap();
    log.close().unwrap();
    let names: Vec<String> = files(&storage).into_keys().filter(|name| name.ends_with(".segment")).collect();
    let file = storage.open(&names[3], Access::Write).unwrap();
    file.write_at(b"!", 9_000).unwrap();
    let log = open(&small(), &storage);
    let report = log.compact(&CompactOptions::new()).unwrap();
    assert!(report.rewritten > 3 && report.corrupt_segments.len() == 1, "{report:?}");
    assert!(report.corrupt_segments[0].contains(&names[3]), "{report:?}");
    let found = check::verify(&storage, &mut |_| {}).unwrap();
    assert!(found.findings.iter().any(|finding| finding.file == names[3]), "{:?}", found.findings);

    // What a repair loses then stays lost, and said, in the next compaction too.
    log.close().unwrap();
    check::repair(Arc::new(storage.clone())).unwrap();
    assert_clean(&storage);
    let log = open(&small(), &storage);
    let gone = |log: &Log| -> Vec<String> {
        log.reader(..).unwrap().filter_map(Result::err).map(|error| error.to_string()).collect()
    };
    let before = gone(&log);
    assert!(!before.is_empty());
    log.delete_stream(stream(3)).unwrap();
    // The repair kept the damaged file as it was.
    let report = log.compact(&CompactOptions::new().remove_quarantined(true)).unwrap();
    assert!(report.corrupt_segments.is_empty(), "{report:?}");
    assert!(!gone(&log).is_empty());
    assert_eq!(found_in(&storage), [1]);
    assert_clean(&storage);
}

#[test]
fn what_a_recovery_cut_out_is_named_and_goes_if_asked() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    interleaved(&log, 2, 10);
    abandon(log);
    let aside = "00000000000000000001-9000.aside";
    storage.create(aside, 64).unwrap().write_at(&secret(2, 1)[..64], 0).unwrap();
    let storage = storage.copy().unwrap();
    let log = open(&small(), &storage);
    log.delete_stream(stream(2)).unwrap();
    assert_eq!(log.compact(&CompactOptions::new()).unwrap().quarantined, [aside]);
    assert_eq!(found_in(&storage), [1, 2]);
    assert!(log.compact(&CompactOptions::new().remove_quarantined(true)).unwrap().quarantined.is_empty());
    assert_eq!(found_in(&storage), [1]);
}

#[test]
fn appends_purges_readers_and_followers_go_on_beside_it() {
    for durability in [Durability::Sync, Durability::Buffered] {
        let dir = tempfile::tempdir().unwrap();
        let options = small().durability(durability);
        let log = options.open(dir.path()).unwrap();
        interleaved(&log, 2, 1);
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for n in 1..600 {
                    for collection in 1..=2 {
                        log.append(stream(collection), &Batch::one(&secret(collection, n))).unwrap();
                    }
                    if n % 40 == 0 {
                        let upto = log.stream(stream(2)).unwrap().unwrap().last_seq_id;
                        log.purge(stream(2), SeqId(upto.0 - 20)).unwrap();
                    }
                }
                stop.store(true, Ordering::Relaxed);
            });
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    log.compact(&CompactOptions::new()).unwrap();
                }
            });
            for open_again in [false, true] {
                let (log, dir, options, stop) = (&log, dir.path(), &options, &stop);
                scope.spawn(move || read_for_ever(log, dir, options, stop, open_again));
            }
        });
        let left = all_of(&log, stream(1));
        assert_eq!(left.len(), 600);
        assert_clean(&DiskStorage::existing(dir.path()).unwrap());
    }
}

/// Stream 1 has every record that is committed, in each log that shows it.
fn read_for_ever(log: &Log, dir: &Path, options: &Options, stop: &AtomicBool, open_again: bool) {
    let mut follower = options.open_read_only(dir).unwrap();
    while !stop.load(Ordering::Relaxed) {
        if open_again {
            follower = options.open_read_only(dir).unwrap();
        } else {
            follower.refresh().unwrap();
        }
        for log in [log, &follower] {
            for (due, record) in (0..).zip(log.stream_reader(stream(1), ..).unwrap()) {
                let record = record.unwrap();
                assert!(record.payload == secret(1, due), "{}", record.log_offset);
            }
            let mut last = 0;
            for record in log.reader(..).unwrap() {
                let record = record.unwrap();
                assert!(record.seq_id.0 > last);
                last = record.seq_id.0;
            }
        }
    }
}

#[test]
fn a_thousand_sessions_of_one_record_leave_a_few_files() {
    let options = buffered().segment_bytes(2 << 20);
    for closed in [true, false] {
        let mut storage = MemoryStorage::new();
        let sessions = if closed { 1_000 } else { 60 };
        for n in 0..sessions {
            let log = open(&options, &storage);
            log.append(stream(1 + u128::from(n % 3 == 0)), &Batch::one(&secret(1, n))).unwrap();
            if closed {
                log.close().unwrap();
            } else {
                log.sync().unwrap();
                // The process is killed once what it began is done.
                log.run_maintenance().unwrap();
                abandon(log);
                storage = storage.copy().unwrap();
            }
        }
        let left = files(&storage);
        assert!(left.len() < 48, "{} files: {:?}", left.len(), left.keys());
        let bytes: u64 = left.values().map(|bytes| bytes.len() as u64).sum();
        assert!(!closed || bytes < 4 << 20, "{bytes}");
        assert_clean(&storage);
        let log = open(&options, &storage);
        assert_eq!(all(&log).len(), sessions as usize);
        assert_eq!(all(&log).last().unwrap().seq_id.0, sessions);
        // Without a checkpoint too: nothing was left out.
        log.close().unwrap();
        ["checkpoint-0", "checkpoint-1"].into_iter().for_each(|name| storage.remove(name).unwrap());
        assert_eq!(all(&open(&options, &storage)).len(), sessions as usize);
    }
}

#[test]
fn a_closed_log_has_no_spare_that_is_larger_than_itself() {
    let dir = tempfile::tempdir().unwrap();
    for n in 0..6 {
        let log = Log::open(dir.path()).unwrap();
        log.append(stream(1), &Batch::one(&secret(1, n))).unwrap();
        // Time for the next segment to be made ready.
        std::thread::sleep(std::time::Duration::from_millis(30));
        log.close().unwrap();
    }
    let files = files(&DiskStorage::existing(dir.path()).unwrap());
    let spare = files.get("spare").map_or(0, Vec::len);
    let others: usize = files.iter().filter(|(name, _)| *name != "spare").map(|(_, bytes)| bytes.len()).sum();
    assert!(spare <= others, "{spare} bytes beside {others}");
}

/// `verify` takes no lock, so files get others in their places while it reads them.
#[test]
fn a_check_beside_it_finds_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let log = small().open(dir.path()).unwrap();
    let storage = DiskStorage::existing(dir.path()).unwrap();
    interleaved(&log, 4, 60);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0..20 {
                interleaved(&log, 4, 12);
                log.delete_stream(stream(1 + n % 3)).unwrap();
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
fn a_snapshot_beside_it_is_the_log_at_one_moment() {
    let dir = tempfile::tempdir().unwrap();
    let log = small().open(dir.path()).unwrap();
    interleaved(&log, 4, 60);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0..20 {
                interleaved(&log, 4, 12);
                log.delete_stream(stream(2 + n % 3)).unwrap();
                log.compact(&CompactOptions::new()).unwrap();
                // A snapshot gives up if segments change each time that it looks.
                std::thread::sleep(std::time::Duration::from_millis(60));
            }
            stop.store(true, Ordering::Relaxed);
        });
        while !stop.load(Ordering::Relaxed) {
            let committed = log.committed();
            let copy = MemoryStorage::new();
            let report = log.snapshot_to(&copy).unwrap();
            assert!(report.seq_id >= committed);
            assert_clean(&copy);
            let copy = open(&small(), &copy);
            let (kept, now) = (all_of(&copy, stream(1)), all_of(&log, stream(1)));
            assert_eq!(kept, now[..kept.len()]);
            assert_eq!(all(&copy).iter().filter(|record| record.stream == stream(1)).count(), kept.len());
        }
    });
}
