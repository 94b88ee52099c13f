//! Runs a range of seeds in parallel.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::program::Program;
use crate::run::{Stats, StorageWrapper, run};
use crate::violation::Violation;

/// The result of [`check`].
#[derive(Debug, Clone)]
pub struct Report {
    /// Totals over all programs.
    pub stats: Stats,
    /// The duration of the check.
    pub elapsed: Duration,
    /// The lowest failing seed and its violation.
    pub failure: Option<(u64, Violation)>,
}

/// Callbacks that monitor a running check.
#[derive(Clone, Copy)]
pub struct Observer<'a> {
    /// Called about every ten seconds.
    pub on_progress: &'a (dyn Fn(&Stats, Duration) + Sync),
    /// A program that runs for longer than this is considered hung.
    pub timeout: Duration,
    /// Called repeatedly with the seed of a hung program. [`check`] cannot return until that program ends.
    pub on_timeout: &'a dyn Fn(u64),
}

/// Runs the program for each seed, stopping early at the time limit or the first violation.
pub fn check(
    seeds: Range<u64>,
    time_limit: Option<Duration>,
    threads: usize,
    wrap: &StorageWrapper,
    observer: Observer<'_>,
) -> Report {
    let start = Instant::now();
    let deadline = time_limit.and_then(|time_limit| start.checked_add(time_limit));
    let seeds = Mutex::new(seeds);
    let stop = AtomicBool::new(false);
    let report = Mutex::new(Report { stats: Stats::default(), elapsed: Duration::ZERO, failure: None });
    let on_progress = observer.on_progress;
    // The seed and start time of each worker's current program.
    let slots: Vec<_> = (0..threads.max(1)).map(|_| Mutex::default()).collect();
    let running = Mutex::new(slots.len());
    let worker_exited = Condvar::new();
    let work = |slot: &Mutex<Option<(u64, Instant)>>| {
        while !stop.load(Ordering::Relaxed) && deadline.is_none_or(|deadline| Instant::now() < deadline) {
            let Some(seed) = seeds.lock().next() else { break };
            *slot.lock() = Some((seed, Instant::now()));
            let (stats, result) = run(&Program::from_seed(seed), wrap);
            *slot.lock() = None;
            let mut report = report.lock();
            report.stats.add(stats);
            if let Err(violation) = result {
                stop.store(true, Ordering::Relaxed);
                if report.failure.as_ref().is_none_or(|(lowest, _)| seed < *lowest) {
                    report.failure = Some((seed, violation));
                }
            }
            if start.elapsed() >= report.elapsed + Duration::from_secs(10) {
                report.elapsed = start.elapsed();
                on_progress(&report.stats, report.elapsed);
            }
        }
        *running.lock() -= 1;
        worker_exited.notify_one();
    };
    std::thread::scope(|scope| {
        for slot in &slots {
            scope.spawn(|| work(slot));
        }
        let mut running = running.lock();
        while *running > 0 {
            worker_exited.wait_for(&mut running, observer.timeout.min(Duration::from_secs(1)));
            for (seed, started_at) in slots.iter().filter_map(|slot| *slot.lock()) {
                if started_at.elapsed() > observer.timeout {
                    (observer.on_timeout)(seed);
                }
            }
        }
    });
    Report { elapsed: start.elapsed(), ..report.into_inner() }
}
