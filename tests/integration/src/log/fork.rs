//! Tests for forks, which share a prefix of records with their source and then diverge.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use stratalog::storage::MemoryStorage;
use stratalog::{
    CompactOptions, Error, Log, LogOffset, Maintenance, Options, Record, Retention, SeqId, StreamId,
};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{
    assert_clean_with, batch, buffered_options, log_offsets, manual_options, open, open_follower, payload,
    read_all, read_files, read_stream, small_options, stream,
};

const FIRST: LogOffset = LogOffset(1);

/// Runs `check` on the live log, on a follower, after a kill, and after a clean close.
fn check_all_views(options: &Options, storage: &MemoryStorage, log: Log, mut check: impl FnMut(&Log, &str)) {
    check(&log, "live");
    assert_clean_with(storage, "live");
    log.run_maintenance().unwrap();
    let follower = open_follower(options, storage);
    // A follower sees a commit only once a later frame confirms it.
    log.stream(stream(99)).append(batch(0, 1, 9)).unwrap();
    follower.refresh().unwrap();
    check(&follower, "follower");
    let killed = storage.copy().unwrap();
    check(&open(options, &killed), "killed");
    assert_clean_with(&killed, "killed");
    log.close().unwrap();
    assert_clean_with(storage, "closed");
    check(&open(options, storage), "closed");
}

/// Returns the log offset, SeqId and payload of each record in a stream.
fn contents(log: &Log, id: StreamId) -> Vec<(u64, u64, Vec<u8>)> {
    let to_tuple = |record: Record| {
        assert_eq!(record.stream, id);
        (record.log_offset.0, record.seq_id.0, record.payload.to_vec())
    };
    read_stream(log, id).into_iter().map(to_tuple).collect()
}

/// Appends three batches of three records to stream 1, interleaved with another stream.
fn populate(log: &Log) {
    for n in 0..3 {
        log.stream(stream(1)).append(batch(n * 3 + 1, 3, 900)).unwrap();
        log.stream(stream(7)).append(batch(n, 1, 20)).unwrap();
    }
}

#[test]
fn fork_shares_prefix_then_diverges() {
    for options in [small_options(), buffered_options()] {
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        populate(&log);
        assert_eq!(log.stream(stream(1)).fork(stream(2), FIRST).unwrap(), LogOffset(9));
        let shared = contents(&log, stream(1));
        assert_eq!((shared.len(), contents(&log, stream(2))), (9, shared.clone()));
        let appended = log.stream(stream(2)).append(batch(100, 2, 30)).unwrap();
        assert_eq!(appended.first_log_offset, LogOffset(10));
        log.stream(stream(1)).append(batch(200, 3, 30)).unwrap();
        check_all_views(&options, &storage, log, |log, context| {
            let source = contents(log, stream(1));
            let fork = contents(log, stream(2));
            assert_eq!((&source[..9], &fork[..9]), (&shared[..], &shared[..]), "{context}");
            assert_eq!((source.len(), fork.len()), (12, 11), "{context}");
            assert_eq!(fork[9].2, payload(100, 30), "{context}");
            for (offset, seq_id, bytes) in fork {
                let record = log.stream(stream(2)).record(LogOffset(offset)).unwrap().unwrap();
                assert_eq!((record.seq_id.0, &record.payload[..]), (seq_id, &bytes[..]), "{context}");
                let first = log.stream(stream(2)).read(SeqId(seq_id)..).unwrap().next().unwrap();
                assert_eq!(first.unwrap().log_offset, LogOffset(offset), "{context}");
            }
            let stats = log.stream(stream(2)).stats().unwrap();
            assert_eq!((stats.first_seq_id, stats.last_log_offset), (SeqId(1), LogOffset(11)), "{context}");
            assert!(log.streams().contains(&stats), "{context}");
            // A log reader returns each shared record only once.
            assert!(read_all(log).windows(2).all(|pair| pair[0].seq_id < pair[1].seq_id), "{context}");
        });
    }
}

#[test]
fn fork_starts_at_requested_offset() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    populate(&log);
    log.stream(stream(1)).purge(log.stream(stream(1)).record(LogOffset(2)).unwrap().unwrap().seq_id).unwrap();
    for (target, from, first) in [(20, 0, 3), (21, 3, 3), (22, 5, 5), (23, 9, 9), (24, 10, 10)] {
        assert_eq!(
            log.stream(stream(1)).fork(stream(target), LogOffset(from)).unwrap(),
            LogOffset(9),
            "{from}"
        );
        assert_eq!(log_offsets(&log, stream(target)), (first..=9).collect::<Vec<_>>(), "{from}");
        assert_eq!(log.stream(stream(target)).append(["next"]).unwrap().first_log_offset, LogOffset(10));
    }
    let error = log.stream(stream(1)).fork(stream(25), LogOffset(11)).unwrap_err();
    assert!(matches!(error, Error::OutOfRange { .. }) && error.to_string().contains("at most 10"), "{error}");
    check_all_views(&small_options(), &storage, log, |log, context| {
        assert_eq!(log_offsets(log, stream(22)), [5, 6, 7, 8, 9, 10], "{context}");
        assert_eq!(log_offsets(log, stream(24)), [10], "{context}");
        let purged = log.stream(stream(22)).record(LogOffset(4));
        assert!(
            matches!(purged, Err(Error::Purged { log_offset: LogOffset(4), .. })),
            "{context}: {purged:?}"
        );
    });
}

#[test]
fn existing_target_is_rejected_and_empty_source_is_allowed() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    populate(&log);
    log.stream(stream(3)).cursor("reader").advance(SeqId(1)).unwrap();
    log.stream(stream(4)).append(["gone"]).unwrap();
    log.stream(stream(4)).delete().unwrap();
    log.stream(stream(1)).fork(stream(5), LogOffset(10)).unwrap();
    let before = log.committed();
    for target in [1, 3, 4, 5, 7] {
        let result = log.stream(stream(1)).fork(stream(target), FIRST);
        assert!(
            matches!(&result, Err(Error::StreamExists { stream: name }) if name.id() == stream(target)),
            "{result:?}"
        );
    }
    for _ in 0..2 {
        assert_eq!(log.stream(stream(50)).fork(stream(51), FIRST).unwrap(), LogOffset(0));
    }
    assert_eq!(log.committed(), before);
    assert_eq!(log.stream(stream(51)).append(["first"]).unwrap().first_log_offset, FIRST);
}

/// Deletes a source, its fork, and a fork of that fork, in every order.
#[test]
fn shared_records_live_until_last_stream_is_deleted() {
    for order in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]] {
        let options = manual_options();
        let storage = MemoryStorage::new();
        let log = open(&options, &storage);
        populate(&log);
        log.stream(stream(1)).fork(stream(2), FIRST).unwrap();
        log.stream(stream(2)).append(batch(300, 2, 900)).unwrap();
        log.stream(stream(1)).append(batch(400, 1, 900)).unwrap();
        log.stream(stream(2)).fork(stream(3), LogOffset(3)).unwrap();
        log.stream(stream(3)).append(batch(500, 1, 900)).unwrap();
        let mut expected: Vec<_> = [1, 2, 3].map(|id| (id, contents(&log, stream(id)))).into();
        assert_eq!(expected.iter().map(|(_, contents)| contents.len()).collect::<Vec<_>>(), [10, 11, 10]);
        for deleted in order {
            log.stream(stream(deleted)).delete().unwrap();
            expected.retain(|(id, _)| *id != deleted);
            log.compact(&CompactOptions::default()).unwrap();
            let check = |log: &Log, context: &str| {
                assert_eq!(contents(log, stream(deleted)), [], "{order:?}, {context}");
                for (id, expected) in &expected {
                    assert_eq!(
                        contents(log, stream(*id)),
                        *expected,
                        "{order:?}, stream {id} after {deleted}, {context}"
                    );
                }
            };
            check(&log, "live");
            assert_clean_with(&storage, &format!("{order:?} after {deleted}"));
            let killed = storage.copy().unwrap();
            check(&open(&options, &killed), "killed");
        }
        for bytes in read_files(&storage).values() {
            let text = String::from_utf8_lossy(bytes);
            assert!(!text.contains("record 5 ") && !text.contains("record 300 "), "{order:?}: not erased");
        }
    }
}

/// The checkpoint captures the stream table before the fork exists, but sees the fork's purge point.
#[test]
fn checkpoint_during_fork_of_purged_stream_is_valid() {
    let fired = Arc::new(AtomicBool::new(true));
    let storage = Arc::new(MemoryStorage::new());
    let log = Arc::new(OnceLock::<Log>::new());
    let hook_fired = Arc::clone(&fired);
    let hook_log = Arc::clone(&log);
    let before = move |operation: &str, _file: &str| {
        if operation == "write" && !hook_fired.swap(true, Ordering::SeqCst) {
            let log = hook_log.get().unwrap().clone();
            // The hook runs under the log's locks, so another thread has to read the statistics.
            testkit::with_timeout(move || {
                let before = log.stats().watermarks.appended;
                testkit::spawn_with(&log, |log| log.stream(stream(1)).fork(stream(2), LogOffset(4)).unwrap());
                testkit::wait_until("the fork is staged", || log.stats().watermarks.appended > before);
            });
        }
        Ok(())
    };
    let hooked = HookedStorage::around(storage.clone(), Arc::new(before), no_hook());
    let writer = manual_options().open_storage(Arc::new(hooked)).unwrap();
    let log = log.get_or_init(|| writer);
    log.stream(stream(1)).append(batch(0, 3, 100)).unwrap();
    log.stream(stream(1)).purge(SeqId(3)).unwrap();
    let _staged = log.stream(stream(3)).submit(batch(3, 1, 100)).unwrap();
    fired.store(false, Ordering::SeqCst);
    log.checkpoint().unwrap();
    assert!(log.stream(stream(2)).stats().is_some(), "the fork did not run during the checkpoint");
    assert!(log.admin().directory_stats().unwrap().corrupt_checkpoints.is_empty());
}

#[test]
#[ignore = "has no short form; run by .ci/run"]
fn fork_depth_and_cursor_count_are_limited_at_full_size() {
    let log = open(&buffered_options().maintenance(Maintenance::Caller), &MemoryStorage::new());
    let assert_limit = |from: u128, expected: u64| match log.stream(stream(from)).fork(stream(9_999), FIRST) {
        Err(Error::Limit { limit, .. }) => assert_eq!(limit, expected),
        other => panic!("expected a limit of {expected}, found {other:?}"),
    };
    log.stream(stream(0)).append(["0"]).unwrap();
    for n in 0..1_000 {
        log.stream(stream(n)).fork(stream(n + 1), FIRST).unwrap();
        log.stream(stream(n + 1)).append(["own"]).unwrap();
    }
    assert_limit(1_000, 1_000);
    assert_eq!(log_offsets(&log, stream(1_000)), (1..=1_001).collect::<Vec<_>>());
    for n in 0..=65_536 {
        log.stream(stream(0)).cursor(n.to_string()).advance(SeqId(1)).unwrap();
    }
    assert_limit(0, 65_536);
}

#[test]
fn size_limit_ignores_records_that_were_appended_and_purged_after_a_fork() {
    let log = open(&manual_options(), &MemoryStorage::new());
    let source = log.stream(stream(1));
    let fork = log.stream(stream(2));
    source.append(batch(0, 1, 1_000)).unwrap();
    source.fork(stream(2), FIRST).unwrap();
    for n in 1..20 {
        source.append(batch(n, 1, 1_000)).unwrap();
    }
    source.purge(log.committed()).unwrap();
    fork.append(batch(20, 1, 1_000)).unwrap();
    assert_eq!(log.apply_retention(&Retention::new().max_log_bytes(5_000)).unwrap(), 0);
    assert_eq!(read_stream(&log, stream(2)).len(), 2);
}
