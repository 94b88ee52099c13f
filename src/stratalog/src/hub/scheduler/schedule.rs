//! What the scheduler's lock protects.

use std::sync::Arc;

use super::Subscription;
use super::ends::EndWaiters;
use super::queue::RunQueue;
use super::slots::SlotTable;
use super::timer::TimerState;
use super::waits::WaitGraph;
use super::workers::WorkerPool;
use super::{HubOptions, Phase, Slot, Terminal, Work};
use crate::sync::thread::{self, ThreadId};

#[derive(Debug)]
pub(super) struct Schedule {
    pub(super) slots: SlotTable,
    pub(super) queue: RunQueue,
    pub(super) workers: WorkerPool,
    pub(super) timer: TimerState,
    pub(super) ends: EndWaiters,
    pub(super) waits: WaitGraph,
    /// Workers and the timer.
    pub(super) threads: usize,
}

/// A subscription that was told to leave.
pub(in crate::hub) struct Dismissed {
    /// It leaves after the call it is in.
    pub(in crate::hub) runs: bool,
    /// Its callback, for the caller to drop without the lock. Until the subscription is retired it counts
    /// as running, so that others that remove it wait as well.
    pub(in crate::hub) work: Option<Box<Work>>,
}

impl Schedule {
    pub(super) fn new(options: &HubOptions) -> Self {
        Schedule {
            slots: SlotTable::new(options.max_terminated),
            queue: RunQueue::default(),
            workers: WorkerPool::new(options.max_threads),
            timer: TimerState::default(),
            ends: EndWaiters::default(),
            waits: WaitGraph::default(),
            threads: 0,
        }
    }

    pub(super) fn phase(&self, key: u64) -> Option<Phase> {
        self.slots.get(key).map(|slot| slot.phase)
    }

    pub(super) fn is_running(&self, key: u64) -> bool {
        self.slots.get(key).is_some_and(Slot::is_running)
    }

    /// Something was committed.
    pub(super) fn wake(&mut self, key: u64) {
        if self.slots.get(key).is_some_and(|slot| slot.phase == Phase::Idle && slot.helpers == 0) {
            self.enqueue(key);
        }
    }

    pub(super) fn enqueue(&mut self, key: u64) {
        self.forget_end(key);
        let Some(slot) = self.slots.get_mut(key) else { return };
        slot.phase = Phase::Queued;
        if !slot.in_queue {
            slot.in_queue = true;
            self.queue.push(key);
        }
    }

    /// The next one in the queue, which now runs on `thread`.
    pub(super) fn take_job(&mut self, thread: ThreadId) -> Option<Arc<Subscription>> {
        while let Some(key) = self.queue.pop() {
            let Some(slot) = self.slots.get_mut(key) else { continue };
            slot.in_queue = false;
            if slot.phase == Phase::Queued {
                slot.phase = Phase::Running(thread);
                self.queue.note_taken();
                return Some(Arc::clone(&slot.subscription));
            }
        }
        None
    }

    /// Makes it run on `thread`, if it is idle or queued.
    pub(super) fn seize(&mut self, key: u64, thread: ThreadId) -> bool {
        let Some(slot) = self.slots.get_mut(key) else { return false };
        let free = matches!(slot.phase, Phase::Idle | Phase::Queued);
        if free {
            slot.phase = Phase::Running(thread);
            self.forget_end(key);
        }
        free
    }

    /// The end of a run on `thread`.
    pub(super) fn set_phase(&mut self, key: u64, thread: ThreadId, phase: Phase) {
        if let Some(slot) = self.slots.get_mut(key)
            && slot.phase == Phase::Running(thread)
        {
            slot.phase = phase;
        }
    }

    /// From a pause, without a run.
    pub(super) fn resume(&mut self, key: u64) {
        self.forget_pause(key);
        if let Some(slot) = self.slots.get_mut(key)
            && let Phase::Paused(_) = slot.phase
        {
            slot.phase = Phase::Idle;
        }
    }

    pub(super) fn dismiss(&mut self, key: u64, how: Terminal) -> Dismissed {
        self.forget_end(key);
        self.forget_pause(key);
        let Some(slot) = self.slots.get_mut(key) else { return Dismissed { runs: false, work: None } };
        slot.leaves();
        if slot.is_running() {
            if slot.leave.is_none() || how == Terminal::Unsubscribed {
                slot.leave = Some(how);
            }
            return Dismissed { runs: true, work: None };
        }
        let work = slot.subscription.work.lock().take();
        if work.is_some() {
            slot.phase = Phase::Running(thread::current().id());
            slot.leave = Some(how);
        }
        Dismissed { runs: false, work }
    }

    /// A subscription without a callback is over, for good.
    pub(super) fn retire(&mut self, key: u64, how: Terminal) {
        self.forget_end(key);
        let Some(slot) = self.slots.get_mut(key) else { return };
        let how = match (slot.leave.take(), how) {
            (Some(told), Terminal::Ended | Terminal::Stopped | Terminal::Closed) => told,
            _ => how,
        };
        let known = slot.is_over();
        slot.phase = Phase::Over(how);
        slot.leaves();
        match how {
            Terminal::Unsubscribed if known => self.slots.forget_remembered(key),
            Terminal::Unsubscribed => self.slots.forget(key),
            _ if known => {}
            _ => self.slots.remember(key),
        }
    }

    /// Nothing is called back any more. What runs leaves after the call it is in, all others now, and
    /// their callbacks stay where they are.
    pub(super) fn shut(&mut self) {
        for slot in self.slots.iter_mut() {
            match slot.phase {
                Phase::Over(_) => continue,
                Phase::Running(_) => {
                    slot.leave.get_or_insert(Terminal::Closed);
                }
                Phase::Idle | Phase::Queued | Phase::Paused(_) => slot.phase = Phase::Over(Terminal::Closed),
            }
            slot.leaves();
        }
        self.timer.forget_pauses();
        self.ends.clear();
        self.queue.clear();
        self.workers.wake_all();
    }

    /// `thread` is about to wait until `key` no longer runs. False if that would never be.
    pub(super) fn begin_wait(&mut self, thread: ThreadId, key: u64) -> bool {
        let slots = &self.slots;
        self.waits.begin(thread, key, |key| match slots.get(key)?.phase {
            Phase::Running(runner) => Some(runner),
            _ => None,
        })
    }

    fn forget_end(&mut self, key: u64) {
        if let Some(end) = self.slots.get(key).and_then(|slot| slot.subscription.config.end) {
            self.ends.remove(end, key);
        }
    }

    fn forget_pause(&mut self, key: u64) {
        if let Some(Phase::Paused(until)) = self.phase(key) {
            self.timer.forget_pause(until, key);
        }
    }
}
