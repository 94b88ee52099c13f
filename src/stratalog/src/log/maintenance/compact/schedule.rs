//! When the log's own compaction takes its next turn, and what came of it so far.

use std::time::Duration;

use super::report::CompactionStats;
use crate::error::{Error, Result};
use crate::log::core::LogCore;
use crate::log::lock_order;
use crate::log::notifiers::MaintenanceSignal;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Instant, OrderedMutex};

/// The pause after a turn, by its length. Where nothing was appended since the last one, nobody waits for it.
const PAUSES: u32 = 32;
const PAUSES_ALONE: u32 = 1;
/// On a busy machine a turn is long because it waits, and not because others wait for it.
pub(super) const LONGEST_PAUSE: Duration = Duration::from_millis(500);
/// From the open to the first round, and between two: most short sessions have none.
const BETWEEN: Duration = Duration::from_secs(1);
/// After an error. A full disk is not filled again at once.
const AFTER_ERROR: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Schedule {
    /// Something was purged, or a segment sealed.
    asked: AtomicBool,
    /// The thread that takes turns is there.
    running: AtomicBool,
    /// Its end.
    pub(super) turns: MaintenanceSignal,
    state: OrderedMutex<State>,
}

#[derive(Debug)]
struct State {
    next: Instant,
    /// A turn left something to be done.
    unfinished: bool,
    /// Up to here was committed at the last turn.
    committed: u64,
    stats: CompactionStats,
    error: Option<Error>,
}

impl Schedule {
    /// `asked`: what earlier sessions purged may be worth a look.
    pub(super) fn new(asked: bool) -> Self {
        let now = Instant::now();
        let state = State {
            next: now.checked_add(BETWEEN).unwrap_or(now),
            unfinished: false,
            committed: 0,
            stats: CompactionStats::default(),
            error: None,
        };
        Schedule {
            asked: AtomicBool::new(asked),
            running: AtomicBool::new(false),
            turns: MaintenanceSignal::default(),
            state: OrderedMutex::new(lock_order::COMPACTION_STATE, state),
        }
    }

    /// Something may be worth a look by now.
    pub(crate) fn ask(&self, core: &LogCore) {
        let wakes = core.options.compaction.is_some() && core.has_threads();
        if !self.asked.swap(true, Ordering::Relaxed) && wakes {
            core.maintenance.notify();
        }
    }

    /// As [`ask`](Self::ask), by a thread beside one that takes turns.
    pub(super) fn ask_again(&self) {
        self.asked.store(true, Ordering::Relaxed);
    }

    /// Whether a round is due; it is no more then.
    pub(super) fn is_asked(&self) -> bool {
        self.asked.swap(false, Ordering::Relaxed)
    }

    /// How long until a thread is needed that takes turns; `None` if it is there, or there is nothing to do.
    pub(crate) fn begins_in(&self, core: &LogCore) -> Option<Duration> {
        if self.running.load(Ordering::SeqCst) { None } else { self.due_in(core) }
    }

    /// Whether a thread has to be started now; it counts as running then.
    pub(super) fn begins(&self, core: &LogCore) -> bool {
        let begins = self.begins_in(core) == Some(Duration::ZERO);
        self.running.fetch_or(begins, Ordering::SeqCst);
        begins
    }

    /// The thread that takes turns ends.
    pub(super) fn ends(&self) {
        self.running.store(false, Ordering::SeqCst);
    }

    /// How long until the next turn; `None` if there is nothing to do.
    pub(crate) fn due_in(&self, core: &LogCore) -> Option<Duration> {
        core.options.compaction?;
        let state = self.state.lock();
        let is_due = state.unfinished || self.asked.load(Ordering::Relaxed);
        is_due.then(|| state.next.saturating_duration_since(Instant::now()))
    }

    /// A turn is over that left something to be done, or not.
    pub(super) fn took(&self, begun: Instant, outcome: &Result<bool>, committed: u64) {
        let mut state = self.state.lock();
        let is_alone = std::mem::replace(&mut state.committed, committed) == committed;
        let pause = begun.elapsed() * if is_alone { PAUSES_ALONE } else { PAUSES };
        let pause = match outcome {
            Ok(true) => pause.min(LONGEST_PAUSE),
            Ok(false) => pause.max(BETWEEN),
            Err(error) => {
                state.error = Some(error.clone());
                self.ask_again();
                AFTER_ERROR
            }
        };
        state.unfinished = !matches!(outcome, Ok(false));
        let now = Instant::now();
        state.next = now.checked_add(pause).unwrap_or(now);
    }

    pub(super) fn count(&self, add: impl FnOnce(&mut CompactionStats)) {
        add(&mut self.state.lock().stats);
    }

    /// All is done but for damaged segments.
    pub(super) fn set_damage(&self, damage: Option<&Error>) {
        self.state.lock().error = damage.cloned();
    }

    pub(crate) fn stats(&self) -> CompactionStats {
        self.state.lock().stats
    }

    /// What went wrong and will be tried again, or damage that keeps a segment as it is.
    pub(crate) fn error(&self) -> Option<Error> {
        self.state.lock().error.clone()
    }
}
