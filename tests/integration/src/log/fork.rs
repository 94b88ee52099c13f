//! A stream that begins with the records of another one: the same records, and from then on two streams.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{
    Batch, CompactOptions, Error, Log, LogOffset, Maintenance, Options, Record, SeqId, StreamId, check,
};
use testkit::wrapped::{HookedStorage, nothing};
use testkit::{all, all_of, batch, buffered, open, payload, small, stream};

const FIRST: LogOffset = LogOffset(1);

fn verified(storage: &dyn Storage, when: &str) {
    let report = check::verify(storage, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{when}: {report:#?}");
}

/// The log as it is, beside a writer, as a kill leaves it, as a copy, and opened again after a clean close.
fn each_way(options: &Options, storage: &MemoryStorage, log: Log, mut look: impl FnMut(&Log, &str)) {
    look(&log, "live");
    verified(storage, "live");
    log.run_maintenance().unwrap();
    let follower = options.open_storage_read_only(Arc::new(storage.clone())).unwrap();
    let _witness = log.append(stream(99), &batch(0, 1, 9)).unwrap();
    follower.refresh().unwrap();
    look(&follower, "followed");
    let killed = storage.copy().unwrap();
    look(&open(options, &killed), "killed");
    verified(&killed, "killed");
    log.close().unwrap();
    verified(storage, "closed");
    look(&open(options, storage), "closed");
}

/// What a stream has: log_offset, SeqId and payload.
fn held(log: &Log, id: StreamId) -> Vec<(u64, u64, Vec<u8>)> {
    let held = |record: Record| {
        assert_eq!(record.stream, id);
        (record.log_offset.0, record.seq_id.0, record.payload.to_vec())
    };
    all_of(log, id).into_iter().map(held).collect()
}

fn offsets(log: &Log, id: StreamId) -> Vec<u64> {
    held(log, id).into_iter().map(|(offset, ..)| offset).collect()
}

/// A source of 9 records in batches of three, between those of another stream.
fn filled(log: &Log) {
    for n in 0..3 {
        log.append(stream(1), &batch(n * 3 + 1, 3, 900)).unwrap();
        log.append(stream(7), &batch(n, 1, 20)).unwrap();
    }
}

#[test]
fn a_fork_has_the_same_records_and_then_both_go_their_own_ways() {
    for options in [small(), buffered()] {
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        filled(&log);
        assert_eq!(log.fork(stream(1), stream(2), FIRST).unwrap(), LogOffset(9));
        let shared = held(&log, stream(1));
        assert_eq!((shared.len(), held(&log, stream(2))), (9, shared.clone()));
        let own = log.append(stream(2), &batch(100, 2, 30)).unwrap();
        assert_eq!(own.first_log_offset, LogOffset(10));
        log.append(stream(1), &batch(200, 3, 30)).unwrap();
        each_way(&options, &storage, log, |log, when| {
            let (source, fork) = (held(log, stream(1)), held(log, stream(2)));
            assert_eq!((&source[..9], &fork[..9]), (&shared[..], &shared[..]), "{when}");
            assert_eq!((source.len(), fork.len()), (12, 11), "{when}");
            assert_eq!(fork[9].2, payload(100, 30), "{when}");
            for (offset, seq_id, bytes) in fork {
                let record = log.record_at(stream(2), LogOffset(offset)).unwrap().unwrap();
                assert_eq!((record.seq_id.0, &record.payload[..]), (seq_id, &bytes[..]), "{when}");
                let from = log.stream_reader_by_seq_id(stream(2), SeqId(seq_id)..).unwrap().next().unwrap();
                assert_eq!(from.unwrap().log_offset, LogOffset(offset), "{when}");
            }
            let known = log.stream(stream(2)).unwrap().unwrap();
            assert_eq!((known.first_seq_id, known.last_log_offset), (SeqId(1), LogOffset(11)), "{when}");
            assert_eq!(
                log.streams().unwrap().iter().find(|of| of.stream == stream(2)),
                Some(&known),
                "{when}"
            );
            // The whole log has each record once.
            assert!(all(log).windows(2).all(|two| two[0].seq_id < two[1].seq_id), "{when}");
        });
    }
}

#[test]
fn a_fork_begins_where_it_is_asked_to() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    filled(&log);
    log.purge(stream(1), log.record_at(stream(1), LogOffset(2)).unwrap().unwrap().seq_id).unwrap();
    for (target, from, first) in [(20, 0, 3), (21, 3, 3), (22, 5, 5), (23, 9, 9), (24, 10, 10)] {
        assert_eq!(log.fork(stream(1), stream(target), LogOffset(from)).unwrap(), LogOffset(9), "{from}");
        assert_eq!(offsets(&log, stream(target)), (first..=9).collect::<Vec<_>>(), "{from}");
        assert_eq!(log.append(stream(target), &Batch::one(b"next")).unwrap().first_log_offset, LogOffset(10));
    }
    let error = log.fork(stream(1), stream(25), LogOffset(11)).unwrap_err();
    assert!(matches!(error, Error::OutOfRange { .. }) && error.to_string().contains("up to 10"), "{error}");
    each_way(&small(), &storage, log, |log, when| {
        assert_eq!(offsets(log, stream(22)), [5, 6, 7, 8, 9, 10], "{when}");
        assert_eq!(offsets(log, stream(24)), [10], "{when}");
        let purged = log.record_at(stream(22), LogOffset(4));
        assert!(matches!(purged, Err(Error::Purged { log_offset: LogOffset(4), .. })), "{when}: {purged:?}");
    });
}

#[test]
fn a_target_that_exists_is_refused_and_a_source_without_records_is_fine() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    filled(&log);
    log.advance_cursor(stream(3), "reader", SeqId(1)).unwrap();
    log.append(stream(4), &Batch::one(b"gone")).unwrap();
    log.delete_stream(stream(4)).unwrap();
    log.fork(stream(1), stream(5), LogOffset(10)).unwrap();
    let before = log.committed();
    for target in [1, 3, 4, 5, 7] {
        let refused = log.fork(stream(1), stream(target), FIRST);
        assert!(
            matches!(refused, Err(Error::StreamExists { stream: of }) if of == stream(target)),
            "{refused:?}"
        );
    }
    for _ in 0..2 {
        assert_eq!(log.fork(stream(50), stream(51), FIRST).unwrap(), LogOffset(0));
    }
    assert_eq!(log.committed(), before);
    assert_eq!(log.append(stream(51), &Batch::one(b"first")).unwrap().first_log_offset, FIRST);
}

#[test]
fn cursors_stand_in_the_fork_where_they_stood_in_the_source() {
    let storage = MemoryStorage::new();
    let log = open(&small(), &storage);
    filled(&log);
    let seq_id = |offset| log.record_at(stream(1), LogOffset(offset)).unwrap().unwrap().seq_id;
    log.advance_cursor(stream(1), "slow", seq_id(2)).unwrap();
    log.advance_cursor(stream(1), "quick", seq_id(7)).unwrap();
    log.fork(stream(1), stream(2), LogOffset(5)).unwrap();
    // Also those of a stream that has no records yet.
    log.advance_cursor(stream(60), "early", SeqId(3)).unwrap();
    log.fork(stream(60), stream(61), FIRST).unwrap();
    log.advance_cursor(stream(1), "slow", seq_id(9)).unwrap();
    each_way(&small(), &storage, log, |log, when| {
        let at = |id, name: &str| log.cursor(stream(id), name).map(|cursor| cursor.log_offset.0);
        assert_eq!((at(2, "slow"), at(2, "quick"), at(1, "slow")), (Some(4), Some(7), Some(9)), "{when}");
        assert_eq!((at(61, "early"), log.backlog(stream(2), "quick")), (Some(0), 2), "{when}");
        assert!(log.overrun_cursors().is_empty(), "{when}");
    });
}

/// One of each: the source, a fork, and a fork of that, purged in every order.
#[test]
fn what_one_purges_the_others_still_have() {
    for order in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]] {
        let options = small().maintenance(Maintenance::Caller);
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        filled(&log);
        log.fork(stream(1), stream(2), FIRST).unwrap();
        log.append(stream(2), &batch(300, 2, 900)).unwrap();
        log.append(stream(1), &batch(400, 1, 900)).unwrap();
        log.fork(stream(2), stream(3), LogOffset(3)).unwrap();
        log.append(stream(3), &batch(500, 1, 900)).unwrap();
        let mut expected: Vec<_> = [1, 2, 3].map(|id| (id, held(&log, stream(id)))).into();
        assert_eq!(expected.iter().map(|(_, held)| held.len()).collect::<Vec<_>>(), [10, 11, 10]);
        for gone in order {
            log.delete_stream(stream(gone)).unwrap();
            expected.retain(|(id, _)| *id != gone);
            log.compact(&CompactOptions::default()).unwrap();
            let check = |log: &Log, when: &str| {
                assert_eq!(held(log, stream(gone)), [], "{order:?}, {when}");
                for (id, expected) in &expected {
                    assert_eq!(
                        held(log, stream(*id)),
                        *expected,
                        "{order:?}, stream {id} after {gone}, {when}"
                    );
                }
            };
            check(&log, "live");
            verified(&storage, &format!("{order:?} after {gone}"));
            let killed = storage.copy().unwrap();
            check(&open(&options, &killed), "killed");
        }
        let bytes = |text: &str| {
            let of = |name: &str| {
                let file = storage.open(name, stratalog::storage::Access::Read).unwrap();
                let mut bytes = vec![0; file.size().unwrap() as usize];
                file.read_at(&mut bytes, 0).unwrap();
                bytes.windows(text.len()).any(|window| window == text.as_bytes())
            };
            storage.list().unwrap().iter().any(|entry| of(&entry.name))
        };
        assert!(!bytes("record 5 ") && !bytes("record 300 "), "{order:?}: dead records are left");
    }
}

/// The table of streams is taken first. The purge of the fork comes after that, and the fork itself is forgotten with it.
#[test]
fn a_checkpoint_beside_a_fork_of_what_is_purged_can_be_read() {
    let (begun, storage) = (Arc::new(AtomicBool::new(true)), Arc::new(MemoryStorage::new()));
    let log = Arc::new(OnceLock::<Log>::new());
    let (once, forking) = (Arc::clone(&begun), Arc::clone(&log));
    let before = move |operation: &str, _file: &str| {
        if operation == "write" && !once.swap(true, Ordering::SeqCst) {
            let log = forking.get().unwrap().clone();
            std::thread::spawn(move || log.fork(stream(1), stream(2), LogOffset(4)).unwrap());
            // It is staged by then.
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    };
    let hooked = HookedStorage::around(storage.clone(), Arc::new(before), nothing());
    let opened = small().maintenance(Maintenance::Caller).open_storage(Arc::new(hooked)).unwrap();
    let log = log.get_or_init(|| opened);
    log.append(stream(1), &batch(0, 3, 100)).unwrap();
    log.purge(stream(1), SeqId(3)).unwrap();
    let _staged = log.submit(stream(3), &batch(3, 1, 100)).unwrap();
    begun.store(false, Ordering::SeqCst);
    log.checkpoint().unwrap();
    assert!(log.stream(stream(2)).unwrap().is_some(), "it was not forked meanwhile");
    assert!(log.directory_stats().unwrap().corrupt_checkpoints.is_empty());
}

#[test]
fn forks_of_forks_and_their_cursors_have_limits() {
    let log = open(&buffered().maintenance(Maintenance::Caller), &MemoryStorage::new());
    let refused = |from: u128, most: u64| match log.fork(stream(from), stream(9_999), FIRST) {
        Err(Error::Limit { limit, .. }) => assert_eq!(limit, most),
        other => panic!("expected a limit of {most}, found {other:?}"),
    };
    log.append(stream(0), &Batch::one(b"0")).unwrap();
    for n in 0..1_000 {
        log.fork(stream(n), stream(n + 1), FIRST).unwrap();
        log.append(stream(n + 1), &Batch::one(b"own")).unwrap();
    }
    refused(1_000, 1_000);
    assert_eq!(offsets(&log, stream(1_000)), (1..=1_001).collect::<Vec<_>>());
    for n in 0..=65_536 {
        log.advance_cursor(stream(0), &n.to_string(), SeqId(1)).unwrap();
    }
    refused(0, 65_536);
}
