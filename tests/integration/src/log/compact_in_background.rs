//! The log compacts by itself: what is dead goes, and what goes wrong hurts nobody.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Error, Log, Maintenance, Options, SeqId, check};
use testkit::faults::FaultyStorage;
use testkit::{all, all_of, batch, open, small, stream, until};

/// From half of a segment on, however small it is.
fn half() -> Options {
    small().compact_in_background(CompactOptions::new().min_garbage_ratio(0.5))
}

/// The caller runs the maintenance.
fn called(options: Options) -> Options {
    options.maintenance(Maintenance::Caller)
}

/// Of three streams, in turn.
fn fill(log: &Log) {
    for n in 0..300 {
        log.append(stream(n % 3), &batch(n as u64, 1, 1_500)).unwrap();
    }
}

fn bytes(storage: &dyn Storage) -> u64 {
    let size = |name: &str| storage.open(name, stratalog::storage::Access::Read).unwrap().size().unwrap();
    let files = storage.list().unwrap().into_iter().filter(|file| file.name.ends_with(".segment"));
    files.map(|file| size(&file.name)).sum()
}

#[test]
fn what_is_dead_goes_by_itself_and_all_else_stays() {
    let storage = MemoryStorage::new();
    let log = open(&called(half()), &storage);
    fill(&log);
    log.delete_stream(stream(0)).unwrap();
    log.run_maintenance().unwrap();
    let before = bytes(&storage);
    assert_eq!(log.stats().compaction.rewritten, 0, "a third is dead, and a half is asked for");
    assert!(log.stats().compaction.dead_bytes > before / 4);
    log.delete_stream(stream(1)).unwrap();
    let kept = all(&log);
    log.run_maintenance().unwrap();
    let stats = log.stats().compaction;
    assert!(stats.rewritten > 3 && stats.merged > 0 && stats.freed_bytes > before / 3, "{stats:?}");
    assert!(bytes(&storage) <= before - stats.freed_bytes + 4096, "{stats:?}, {before} before");
    assert!(stats.dead_bytes < before / 8, "{stats:?}");
    assert_eq!((all(&log), all_of(&log, stream(2)).len()), (kept, 100));
    assert!(check::verify(&storage, &mut |_| {}).unwrap().is_clean());
    // Nothing is left to be done.
    log.run_maintenance().unwrap();
    assert_eq!(log.stats().compaction, stats);
}

/// Its next purges free the segment whole. Else each record of such a log were written twice.
#[test]
fn what_a_consumer_purges_as_it_goes_is_not_copied() {
    let storage = MemoryStorage::new();
    let log = open(&called(half()).segment_bytes(4 << 20), &storage);
    for n in 0..1_000 {
        let appended = log.append(stream(1), &batch(n, 1, 30_000)).unwrap();
        if n % 3 == 0 && appended.first_seq_id.0 > 200 {
            log.purge(stream(1), SeqId(appended.first_seq_id.0 - 200)).unwrap();
            log.run_maintenance().unwrap();
        }
    }
    let stats = log.stats();
    assert_eq!(stats.compaction.read_bytes, 0, "{stats:?}");
    // A consumer that stops for good holds no more than a segment.
    assert!(bytes(&storage) < 200 * 30_000 + (12 << 20), "{}", bytes(&storage));
}

/// A large segment is copied in pieces.
#[test]
fn nothing_is_lost_between_pieces() {
    let storage = MemoryStorage::new();
    let log = open(&called(half()).segment_bytes(8 << 20), &storage);
    for n in 0..800 {
        log.append(stream(n % 3), &batch(n as u64, 1, 12_000)).unwrap();
    }
    (0..2).for_each(|gone| log.delete_stream(stream(gone)).unwrap());
    let kept = all(&log);
    log.run_maintenance().unwrap();
    assert!(log.stats().compaction.freed_bytes > 2 << 20, "{:?}", log.stats().compaction);
    assert!(all(&log) == kept);
    assert!(check::verify(&storage, &mut |_| {}).unwrap().is_clean());
}

/// Also of a purge that is not durable yet: its records are there until it is.
#[test]
fn a_power_cut_at_any_call_inside_it_loses_nothing() {
    use stratalog::Durability;
    use stratalog::storage::{SimulatedStorage, Survives};
    let options = called(half()).durability(Durability::Buffered);
    let mut cuts = 0;
    for call in (1..).step_by(3) {
        let storage = SimulatedStorage::new(call);
        let log = options.open_storage(Arc::new(storage.clone())).unwrap();
        for n in 0..45 {
            log.append(stream(n % 3), &batch(n as u64, 1, 6_000)).unwrap();
        }
        (0..2).for_each(|_| log.checkpoint().unwrap());
        log.run_maintenance().unwrap();
        (0..2).for_each(|gone| log.delete_stream(stream(gone)).unwrap());
        storage.crash_at_call(storage.calls() + call);
        let done = log.run_maintenance();
        let Some(crashed) = storage.crashed() else {
            done.unwrap();
            assert!(log.stats().compaction.rewritten > 1);
            break;
        };
        cuts += 1;
        let left = crashed.after_power_cut(Survives::Nothing, call);
        let log = options.open_storage(Arc::new(left)).unwrap();
        let found = [0, 1, 2].map(|n| all_of(&log, stream(n)).len());
        assert!([[15, 15, 15], [0, 15, 15], [0, 0, 15]].contains(&found), "call {call}: {found:?}");
    }
    assert!(cuts > 10, "{cuts}");
}

#[test]
fn it_can_be_turned_off_and_leaves_what_is_not_worth_it() {
    let at_least = |bytes| CompactOptions::new().min_garbage_ratio(0.5).min_garbage_bytes(bytes);
    for (what, rewrites) in [(None, false), (Some(at_least(1 << 20)), false), (Some(at_least(9_000)), true)] {
        let storage = MemoryStorage::new();
        let log = open(&called(small().compact_in_background(what)), &storage);
        fill(&log);
        (0..2).for_each(|gone| log.delete_stream(stream(gone)).unwrap());
        log.run_maintenance().unwrap();
        assert_eq!(log.stats().compaction.rewritten > 0, rewrites, "{what:?}");
    }
    let refused = small().compact_in_background(CompactOptions::new().remove_quarantined(true));
    assert!(matches!(refused.open_storage(Arc::new(MemoryStorage::new())), Err(Error::Invalid(_))));
    let refused = small().compact_in_background(CompactOptions::new().min_garbage_ratio(1.5));
    let refused = refused.open_storage(Arc::new(MemoryStorage::new()));
    assert!(matches!(&refused, Err(Error::OutOfRange { name, .. }) if &**name == "min_garbage_ratio"));
}

#[test]
fn a_disk_without_room_for_it_is_said_and_the_log_goes_on() {
    let storage = FaultyStorage::default();
    let log = called(half()).open_storage(Arc::new(storage.clone())).unwrap();
    fill(&log);
    (0..2).for_each(|gone| log.delete_stream(stream(gone)).unwrap());
    log.run_maintenance().unwrap();
    fill(&log);
    let kept = all(&log);
    // All else is done, so that nothing else needs room.
    log.run_maintenance().unwrap();
    (0..2).for_each(|gone| log.delete_stream(stream(gone)).unwrap());
    (0..2).for_each(|_| log.checkpoint().unwrap());
    storage.hooks.fail("create", ErrorKind::StorageFull);
    let full = log.run_maintenance();
    storage.hooks.heal();
    assert!(matches!(full, Err(Error::Io { .. })), "{full:?}");
    let said = log.stats().background_error.unwrap();
    assert!(said.contains(".segment.tmp"), "{said}");
    assert!(storage.list().unwrap().iter().all(|file| !file.name.ends_with(".tmp")));
    let next = log.append(stream(5), &batch(1, 1, 100)).unwrap();
    assert!(next.first_seq_id > kept.last().unwrap().seq_id);
    let before = log.stats().compaction.rewritten;
    log.run_maintenance().unwrap();
    assert!(log.stats().compaction.rewritten > before);
    assert_eq!(log.stats().background_error, None);
    assert_eq!(all_of(&log, stream(2)).len(), 200);
}

#[test]
fn damage_is_left_where_it_is_and_said() {
    let storage = MemoryStorage::new();
    let log = open(&called(half()), &storage);
    fill(&log);
    log.close().unwrap();
    let names = storage.list().unwrap().into_iter().map(|file| file.name);
    let mut names: Vec<String> = names.filter(|name| name.ends_with(".segment")).collect();
    names.sort();
    let file = storage.open(&names[2], stratalog::storage::Access::Write).unwrap();
    file.write_at(b"!", 9_000).unwrap();
    let log = open(&called(half()), &storage);
    (0..2).for_each(|gone| log.delete_stream(stream(gone)).unwrap());
    for _ in 0..2 {
        log.run_maintenance().unwrap();
        assert!(log.stats().compaction.rewritten > 2, "{:?}", log.stats());
        assert!(log.stats().background_error.unwrap().contains(&names[2]));
    }
    let found = check::verify(&storage, &mut |_| {}).unwrap();
    assert!(found.findings.iter().any(|finding| finding.file == names[2]), "{:?}", found.findings);
}

/// With its own threads, beside appends, and also after an error: it waits, and tries no more for now.
#[test]
fn threads_of_the_log_do_it_and_do_not_spin() {
    let dir = tempfile::tempdir().unwrap();
    let log = half().open(dir.path()).unwrap();
    fill(&log);
    (0..2).for_each(|gone| log.delete_stream(stream(gone)).unwrap());
    let storage = FaultyStorage::default();
    let full = half().open_storage(Arc::new(storage.clone())).unwrap();
    fill(&full);
    (0..2).for_each(|_| full.checkpoint().unwrap());
    full.run_maintenance().unwrap();
    storage.hooks.fail("create", ErrorKind::StorageFull);
    (0..2).for_each(|gone| full.delete_stream(stream(gone)).unwrap());
    until("a compaction", || {
        log.append(stream(2), &batch(1, 1, 100)).unwrap();
        log.stats().compaction.rewritten > 3
    });
    log.close().unwrap();
    until("an error", || full.stats().background_error.is_some());
    let calls = storage.hooks.calls();
    std::thread::sleep(Duration::from_millis(200));
    assert!(storage.hooks.calls() < calls + 300, "{} calls", storage.hooks.calls() - calls);
    storage.hooks.heal();
    full.append(stream(2), &batch(1, 1, 100)).unwrap();
    full.close().unwrap();
}
