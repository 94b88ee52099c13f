//! Followers and `verify` do not mistake the activity of a concurrent writer for corruption.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{Batch, Durability, Log, Options, SeqId, check};
use testkit::wrapped::{Hook, HookedStorage};
use testkit::{small_options, thinned};

use super::support::{Sweep, append, options, stream, verify};

/// Fills several segments, varying the record size so that frame positions differ between calls.
fn fill_segments(log: &Log) -> SeqId {
    let mut last = SeqId(0);
    let len = 3_000 + 1_000 * (log.committed().0 % 3) as usize;
    // This record pins one segment between those that are freed.
    log.stream(stream(2)).append(["stays"]).unwrap();
    for n in 0..64 {
        last = log.stream(stream(1)).append(Batch::one(testkit::payload(n, len))).unwrap().first_seq_id;
    }
    last
}

fn churn(log: &Log) -> SeqId {
    let last = fill_segments(log);
    log.stream(stream(1)).purge(SeqId(log.committed().0 - 1)).unwrap();
    last
}

/// Counts directory listings between `start` and `stop`.
#[derive(Clone)]
struct ListCounter(Arc<AtomicU64>);

impl ListCounter {
    fn new() -> ListCounter {
        ListCounter(Arc::new(AtomicU64::new(u64::MAX)))
    }
    fn start(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
    fn stop(&self) -> u64 {
        self.0.swap(u64::MAX, Ordering::Relaxed)
    }
    /// Returns hooks that run the writer before and after the listings numbered `from..=up_to`.
    fn hooks(&self, log: &Log, (from, up_to): (u64, u64), timing: Timing) -> (Hook, Hook) {
        let counter = Arc::clone(&self.0);
        let writer = log.clone();
        let in_window = move |counter: &AtomicU64| (from..=up_to).contains(&counter.load(Ordering::Relaxed));
        let before = move |operation: &str, _: &str| {
            if operation == "list" && counter.load(Ordering::Relaxed) < 1_000 {
                counter.fetch_add(1, Ordering::Relaxed);
                if in_window(&counter) {
                    match timing {
                        Timing::Before => {
                            churn(&writer);
                        }
                        Timing::Around => {
                            fill_segments(&writer);
                        }
                        Timing::After => {}
                    }
                }
            }
            Ok(())
        };
        let counter = Arc::clone(&self.0);
        let writer = log.clone();
        let after = move |operation: &str, _: &str| {
            if operation == "list" && in_window(&counter) && !matches!(timing, Timing::Before) {
                churn(&writer);
            }
            Ok(())
        };
        (Arc::new(before), Arc::new(after))
    }
}

/// The timing of writer activity relative to a directory listing. With `Around`, listed segments are
/// freed immediately, and the control record that frees them is in an unlisted segment.
#[derive(Clone, Copy, Debug)]
enum Timing {
    Before,
    Around,
    After,
}

fn cases() -> impl Iterator<Item = ((u64, u64), Timing)> {
    let timing = [Timing::Before, Timing::Around, Timing::After];
    thinned(
        WINDOWS.into_iter().flat_map(move |window| timing.into_iter().map(move |timing| (window, timing))),
        4,
    )
}

/// Inclusive ranges of listings during which the writer is active.
const WINDOWS: [(u64, u64); 9] = [(1, 1), (2, 2), (3, 3), (4, 4), (1, 2), (2, 3), (2, 4), (1, 4), (3, 6)];

/// Returns a writer, and a view of its storage that runs the writer whenever it is listed.
fn racing_writer(window: (u64, u64), timing: Timing) -> (Log, ListCounter, HookedStorage) {
    let storage = MemoryStorage::new();
    let log = testkit::open(&small_options(), &storage);
    churn(&log);
    churn(&log);
    let counter = ListCounter::new();
    let (before, after) = counter.hooks(&log, window, timing);
    (log, counter, HookedStorage::around(Arc::new(storage), before, after))
}

#[test]
fn follower_catches_up_while_segments_are_freed() {
    for (window, timing) in cases() {
        let (log, counter, storage) = racing_writer(window, timing);
        let follower = small_options().open_storage_read_only(Arc::new(storage)).unwrap();
        churn(&log);
        let last = churn(&log);
        counter.start();
        while follower.refresh().unwrap() {}
        let listings = counter.stop();
        assert!(listings >= 2, "only {listings} listings: the follower never hit a freed segment");
        assert!(follower.committed() >= last, "{window:?} {timing:?}: {} of {last}", follower.committed());
    }
}

#[test]
fn read_only_open_succeeds_while_segments_are_freed() {
    for (window, timing) in cases() {
        let (log, counter, storage) = racing_writer(window, timing);
        // The last record is not yet known to be durable.
        let last = SeqId(fill_segments(&log).0 - 1);
        counter.start();
        let follower = small_options().open_storage_read_only(Arc::new(storage)).unwrap();
        assert!(follower.committed() >= last, "{window:?} {timing:?}: {} of {last}", follower.committed());
    }
}

#[test]
fn verify_ignores_concurrently_freed_segments() {
    for (window, timing) in cases() {
        let (_log, counter, storage) = racing_writer(window, timing);
        counter.start();
        let report = check::verify_storage(&storage, &mut |_| {}).unwrap();
        assert!(report.is_clean(), "{window:?} {timing:?}: {:#?}", report.findings);
    }
}

fn verify_during_appends(sweep: &Sweep, options: &Options, storage: &Arc<dyn Storage>) {
    let log = options.open_storage(Arc::clone(storage)).unwrap();
    append(&log, 1);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for writer in 0..3 {
            let log = &log;
            let stop = &stop;
            scope.spawn(move || {
                let mut n = writer;
                while !stop.load(Ordering::Relaxed) {
                    append(log, n);
                    n += 3;
                    if n % 200 == 1 {
                        log.checkpoint().unwrap();
                    }
                    if n % 64 < 3 {
                        std::thread::sleep(Duration::from_millis(u64::from(n % 128 < 3) * 60));
                    }
                }
            });
        }
        let start = Instant::now();
        let mut passes = 0;
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            while passes < 4 || start.elapsed() < Duration::from_millis(sweep.scale(1_000)) {
                let before = log.committed();
                let report = verify(storage.as_ref());
                assert!(report.is_clean(), "{:#?}", report.findings);
                assert!(
                    report.last_seq_id >= before.min(log.durable()),
                    "{} before {before}",
                    report.last_seq_id
                );
                passes += 1;
            }
        }));
        stop.store(true, Ordering::Relaxed);
        result.unwrap();
    });
    log.close().unwrap();
    let report = verify(storage.as_ref());
    assert!(report.is_clean() && report.records == log.stats().commits.records, "{:#?}", report.findings);
}

fn verify_is_clean_during_appends_in_memory(sweep: &Sweep) {
    for durability in [Durability::Sync, Durability::Buffered(None)] {
        let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
        verify_during_appends(sweep, &options().durability(durability), &storage);
    }
}
sweep_tests!(verify_is_clean_during_appends_in_memory, 10);

fn verify_is_clean_during_appends_on_disk(sweep: &Sweep) {
    for durability in
        [Durability::Sync, Durability::Buffered(None), Durability::Buffered(Some(Duration::from_millis(20)))]
    {
        let dir = tempfile::tempdir().unwrap();
        let storage: Arc<dyn Storage> = Arc::new(DiskStorage::existing(dir.path()).unwrap());
        verify_during_appends(sweep, &options().durability(durability), &storage);
    }
}
sweep_tests!(verify_is_clean_during_appends_on_disk, 10);
