//! Tests for followers of a writer that fails, crashes and recovers.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::storage::{Access, DiskStorage, MemoryStorage, SimulatedStorage, Storage, Survives};
use stratalog::{Durability, Error, Log, Maintenance, Options, ProducerId, ReadMode, Record, SeqId};
use testkit::wrapped::{Hook, HookedStorage, no_hook};
use testkit::{
    abandon, batch, buffered_options, manual_options, open, open_follower, payload, quiet_options, read_all,
    read_stream, segment_names, small_options, stream, thinned, with_options,
};

use super::unsynced_options;

#[test]
fn continues_after_writer_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let storage = || -> Arc<dyn Storage> {
        let disk = Arc::new(DiskStorage::existing(dir.path()).unwrap());
        Arc::new(HookedStorage::without_lock(disk))
    };
    // A killed writer must not leave background threads running.
    let options = quiet_options().durability(Durability::Buffered(None)).maintenance(Maintenance::Caller);
    let writer = options.open_storage(storage()).unwrap();
    for n in 0..100 {
        writer.stream(stream(1)).append(batch(n, 1, 400)).unwrap();
        if n == 9 {
            writer.sync().unwrap();
        }
    }
    let follower = options.open_storage_read_only(storage()).unwrap();
    let records = read_all(&follower);
    assert_eq!(records.len(), 100);
    abandon(writer);
    let writer = options.open_storage(storage()).unwrap();
    assert_eq!(writer.recovery().rewritten_records, 90);
    // The follower's records stay valid although recovery rewrote them elsewhere.
    assert!(records.iter().enumerate().all(|(k, record)| record.payload == payload(k as u64, 400)));
    for n in 100..150 {
        writer.stream(stream(1)).append(batch(n, 1, 400)).unwrap();
    }
    follower.refresh().unwrap();
    assert_eq!(follower.committed(), writer.committed());
    assert_eq!(read_all(&follower), read_all(&writer));
}

#[test]
fn opens_during_segment_roll_and_checkpoint() {
    let memory = MemoryStorage::new();
    let writer = open(&quiet_options(), &memory);
    writer.stream(stream(1)).append(batch(0, 1, 1_000)).unwrap();
    writer.checkpoint().unwrap();
    writer.checkpoint().unwrap();
    let hook_log = writer.clone();
    let done = AtomicBool::new(false);
    let after: Hook = Arc::new(move |operation, _| {
        if operation == "list" && !done.swap(true, Ordering::SeqCst) {
            for n in 0..20 {
                hook_log.stream(stream(1)).append(batch(n, 1, 30_000)).unwrap();
            }
            hook_log.checkpoint().unwrap();
        }
        Ok(())
    });
    let follower = quiet_options().open_storage_read_only(Arc::new(HookedStorage::around(
        Arc::new(memory),
        no_hook(),
        after,
    )));
    assert_eq!(read_all(&follower.unwrap()).len(), 21);
}

#[test]
fn does_not_report_unsynced_records_as_durable() {
    let memory = MemoryStorage::new();
    let options = quiet_options().durability(Durability::Buffered(None));
    let writer = open(&options, &memory);
    writer.stream(stream(1)).append(batch(0, 10, 100)).unwrap();
    let follower = options.open_storage_read_only(Arc::new(memory)).unwrap();
    for _ in 0..3 {
        assert_eq!((follower.committed(), follower.durable()), (SeqId(10), SeqId(0)));
        follower.refresh().unwrap();
    }
    assert!(matches!(follower.stream(stream(1)).append(batch(0, 1, 1)), Err(Error::ReadOnly)));
}

#[test]
fn detects_corrupt_last_segment_header() {
    let memory = MemoryStorage::new();
    let writer = open(&quiet_options(), &memory);
    for n in 0..40 {
        writer.stream(stream(1)).append(batch(n, 1, 5_000)).unwrap();
    }
    writer.close().unwrap();
    let last = segment_names(&memory).pop().unwrap();
    for position in thinned(0..128, 5) {
        let corrupt = memory.copy().unwrap();
        let file = corrupt.open(&last, Access::Write).unwrap();
        let mut bytes = [0];
        file.read_at(&mut bytes, position).unwrap();
        file.write_at(&[bytes[0] ^ 0x40], position).unwrap();
        let result = quiet_options().open_storage_read_only(Arc::new(corrupt));
        assert!(result.is_err_and(|error| error.is_corruption()), "byte {position}");
    }
    for len in thinned((0..4_096).step_by(50), 5) {
        let truncated = memory.copy().unwrap();
        truncated.open(&last, Access::Write).unwrap().set_len(len).unwrap();
        let result = quiet_options().open_storage_read_only(Arc::new(truncated));
        assert!(result.is_err_and(|error| error.is_corruption()), "truncated to {len}");
    }
}

#[test]
fn follows_initially_empty_log() {
    let storage = MemoryStorage::new();
    let writer = open(&small_options().durability(Durability::Buffered(None)), &storage);
    let follower = small_options().open_storage_read_only(Arc::new(storage)).unwrap();
    assert_eq!(read_all(&follower), []);
    writer.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    assert!(follower.refresh().unwrap());
    assert_eq!(read_all(&follower), read_all(&writer));
}

#[test]
fn diverges_after_seeing_a_failed_write() {
    let memory = MemoryStorage::new();
    let slot: Arc<Mutex<Option<Log>>> = Arc::default();
    let hook_slot = Arc::clone(&slot);
    let after: Hook = Arc::new(move |operation, name| {
        if operation == "write"
            && name.starts_with("spare")
            && let Some(follower) = &*hook_slot.lock()
            && follower.refresh().unwrap()
        {
            // The frame is complete and looks committed until the writer erases its header.
            return Err(io::Error::other("injected failure"));
        }
        Ok(())
    });
    let storage = Arc::new(HookedStorage::around(Arc::new(memory.clone()), no_hook(), after));
    // An idle witness writes a frame, which would trigger the injected failure too early.
    let log = buffered_options().witness_delay(Duration::from_secs(3600)).open_storage(storage).unwrap();
    log.stream(stream(1)).append(batch(0, 3, 100)).unwrap();
    let follower = open_follower(&buffered_options(), &memory);
    assert_eq!(follower.committed(), SeqId(3));
    *slot.lock() = Some(follower.clone());
    log.stream(stream(1)).append(batch(3, 1, 100)).unwrap_err();
    slot.lock().take();
    assert_eq!(follower.committed(), SeqId(4), "the follower did not see the failed frame");
    log.close().unwrap();
    for _ in 0..2 {
        let result = follower.refresh();
        assert!(matches!(result, Err(stratalog::Error::Diverged { previous: SeqId(3), .. })), "{result:?}");
        open(&buffered_options(), &memory).stream(stream(1)).append(batch(10, 2, 50)).unwrap();
    }
    assert_eq!(read_all(&open_follower(&buffered_options(), &memory)).len(), 7);
}

/// Recovery can rewrite unconfirmed frames into a segment before the follower's position. The follower
/// must switch to that segment when the original is freed.
#[test]
fn reads_frames_rewritten_by_recovery() {
    let mut rewritten = 0;
    for call in 1..60 {
        let storage = SimulatedStorage::new(call);
        let log = open(&manual_options(), &storage);
        for n in 0..10 {
            log.stream(stream(1)).append(batch(n, 1, 5_000)).unwrap();
        }
        let follower = open_follower(&manual_options(), &storage);
        storage.fail_call(storage.calls() + call);
        // This append starts a new segment, and may fail partway through.
        let _ = log.stream(stream(1)).append(batch(10, 1, 30_000));
        let _ = follower.refresh();
        drop(log);
        storage.fail_call(0);
        let Ok(log) = manual_options().open_storage(Arc::new(storage.clone())) else { continue };
        rewritten += log.recovery().rewritten_records;
        let last = log.stream(stream(1)).append(batch(11, 1, 30_000)).unwrap().last_seq_id().unwrap();
        log.stream(stream(1)).purge(SeqId(9)).unwrap();
        log.stream(stream(1)).append(batch(12, 1, 30_000)).unwrap();
        for _ in 0..3 {
            follower.refresh().unwrap();
        }
        assert!(follower.committed() >= last, "call {call}");
        let is_visible = |record: &Record| record.seq_id <= follower.committed();
        let expected: Vec<_> = read_all(&log).into_iter().filter(is_visible).collect();
        assert!(read_all(&follower) == expected, "call {call}");
        assert!(read_stream(&follower, stream(1)) == expected, "call {call}");
    }
    assert!(rewritten > 0);
}

/// Recovery copies the unsynced frames to a segment that precedes the follower's, which may still be empty.
#[test]
fn reads_frames_rewritten_before_its_last_segment() {
    let options = unsynced_options().maintenance(Maintenance::Caller);
    let mut rewritten = 0;
    for call in 1.. {
        let storage = SimulatedStorage::new(call);
        let unlocked = || Arc::new(HookedStorage::without_lock(Arc::new(storage.clone())));
        let log = options.open_storage(unlocked()).unwrap();
        for n in 0..10 {
            log.stream(stream(1)).append(batch(n, 1, 5_000)).unwrap();
            if n == 4 {
                log.sync().unwrap();
            }
        }
        let follower = open_follower(&options, &storage);
        storage.fail_call(storage.calls() + call);
        let _ = log.stream(stream(1)).append(batch(10, 1, 30_000));
        if storage.injected() == 0 {
            break;
        }
        follower.refresh().unwrap();
        abandon(log);

        let log = options.open_storage(unlocked()).unwrap();
        rewritten += log.recovery().rewritten_records;
        let check = |step: &str| {
            follower.refresh().unwrap();
            assert!(read_all(&follower) == read_all(&log), "call {call}, after {step}");
            assert!(read_stream(&follower, stream(1)) == read_all(&log), "call {call}, after {step}");
        };
        check("recovery");
        log.stream(stream(1)).purge(SeqId(5)).unwrap();
        log.checkpoint().unwrap();
        log.run_maintenance().unwrap();
        check("the purge");
        log.stream(stream(1)).append(batch(11, 1, 30_000)).unwrap();
        check("the append");
    }
    assert!(rewritten > 0);
}

fn follow_two_recoveries(mode: ReadMode, read_before: bool) {
    let dir = tempfile::tempdir().unwrap();
    let storage = || -> Arc<dyn Storage> {
        let disk = Arc::new(DiskStorage::existing(dir.path()).unwrap());
        Arc::new(HookedStorage::without_lock(disk))
    };
    // A killed writer must not leave background threads running.
    let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller).read_mode(mode);
    let options = options.durability(Durability::Buffered(None)).witness_delay(Duration::from_secs(3600));
    let writer = options.open_storage(storage()).unwrap();
    for n in 0..400 {
        writer.stream(stream(1)).append(batch(n, 1, 400)).unwrap();
        if n == 9 {
            writer.sync().unwrap();
        }
    }
    let follower = options.open_storage_read_only(storage()).unwrap();
    if read_before {
        assert_eq!(read_all(&follower).len(), 400);
    }
    for n in 0..2 {
        let writer = options.open_storage(storage()).unwrap();
        writer.stream(stream(1)).append(batch(400 + n, 1, 400)).unwrap();
        abandon(writer);
        follower.refresh().unwrap();
    }
    abandon(writer);
    let new_follower = options.open_storage_read_only(storage()).unwrap();
    assert_eq!(read_all(&new_follower).len(), 402);
    assert_eq!(read_all(&follower), read_all(&new_follower));
    assert_eq!(read_stream(&follower, stream(1)), read_stream(&new_follower, stream(1)));
}

#[test]
fn rereads_records_after_two_recoveries() {
    follow_two_recoveries(ReadMode::Positioned, true);
    follow_two_recoveries(ReadMode::Mapped, true);
}

#[test]
fn reads_unread_records_after_two_recoveries() {
    follow_two_recoveries(ReadMode::Positioned, false);
    follow_two_recoveries(ReadMode::Mapped, false);
}

/// A power cut can restore bytes that recovery truncated. A follower must ignore them even after the next
/// segment, which recorded where the data ends, has been freed.
#[test]
fn ignores_restored_torn_tail() {
    let mut cases = 0;
    for seed in 0..60 {
        let storage = SimulatedStorage::new(seed);
        let log = open(&unsynced_options(), &storage);
        log.stream(stream(1)).append(batch(1, 1, 300)).unwrap();
        log.sync().unwrap();
        log.stream(stream(2)).append(batch(100, 30, 300)).unwrap();
        let storage = storage.after_power_cut(Survives::Chance(128), seed);
        let log = open(&unsynced_options().durability(Durability::Sync), &storage);
        if read_all(&log).len() != 1 {
            continue;
        }
        log.stream(stream(3)).append(batch(2, 1, 20)).unwrap();
        drop(log);
        let log = open(&unsynced_options().durability(Durability::Sync), &storage);
        log.stream(stream(1)).append(batch(3, 1, 20)).unwrap();
        drop(log);
        let log = open(&unsynced_options().durability(Durability::Sync), &storage);
        let last = log.stream(stream(3)).read(..).unwrap().last().unwrap().unwrap();
        log.stream(stream(3)).purge(last.seq_id).unwrap();
        let storage = storage.after_power_cut(Survives::Nothing, seed);
        let log = open(&unsynced_options().durability(Durability::Sync), &storage);
        let follower = open_follower(&Options::new(), &storage);
        assert_eq!(read_all(&follower), read_all(&log), "seed {seed}");
        cases += 1;
    }
    assert!(cases > 5, "{cases}");
}

/// In buffered mode a frame is committed once written, so a partly written group must not look committed.
#[test]
fn never_sees_batch_whose_write_failed() {
    for seed in 0..100 {
        let storage = SimulatedStorage::new(seed);
        let log = open(&unsynced_options(), &storage);
        log.stream(stream(1)).append(batch(1, 1, 100)).unwrap();
        // A batch with a producer sequence is staged, so the next one joins its group.
        let idempotent = testkit::idempotent(ProducerId::from_u128(1), 1);
        let first = log.stream(stream(1)).submit(with_options(batch(2, 1, 100), &idempotent)).unwrap();
        // The seed determines how much of the group is written.
        storage.fail_call(storage.calls() + 1);
        log.stream(stream(1)).append(batch(3, 1, 100)).unwrap_err();
        assert!(matches!(first.wait(), Err(Error::Io { .. })));
        let follower = open_follower(&unsynced_options(), &storage);
        assert_eq!(read_all(&follower).len(), 1, "seed {seed}");
        log.stream(stream(1)).append(batch(4, 1, 100)).unwrap();
        assert_eq!(read_all(&log).len(), 2, "seed {seed}");
    }
}

#[test]
fn failed_rollback_poisons_writer() {
    for seed in 0..20 {
        let storage = SimulatedStorage::new(seed);
        let log = open(&unsynced_options(), &storage);
        log.stream(stream(1)).append(batch(1, 1, 100)).unwrap();
        storage.fail_call(storage.calls() + 1);
        storage.fail_call(storage.calls() + 2);
        log.stream(stream(1)).append(batch(2, 1, 100)).unwrap_err();
        assert!(matches!(log.stream(stream(1)).append(batch(3, 1, 100)), Err(Error::Poisoned(_))));
    }
}

#[test]
fn reloads_cursors_from_checkpoint() {
    let storage = MemoryStorage::new();
    let log = open(&small_options(), &storage);
    log.stream(stream(2)).append(batch(0, 5, 10)).unwrap();
    for n in 0..40 {
        log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap();
    }
    log.stream(stream(2)).cursor("rewound").advance(SeqId(5)).unwrap();
    log.stream(stream(2)).cursor("dropped").advance(SeqId(5)).unwrap();
    log.stream(stream(1)).append(batch(40, 1, 10)).unwrap();
    let follower = small_options().open_storage_read_only(Arc::new(storage)).unwrap();
    assert_eq!(follower.cursors(), log.cursors());
    log.stream(stream(2)).cursor("rewound").rollback(SeqId(2)).unwrap();
    log.stream(stream(2)).cursor("dropped").remove().unwrap();
    for n in 0..100 {
        log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap();
    }
    // Free the follower's current segment and the control records written above.
    log.stream(stream(1)).purge(SeqId(log.committed().0 - 1)).unwrap();
    log.stream(stream(1)).append(batch(0, 1, 10)).unwrap();
    while follower.refresh().unwrap() {}
    assert_eq!(follower.cursors(), log.cursors());
}
