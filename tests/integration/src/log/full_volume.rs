//! A full volume rejects appends, but recovery, cursor updates, purges and deletes work and free space.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use stratalog::storage::{Access, SimulatedStorage, Storage, Survives};
use stratalog::{Batch, Durability, Error, Log, LogOffset, Maintenance, Options, Retention, SeqId, StreamId};
use testkit::open;

const VOLUME: u64 = 4 << 20;
const RECORD: [u8; 8_000] = [7; 8_000];
const RESERVE: &str = "stratalog.reserve";
const A: StreamId = StreamId::from_u128(1);
const B: StreamId = StreamId::from_u128(2);

fn volume() -> SimulatedStorage {
    let disk = SimulatedStorage::new(1);
    disk.set_capacity(Some(VOLUME));
    disk
}

fn options() -> Options {
    Options::new().maintenance(Maintenance::Caller)
}

fn size(disk: &SimulatedStorage, name: &str) -> u64 {
    disk.open(name, Access::Read).map_or(0, |file| file.size().unwrap())
}

fn is_no_space(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. } if source.kind() == ErrorKind::StorageFull)
}

/// Appends to the streams in turn until ten appends have failed. Returns the number that succeeded.
fn fill_volume(log: &Log, streams: &[StreamId]) -> usize {
    let mut appended = 0;
    let mut failed = 0;
    while failed < 10 {
        match log.stream(streams[appended % streams.len()]).append(Batch::one(RECORD)) {
            Ok(_) => appended += 1,
            Err(error) => {
                assert!(is_no_space(&error), "{error}");
                failed += 1;
            }
        }
    }
    appended
}

/// Takes every free byte, as another program on the same volume would.
fn take_free_space(disk: &SimulatedStorage) {
    disk.set_capacity(Some(disk.list().unwrap().iter().map(|entry| size(disk, &entry.name)).sum()));
}

fn count(log: &Log, stream: StreamId) -> usize {
    log.stream(stream).read(..).unwrap().map(Result::unwrap).count()
}

#[test]
fn purge_delete_and_retention_free_a_full_volume_repeatedly() {
    let disk = volume();
    let log = open(&options().retention_up_to_cursors(Retention::new().max_log_bytes(50_000)), &disk);
    for cycle in 0..4 {
        let appended = fill_volume(&log, &[A]);
        assert!(appended > 370, "cycle {cycle}: {appended}");
        take_free_space(&disk);
        match cycle {
            0 => drop(log.stream(A).purge(log.committed()).unwrap()),
            1 => log.run_maintenance().unwrap(),
            _ => log.stream(A).delete().unwrap(),
        }
        log.stream(A).append(Batch::one(RECORD)).unwrap();
        assert_eq!(size(&disk, RESERVE), VOLUME / 8);
        disk.set_capacity(Some(VOLUME));
    }
}

#[test]
fn deleting_one_of_two_interleaved_streams_frees_its_space_after_a_restart() {
    for (durability, killed) in
        [(Durability::Sync, false), (Durability::Sync, true), (Durability::Buffered(None), true)]
    {
        let disk = volume();
        let log = open(&options().durability(durability), &disk);
        let appended = fill_volume(&log, &[A, B]);
        take_free_space(&disk);
        if !killed {
            log.close().unwrap();
        }
        let disk = disk.after_kill();
        take_free_space(&disk);
        let log = open(&options(), &disk);
        log.stream(A).delete().unwrap();
        assert_eq!(count(&log, B), appended / 2);
        let more = fill_volume(&log, &[A]);
        assert!(more > appended / 3, "{more} after {appended}");
    }
}

/// Leaves four segments of free space, so that the volume counts as nearly full.
fn leave_little_space(disk: &SimulatedStorage) {
    let used: u64 = disk.list().unwrap().iter().map(|entry| size(disk, &entry.name)).sum();
    disk.set_capacity(Some(used + VOLUME / 8));
}

#[test]
fn short_sessions_merge_their_segments_on_a_nearly_full_volume() {
    let disk = volume();
    disk.create("lost+found", VOLUME * 3 / 4).unwrap();
    for session in 0..30 {
        open(&options(), &disk).stream(A).append(["record"]).unwrap();
        assert!(testkit::segment_names(&disk).len() <= 9, "session {session}");
    }
}

#[test]
fn requested_pass_runs_although_space_has_become_low() {
    let disk = volume();
    let log = open(&options(), &disk);
    for _ in 0..100 {
        log.stream(A).append(Batch::one(RECORD)).unwrap();
        log.stream(B).append(["kept"]).unwrap();
    }
    log.run_maintenance().unwrap();
    log.stream(A).delete().unwrap();
    leave_little_space(&disk);
    log.run_maintenance().unwrap();
    assert!(log.stats().compaction.freed_bytes > 700_000, "{:?}", log.stats());
}

#[test]
fn queue_with_a_backlog_is_not_copied_on_a_nearly_full_volume() {
    let disk = volume();
    let log = open(&options(), &disk);
    let append = || log.stream(A).append(Batch::one(RECORD)).unwrap().first_seq_id;
    let backlog: Vec<_> = (0..100).map(|_| append()).collect();
    leave_little_space(&disk);
    for seq_id in backlog {
        append();
        log.stream(A).purge(seq_id).unwrap();
    }
    assert!(log.stats().compaction.read_bytes < 200_000, "{:?}", log.stats());
}

#[test]
fn copy_that_does_not_fit_is_reported_until_it_does() {
    let disk = volume();
    let log = open(&options(), &disk);
    for _ in 0..100 {
        log.stream(A).append(Batch::one(RECORD)).unwrap();
        log.stream(B).append(Batch::one(RECORD)).unwrap();
    }
    // Another program has taken the free space, and takes most of the reserve as soon as that is released.
    let used: u64 = disk.list().unwrap().iter().map(|entry| size(&disk, &entry.name)).sum();
    disk.set_capacity(Some(used - size(&disk, RESERVE) + (16 << 10)));
    log.stream(A).delete().unwrap();
    for _ in 0..3 {
        assert!(log.stats().background_error.is_some(), "{:?}", log.stats());
        log.run_maintenance().unwrap_or_else(|error| assert!(is_no_space(&error), "{error}"));
    }
    disk.set_capacity(Some(VOLUME * 100));
    log.stream(B).append(Batch::one(RECORD)).unwrap();
    log.run_maintenance().unwrap();
    assert_eq!(log.stats().background_error, None);
}

#[test]
fn active_segment_is_freed() {
    let disk = volume();
    let log = open(&options(), &disk);
    for _ in 0..10 {
        log.stream(A).append(Batch::one(RECORD)).unwrap();
    }
    take_free_space(&disk);
    log.stream(A).delete().unwrap();
    assert_eq!(size(&disk, "00000000000000000001.segment"), 0);
}

#[test]
fn appends_resume_in_less_space_than_a_regular_segment() {
    for restart in [false, true] {
        let disk = SimulatedStorage::new(1);
        disk.set_capacity(Some(40 << 20));
        open(&options(), &disk).stream(A).append(Batch::one(vec![1; 800_000])).unwrap();
        let reserve = size(&disk, RESERVE);
        let other = disk.space().unwrap().available_bytes;
        disk.create("other", other).unwrap();
        let mut log = open(&options(), &disk);
        log.stream(A).delete().unwrap();
        if restart {
            log.close().unwrap();
            log = open(&options(), &disk);
        }
        log.stream(A).append(Batch::one(RECORD)).unwrap();
        assert_eq!(size(&disk, RESERVE), reserve);
    }
}

#[test]
fn cursor_updates_and_restarts_do_not_exhaust_the_reserve() {
    let disk = volume();
    let mut log = open(&options(), &disk);
    let appended = fill_volume(&log, &[A]);
    take_free_space(&disk);
    // Together these updates are twice as large as the reserve file.
    let name = "c".repeat(255);
    for update in 0..3_000 {
        let position = log.stream(A).cursor(&name).advance(log.committed()).unwrap();
        if update < 150 {
            log.close().unwrap();
            log = open(&options(), &disk);
            assert_eq!(log.stream(A).cursor(&name).get(), Some(position));
        }
    }
    assert!(is_no_space(&log.stream(A).fork(B, LogOffset(1)).unwrap_err()));
    assert_eq!((fill_volume(&log, &[A]), count(&log, A)), (0, appended));
    log.stream(A).purge_consumed().unwrap();
    assert!(fill_volume(&log, &[A]) > appended * 3 / 4);
}

#[test]
fn control_record_survives_failed_batch_in_same_group() {
    let disk = volume();
    let log = open(&options(), &disk);
    log.stream(A).append(Batch::one(RECORD)).unwrap();
    take_free_space(&disk);
    let pending = log.stream(A).submit(Batch::one(vec![1; 1 << 20])).unwrap();
    assert_eq!(log.stream(A).cursor("c").advance(SeqId(1)).unwrap().log_offset, LogOffset(1));
    assert!(is_no_space(&pending.wait().unwrap_err()));
}

#[test]
fn busy_producers_do_not_fail_cursor_updates_or_purges() {
    let log = open(&Options::new(), &volume());
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    fill_volume(&log, &[A]);
                    thread::yield_now();
                }
            });
        }
        let result = (0..3).try_for_each(|_| {
            while log.stream(A).append(Batch::one(RECORD)).is_ok() {}
            (0..50).try_for_each(|_| log.stream(A).cursor("c").advance(log.committed()).map(drop))?;
            log.stream(A).purge_consumed().map(drop)
        });
        stop.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

#[test]
fn existing_log_gets_reserve_on_open() {
    let disk = SimulatedStorage::new(1);
    open(&options(), &disk).stream(A).append(Batch::one(RECORD)).unwrap();
    assert_eq!(size(&disk, RESERVE), 0);
    disk.set_capacity(Some(VOLUME));
    let log = open(&options(), &disk);
    assert_eq!(size(&disk, RESERVE), VOLUME / 8);
    assert!(log.admin().directory_stats().unwrap().foreign.is_empty());
}

#[test]
fn crash_while_freeing_space_loses_nothing() {
    let full = volume();
    let log = open(&options(), &full);
    for stream in [A, B].repeat(12) {
        log.stream(stream).append(Batch::one(RECORD)).unwrap();
    }
    log.close().unwrap();
    take_free_space(&full);
    for call in (1..).step_by(3) {
        let disk = full.after_kill();
        let log = open(&options(), &disk);
        disk.crash_at_call(disk.calls() + call);
        let deleted = log.stream(A).delete();
        let Some(crashed) = disk.crashed() else { return deleted.unwrap() };
        for disk in [crashed.after_power_cut(Survives::Chance(128), call), crashed] {
            let log = open(&options(), &disk);
            log.stream(A).delete().unwrap();
            assert_eq!((count(&log, A), count(&log, B)), (0, 12), "call {call}");
        }
    }
}

#[test]
fn rejected_appends_do_not_spend_the_reserve_on_names() {
    let disk = volume();
    let log = open(&options(), &disk);
    fill_volume(&log, &[A]);
    take_free_space(&disk);
    for n in 0..3_000 {
        let error = log.stream(format!("{n:0255}")).append([RECORD]).unwrap_err();
        assert!(is_no_space(&error), "{error}");
    }
    let names = log.stream_names().len();
    log.stream(A).delete().unwrap();
    assert_eq!(names, 0);
    log.stream("new").append([RECORD]).unwrap();
}
