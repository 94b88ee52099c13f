//! The witness file reveals the loss of the end of the last segment.

use std::sync::Arc;
use std::time::Duration;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Durability, Error, Log, Options, SeqId};
use testkit::clock::ClockedStorage;
use testkit::faults::Faults;
use testkit::wrapped::WrappedStorage;
use testkit::{batch, forge, manual_options, wait_until};

use super::support::{
    file_names, flip_bit, frames, image, open, options, read_all, read_file, repair, segments, stream,
    truncate, verify, zero_range,
};

const WITNESS: &str = "stratalog.witness";
const TEN_SECONDS: i64 = 10_000_000;

/// Returns the SeqId in the witness file, or 0 if there is none.
fn witnessed(storage: &dyn Storage) -> SeqId {
    let exists = !file_names(storage, WITNESS).is_empty();
    SeqId(if exists { forge::u64_at(&read_file(storage, WITNESS), 32) } else { 0 })
}

/// Returns a log that was killed ten seconds after its last record, and that record's SeqId.
fn killed_log(was_closed_before: bool) -> (MemoryStorage, SeqId) {
    let storage = ClockedStorage::at(1 << 51);
    let options = manual_options().segment_bytes(1 << 20).checkpoint_bytes(1 << 30);
    if was_closed_before {
        testkit::open(&options, &storage).stream(stream(1)).append(batch(0, 100, 100)).unwrap();
    }
    storage.advance(TEN_SECONDS);
    let log = testkit::open(&options, &storage);
    log.stream(stream(1)).delete().unwrap();
    let appended = (0..100).map(|n| log.stream(stream(0)).append(batch(n, 10, 100)).unwrap());
    let last = appended.filter_map(|appended| appended.last_seq_id()).max().unwrap();
    storage.advance(TEN_SECONDS);
    log.run_maintenance().unwrap();
    (storage.inner.copy().unwrap(), last)
}

#[test]
fn lost_tail_is_corruption_and_its_positions_are_rejected_after_a_repair() {
    for was_closed_before in [false, true] {
        let (intact, last) = killed_log(was_closed_before);
        let (name, end) = frames(&intact).pop().map(|frame| (frame.file, frame.end)).unwrap();
        let faults: [&dyn Fn(&MemoryStorage); 3] = [
            &|storage| storage.remove(&name).unwrap(),
            &|storage| truncate(storage, &name, 64 << 10),
            &|storage| zero_range(storage, &name, end - 4096..end),
        ];
        for (n, fault) in faults.iter().enumerate() {
            let storage = intact.copy().unwrap();
            let context = format!("fault {n}, {was_closed_before}");
            fault(&storage);
            let before = image(&storage);
            let follower = options().open_storage_read_only(Arc::new(storage.clone()));
            for error in [open(&storage).unwrap_err(), follower.unwrap_err()] {
                assert!(error.is_corruption() && error.to_string().contains(&name), "{context}: {error}");
            }
            assert!(image(&storage) == before && !verify(&storage).is_clean(), "{context}");

            let report = repair(&storage).unwrap();
            assert!(report.has_unknown_loss && report.warning().is_some(), "{context}");
            let log = open(&storage).unwrap();
            log.stream(stream(0)).append(["new"]).unwrap();
            for position in [last, last.next()] {
                let result = log.check_position(position);
                assert!(
                    matches!(result, Err(Error::Diverged { previous, .. }) if previous == report.last_seq_id)
                );
            }
        }
    }
}

#[test]
fn invalid_witness_file_is_ignored() {
    let (intact, _) = killed_log(true);
    let expected = read_all(&open(&intact.copy().unwrap()).unwrap());
    for bit in (0..64 * 8).step_by(13) {
        let storage = intact.copy().unwrap();
        flip_bit(&storage, WITNESS, bit);
        let report = verify(&storage);
        assert!(report.is_clean() && report.findings.iter().any(|finding| finding.file == WITNESS), "{bit}");
        assert_eq!(read_all(&open(&storage).unwrap()), expected);
    }
}

#[test]
fn follower_sees_a_batch_that_leaves_no_room_for_a_witness_frame() {
    let storage = ClockedStorage::at(0);
    let log = testkit::open(&manual_options().segment_bytes(1 << 20).checkpoint_bytes(1 << 30), &storage);
    log.stream(stream(0)).append(["small"]).unwrap();
    let follower = options().open_storage_read_only(Arc::new(storage.clone())).unwrap();
    let segment = log.admin().directory_stats().unwrap().segments.pop().unwrap();
    // This leaves room for the batch's own frame header, but not for another.
    let len = segment.file_bytes - segment.used_bytes - 100;
    log.stream(stream(0)).append([vec![7; len as usize]]).unwrap();
    log.run_maintenance().unwrap();
    assert_eq!(follower.admin().unconfirmed_records().unwrap(), 1);
    storage.advance(TEN_SECONDS);
    log.run_maintenance().unwrap();
    follower.refresh().unwrap();
    assert_eq!(follower.committed(), log.committed());
}

#[test]
fn only_durable_records_are_witnessed() {
    let storage = ClockedStorage::at(0);
    let log = testkit::open(&manual_options().durability(Durability::Buffered(None)), &storage);
    log.stream(stream(0)).append(["synced"]).unwrap();
    log.sync().unwrap();
    let durable = log.committed();
    log.stream(stream(0)).append(["unsynced"]).unwrap();
    storage.advance(TEN_SECONDS);
    log.run_maintenance().unwrap();
    assert_eq!(witnessed(&storage), durable);
    assert_eq!(segments(&storage).len(), 1);
}

#[test]
fn witness_file_is_written_only_when_it_is_behind_and_not_too_often() {
    let clocked = ClockedStorage::at(0);
    let storage = WrappedStorage::new(Arc::new(clocked.clone()), Faults::default());
    let log = testkit::open(&manual_options(), &storage);
    let append_and_wait = |micros| {
        log.stream(stream(0)).append(["record"]).unwrap();
        clocked.advance(micros);
        log.run_maintenance().unwrap();
        log.committed()
    };
    let first = append_and_wait(TEN_SECONDS);
    append_and_wait(1_000);
    assert_eq!(witnessed(&storage), first);
    assert_eq!(append_and_wait(TEN_SECONDS), witnessed(&storage));

    let calls = storage.calls();
    clocked.advance(TEN_SECONDS);
    log.run_maintenance().unwrap();
    assert_eq!(storage.calls(), calls, "an idle log did I/O");
}

#[test]
fn background_task_witnesses_idle_busy_and_recovered_logs() {
    let append = |log: &Log| log.stream(stream(0)).append(["record"]).unwrap().first_seq_id;
    let buffered = Durability::Buffered(Some(Duration::from_millis(50)));
    testkit::run_threads(6, |n| {
        let options = Options::new().durability(if n % 2 == 0 { Durability::Sync } else { buffered });
        let mut storage = MemoryStorage::with_system_clock();
        let mut log = testkit::open(&options, &storage);
        // The second round starts when the task has nothing left to do.
        for _ in 0..2 {
            let seq_id = append(&log);
            if n / 2 == 1 {
                storage = storage.copy().unwrap();
                log = testkit::open(&options, &storage);
            }
            wait_until("the record is witnessed", || {
                (n / 2 == 2).then(|| append(&log));
                witnessed(&storage) >= seq_id
            });
        }
    });
}
