//! Tests the calls that are made while a compaction is in progress.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Error, Log, Options, Record, Result, Retention, StreamId};
use testkit::wrapped::{Gate, HookedStorage, no_hook};
use testkit::*;

const KEPT: StreamId = StreamId::from_u128(1);
const DELETED: StreamId = StreamId::from_u128(2);

fn options() -> Options {
    manual_options()
        .segment_bytes(4 << 20)
        .compact_in_background(CompactOptions::new().min_garbage_ratio(0.3))
}

/// A half-purged log whose compaction runs on another thread, and stops before it syncs each chunk.
struct PausedPass {
    storage: MemoryStorage,
    log: Log,
    /// The live records.
    records: Vec<Record>,
    /// Receives a sender for each pause, which ends when that is dropped, and `None` at the end of the pass.
    pauses: mpsc::Receiver<Option<mpsc::Sender<()>>>,
    pause: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl PausedPass {
    fn start() -> PausedPass {
        let storage = MemoryStorage::new();
        let log = open(&options().compact_in_background(None), &storage);
        for n in 0..900 {
            log.stream(if n % 2 == 0 { KEPT } else { DELETED }).append(batch(n, 1, 8_000)).unwrap();
        }
        log.stream(DELETED).delete().unwrap();
        let records = read_stream(&log, KEPT);
        log.close().unwrap();

        let (on_pause, pauses) = mpsc::channel();
        let on_end = on_pause.clone();
        let pause = move |operation: &str, file: &str| {
            if operation == "sync" && file.ends_with(".segment.tmp") {
                let (resume, resumed) = mpsc::channel();
                drop(on_pause.send(Some(resume)));
                _ = resumed.recv();
            }
            Ok(())
        };
        let log =
            open(&options(), &HookedStorage::around(Arc::new(storage.clone()), Arc::new(pause), no_hook()));
        let thread = spawn_with(&log, move |log| {
            let result = log.run_maintenance();
            _ = on_end.send(None);
            result
        });
        let mut pass = PausedPass { storage, log, records, pauses, pause: None, thread: Some(thread) };
        assert!(pass.step() && pass.has_temporary_file());
        pass
    }

    /// Lets the pass run until its next pause. Returns `false` if it has ended instead.
    fn step(&mut self) -> bool {
        self.pause = None;
        self.pause = self.pauses.recv().unwrap();
        self.pause.is_some()
    }

    /// Lets this and all later passes run without pauses, and returns the result of this one.
    fn finish(&mut self) -> Result<()> {
        self.pauses = mpsc::channel().1;
        self.pause = None;
        self.thread.take().unwrap().join().unwrap()
    }

    fn has_temporary_file(&self) -> bool {
        self.storage.list().unwrap().iter().any(|file| file.name.ends_with(".tmp"))
    }

    #[track_caller]
    fn assert_intact(&self) {
        assert!(read_stream(&self.log, KEPT) == self.records && !self.has_temporary_file());
        assert_eq!(self.log.stats().background_error, None);
        assert_clean(&self.storage);
    }
}

#[test]
fn readers_see_every_record_once() {
    let mut pass = PausedPass::start();
    let mut readers = Vec::new();
    for count in (0..450).step_by(23) {
        for mut reader in [pass.log.read(..).unwrap(), pass.log.stream(KEPT).read(..).unwrap()] {
            let seen: Vec<_> = reader.by_ref().take(count).map(Result::unwrap).collect();
            readers.push((reader, seen));
        }
    }
    while pass.step() {
        readers.iter_mut().for_each(|(reader, seen)| seen.extend(reader.next().map(Result::unwrap)));
    }
    pass.finish().unwrap();
    assert!(pass.log.stats().compaction.rewritten > 1);
    for (reader, mut seen) in readers {
        seen.extend(reader.map(Result::unwrap));
        assert!(seen == pass.records);
    }
    pass.assert_intact();
}

#[test]
fn close_leaves_no_temporary_file() {
    let mut pass = PausedPass::start();
    let closing = spawn_with(&pass.log, Log::close);
    assert!(matches!(pass.finish(), Ok(()) | Err(Error::Closed)));
    closing.join().unwrap().unwrap();
    assert!(!pass.has_temporary_file());
    pass.log = open(&options(), &pass.storage);
    assert!(pass.log.recovery().removed_files.is_empty());
    pass.log.run_maintenance().unwrap();
    assert!(pass.log.size_bytes().unwrap() < 4 << 20);
    pass.assert_intact();
}

#[test]
fn forced_pass_runs_beside_a_background_pass() {
    let mut pass = PausedPass::start();
    let forced = spawn_with(&pass.log, |log| log.compact(&CompactOptions::new()));
    pass.finish().unwrap();
    assert!(forced.join().unwrap().unwrap().bytes_after < 4 << 20);
    pass.assert_intact();
}

#[test]
fn purge_can_free_a_segment_that_is_being_copied() {
    let mut pass = PausedPass::start();
    pass.log.stream(DELETED).append(["last"]).unwrap();
    pass.log.stream(KEPT).delete().unwrap();
    assert_eq!(pass.log.stats().segments, 1);
    pass.finish().unwrap();
    pass.records.clear();
    pass.assert_intact();
    assert_eq!(read_all(&pass.log).len(), 1);
}

#[test]
fn appends_checkpoints_and_snapshots_run_between_chunks() {
    let mut pass = PausedPass::start();
    let copy = MemoryStorage::new();
    pass.log.snapshot_to(&copy).unwrap();
    assert!(read_stream(&open(&options(), &copy), KEPT) == pass.records);
    loop {
        let appended = pass.log.stream(KEPT).append(batch(7, 1, 300_000)).unwrap();
        pass.records.extend(pass.log.record(appended.first_seq_id).unwrap());
        pass.log.checkpoint().unwrap();
        if !pass.step() {
            break;
        }
    }
    pass.finish().unwrap();
    assert!(pass.log.stats().compaction.rewritten > 1);
    pass.assert_intact();
}

/// During each copy, a queue frees the segments that the pass has picked, and leaves new ones with garbage.
#[test]
fn compact_returns_while_purges_keep_coming() {
    let (on_copy, copies) = mpsc::channel();
    let on_end = on_copy.clone();
    let pause = move |operation: &str, file: &str| {
        if operation == "create" && file.ends_with(".segment.tmp") {
            let (resume, resumed) = mpsc::channel::<()>();
            drop(on_copy.send(Some(resume)));
            _ = resumed.recv();
        }
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(pause), no_hook());
    let log = open(&manual_options(), &storage);
    let run_queue = || {
        let consumed = log.committed();
        for n in 0..20 {
            log.stream(if n % 2 == 0 { KEPT } else { DELETED }).append(batch(n, 1, 8_000)).unwrap();
        }
        log.stream(DELETED).delete().unwrap();
        log.stream(KEPT).purge(consumed).unwrap();
    };
    run_queue();
    let compaction = spawn_with(&log, move |log| {
        let result = log.compact(&CompactOptions::new());
        _ = on_end.send(None);
        result
    });
    let count = copies.into_iter().map_while(|pause| pause).take(20).inspect(|_| run_queue()).count();
    compaction.join().unwrap().unwrap();
    assert!((1..20).contains(&count), "{count} copies");
}

/// Returns a closed log of four segments, in which every other record is deleted.
fn half_deleted_log() -> MemoryStorage {
    let storage = MemoryStorage::new();
    let log = open(&manual_options().compact_in_background(None), &storage);
    for n in 0..200 {
        log.stream(if n % 2 == 0 { KEPT } else { DELETED }).append(batch(n, 1, 1_000)).unwrap();
    }
    log.stream(DELETED).delete().unwrap();
    log.close().unwrap();
    storage
}

/// Returns a limit that ends in the first segment of a [`half_deleted_log`].
fn size_limit() -> Retention {
    Retention::new().max_log_bytes(100_000)
}

/// How far a compaction gets while a round of retention is paused.
#[derive(Clone, Copy, PartialEq)]
enum Progress {
    /// The first segment has a new file, but is still in the list of segments.
    Renamed,
    Finished,
}

/// Applies the [`size_limit`], and compacts the log just before retention opens the first segment for
/// the `nth` time. Returns the number of purged records, and whether retention has opened it that often.
fn compact_during_retention(nth: i64, progress: Progress) -> (u64, bool) {
    let options = manual_options().compact_in_background(None);
    let storage = half_deleted_log();
    let first = segment_names(&storage).remove(0);
    let copy = format!("{first}.tmp");
    let opens_left = Arc::new(AtomicI64::new(i64::MAX));
    let before_open = Gate::default();
    let after_rename = Gate::default();
    let before = {
        let opens_left = Arc::clone(&opens_left);
        let gate = before_open.clone();
        move |operation: &str, file: &str| {
            if operation == "open" && file == first && opens_left.fetch_sub(1, Ordering::SeqCst) == 1 {
                gate.pass();
            }
            Ok(())
        }
    };
    let gate = after_rename.clone();
    let after = move |operation: &str, file: &str| {
        if operation == "rename" && file == copy {
            gate.pass();
        }
        Ok(())
    };
    let log = open(&options, &HookedStorage::around(Arc::new(storage), Arc::new(before), Arc::new(after)));
    // The first round opens the files for their sizes, under a lock that it must not hold while it is paused.
    log.apply_retention(&Retention::new().max_log_bytes(u64::MAX)).unwrap();

    before_open.close();
    after_rename.close();
    opens_left.store(nth, Ordering::SeqCst);
    let retention = spawn_with(&log, |log| log.apply_retention(&size_limit()));
    let has_decided = || retention.is_finished() || log.stream(KEPT).purge_point().is_some();
    wait_until("retention pauses or purges", || opens_left.load(Ordering::SeqCst) <= 0 || has_decided());
    let is_paused = !has_decided();
    if is_paused {
        let compaction = spawn_with(&log, |log| log.compact(&CompactOptions::new()));
        after_rename.wait_until_blocked();
        if progress == Progress::Renamed {
            before_open.open();
            wait_until("retention purges", has_decided);
        }
        after_rename.open();
        compaction.join().unwrap().unwrap();
    }
    before_open.open();
    after_rename.open();
    (retention.join().unwrap().unwrap(), is_paused)
}

/// A position that retention has noted in the old file belongs to a later batch in the new one.
fn assert_size_limit_purges_only_the_excess(progress: Progress) {
    let (excess, _) = compact_during_retention(i64::MAX, progress);
    assert!(excess > 0);
    for nth in 1.. {
        let (purged, was_paused) = compact_during_retention(nth, progress);
        assert_eq!(purged, excess, "with a compaction before open {nth}");
        if !was_paused {
            assert!(nth > 1, "retention did not open the segment");
            break;
        }
    }
}

#[test]
fn size_limit_keeps_its_records_if_a_segment_is_replaced() {
    assert_size_limit_purges_only_the_excess(Progress::Finished);
}

#[test]
fn size_limit_keeps_its_records_while_a_segment_is_being_replaced() {
    assert_size_limit_purges_only_the_excess(Progress::Renamed);
}

#[test]
fn size_limit_forgets_the_positions_of_earlier_rounds_while_a_segment_is_being_replaced() {
    let purged_offset = |compacts: bool| {
        let after_rename = Gate::default();
        let gate = after_rename.clone();
        let storage = half_deleted_log();
        let copy = format!("{}.tmp", segment_names(&storage)[0]);
        let after = move |operation: &str, file: &str| {
            if operation == "rename" && file == copy {
                gate.pass();
            }
            Ok(())
        };
        let options = manual_options().compact_in_background(None).retention_up_to_cursors(size_limit());
        let log = open(&options, &HookedStorage::around(Arc::new(storage), no_hook(), Arc::new(after)));
        let purged_offset = || log.stream(KEPT).purge_point().map(|point| point.log_offset);
        log.run_maintenance().unwrap();
        let before = purged_offset();

        let compaction = compacts.then(|| {
            after_rename.close();
            let compaction = spawn_with(&log, |log| log.compact(&CompactOptions::new()));
            after_rename.wait_until_blocked();
            compaction
        });
        log.stream(KEPT).append(batch(0, 1, 1_000)).unwrap();
        let round = spawn_with(&log, Log::run_maintenance);
        wait_until("the next round purges", || purged_offset() > before);
        after_rename.open();
        round.join().unwrap().unwrap();
        if let Some(compaction) = compaction {
            compaction.join().unwrap().unwrap();
        }
        purged_offset()
    };
    assert_eq!(purged_offset(true), purged_offset(false));
}
