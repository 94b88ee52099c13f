//! The table of subscriptions, with their phases and the queue for workers. Nothing here blocks or starts a thread.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use super::deadlines::Deadlines;
use super::workers::Workers;
use crate::error::{Error, Result};
use crate::hub::consumer::{Phase, PullWaker, Subscription, SubscriptionId, Task, Termination};
use crate::ids::{SeqId, StreamId};
use crate::pool::Pool;
use crate::sync::Instant;
use crate::sync::thread::{self, ThreadId};

/// The number of terminated subscriptions whose status can still be looked up by ID.
const MAX_RETAINED_STATUSES: usize = 16_384;

/// The data protected by the scheduler's lock. Subscriptions are identified by their `u64` key.
#[derive(Default)]
pub(super) struct Table {
    pub(super) slots: HashMap<u64, Slot>,
    pub(super) keys_by_id: HashMap<SubscriptionId, u64>,
    /// The active subscription that advances each cursor.
    cursor_owners: HashMap<(StreamId, String), u64>,
    /// Terminated subscriptions whose status is retained, oldest first.
    terminated: VecDeque<u64>,
    /// Subscriptions waiting for a worker, with the time they were queued. An entry becomes stale if its
    /// subscription is claimed inline or cancelled.
    pub(super) queue: VecDeque<(u64, Instant)>,
    last_dequeue: Option<Instant>,
    pub(super) end_waiters: BTreeMap<(SeqId, u64), EndWaiter>,
    /// The subscription that each thread in `unsubscribe` is waiting for. Used to detect deadlocks.
    pub(super) waits_for: HashMap<ThreadId, u64>,
    /// The worker that is saving cursors for the others.
    pub(super) saver: Option<ThreadId>,
    /// The turns that wait for that worker's next save. They count as running on its thread.
    pub(super) waiting_turns: Vec<Turn>,
    pub(super) workers: Workers,
    pub(super) deadlines: Deadlines,
    /// The number of workers that have a reference to the hub.
    pub(super) running_workers: usize,
    /// Set while the timer is active.
    pub(super) pool: Option<Pool>,
}

/// The scheduler's entry for one subscription.
pub(super) struct Slot {
    pub(super) subscription: Arc<Subscription>,
    pub(super) phase: Phase,
    /// Set if the subscription was cancelled while running.
    pub(super) cancel_reason: Option<Termination>,
    /// Whether the queue has an entry, possibly stale, for this subscription.
    in_queue: bool,
    /// The number of appending threads that are about to run this subscription inline.
    pub(super) inline_appends: usize,
    /// Set if the stream was deleted while the subscription was running, which it has to notice without delay.
    pub(super) skips_backoff: bool,
}

impl Slot {
    pub(super) fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running(_))
    }
}

/// A consumer waiting for the log to reach the end of its range, through a commit to any stream.
pub(super) enum EndWaiter {
    Subscription,
    Pull(Arc<PullWaker>),
}

/// A turn that has delivered its records, and has yet to save its cursor.
pub(crate) struct Turn {
    pub(crate) subscription: Arc<Subscription>,
    pub(crate) task: Box<Task>,
}

impl Table {
    pub(super) fn new(max_threads: usize) -> Self {
        Table { workers: Workers::new(max_threads), ..Table::default() }
    }

    pub(super) fn insert(&mut self, subscription: &Arc<Subscription>) {
        let key = subscription.key;
        self.keys_by_id.insert(subscription.id.clone(), key);
        if let Some(cursor) = cursor_key(subscription) {
            self.cursor_owners.insert(cursor, key);
        }
        let slot = Slot {
            subscription: Arc::clone(subscription),
            phase: Phase::Running(thread::current().id()),
            cancel_reason: None,
            in_queue: false,
            inline_appends: 0,
            skips_backoff: false,
        };
        self.slots.insert(key, slot);
    }

    pub(super) fn check_cursor_unused(&self, cursor: (StreamId, String)) -> Result<()> {
        let Some(owner) = self.cursor_owners.get(&cursor).and_then(|key| self.slots.get(key)) else {
            return Ok(());
        };
        let (_, cursor) = cursor;
        Err(Error::SubscriptionConflict {
            subscription: owner.subscription.id.to_string(),
            cursor: Some(cursor),
        })
    }

    pub(super) fn phase(&self, key: u64) -> Option<Phase> {
        self.slots.get(&key).map(|slot| slot.phase)
    }

    pub(super) fn set_phase(&mut self, key: u64, phase: Phase) {
        if let Some(slot) = self.slots.get_mut(&key) {
            slot.phase = phase;
        }
    }

    pub(super) fn is_running(&self, key: u64) -> bool {
        self.slots.get(&key).is_some_and(Slot::is_running)
    }

    pub(super) fn wake(&mut self, key: u64) {
        if self.slots.get(&key).is_some_and(|slot| slot.phase.awaits_records() && slot.inline_appends == 0) {
            self.enqueue(key);
        }
    }

    pub(super) fn enqueue(&mut self, key: u64) {
        self.remove_end_waiter(key);
        let Some(slot) = self.slots.get_mut(&key) else { return };
        if let Phase::Linger(deadline) = slot.phase {
            self.deadlines.retries.remove(&(deadline, key));
        }
        slot.phase = Phase::Queued;
        if !slot.in_queue {
            slot.in_queue = true;
            self.queue.push_back((key, Instant::now()));
        }
    }

    /// Dequeues the next subscription and marks it as running on `thread`.
    pub(super) fn take_job(&mut self, thread: ThreadId) -> Option<Arc<Subscription>> {
        while let Some((key, _)) = self.queue.pop_front() {
            let Some(slot) = self.slots.get_mut(&key) else { continue };
            slot.in_queue = false;
            if slot.phase == Phase::Queued {
                slot.phase = Phase::Running(thread);
                self.last_dequeue = Some(Instant::now());
                return Some(Arc::clone(&slot.subscription));
            }
        }
        None
    }

    /// Marks an idle or queued subscription as running on `thread`. Returns `false` in any other phase.
    pub(super) fn claim(&mut self, key: u64, thread: ThreadId) -> bool {
        let Some(slot) = self.slots.get_mut(&key) else { return false };
        let available = slot.phase.awaits_records() || slot.phase == Phase::Queued;
        if available {
            if let Phase::Linger(deadline) = slot.phase {
                self.deadlines.retries.remove(&(deadline, key));
            }
            slot.phase = Phase::Running(thread);
            self.remove_end_waiter(key);
        }
        available
    }

    /// Returns the later of the oldest job's arrival and the last dequeue, or `None` if the queue is empty.
    pub(super) fn last_queue_progress(&self) -> Option<Instant> {
        let &(_, queued_at) = self.queue.front()?;
        self.last_dequeue.max(Some(queued_at))
    }

    /// Returns when to spawn another worker, or `None` if none is needed or allowed.
    pub(super) fn spawn_deadline(&self) -> Option<Instant> {
        let &(_, queued_at) = self.queue.front()?;
        let deadline = self.workers.spawn_deadline(queued_at, self.last_queue_progress()?)?;
        self.deadlines.next_spawn.max(Some(deadline))
    }

    /// Returns `true` if the thread running `key` is `waiter`, or is waiting for it directly or indirectly.
    pub(super) fn would_deadlock(&self, waiter: ThreadId, mut key: u64) -> bool {
        while let Some(Phase::Running(owner)) = self.phase(key) {
            if owner == waiter {
                return true;
            }
            let Some(&next) = self.waits_for.get(&owner) else { break };
            key = next;
        }
        false
    }

    pub(super) fn retire(&mut self, key: u64, reason: Termination) {
        self.remove_end_waiter(key);
        let Some(slot) = self.slots.get_mut(&key) else { return };
        let reason =
            slot.cancel_reason.take().filter(|_| reason != Termination::Unsubscribed).unwrap_or(reason);
        let was_terminated = slot.phase.is_terminated();
        slot.phase = Phase::Terminated(reason);
        let _ = slot.subscription.termination.set(reason);
        slot.subscription.cancel();
        match reason {
            Termination::Unsubscribed if was_terminated => self.remove_terminated(key),
            Termination::Unsubscribed => self.remove(key),
            _ if was_terminated => {}
            _ => self.retain_status(key),
        }
    }

    pub(super) fn close(&mut self) {
        for slot in self.slots.values_mut() {
            match slot.phase {
                Phase::Terminated(_) => continue,
                Phase::Running(_) => {
                    slot.cancel_reason.get_or_insert(Termination::Closed);
                }
                Phase::Idle | Phase::Queued | Phase::Backoff(_) | Phase::Linger(_) => {
                    slot.phase = Phase::Terminated(Termination::Closed)
                }
            }
            slot.subscription.cancel();
        }
        self.deadlines.retries.clear();
        self.deadlines.windows.clear();
        self.end_waiters.clear();
        self.queue.clear();
    }

    pub(super) fn remove_end_waiter(&mut self, key: u64) {
        if let Some(end) = self.slots.get(&key).and_then(|slot| slot.subscription.options.end) {
            self.end_waiters.remove(&(end, key));
        }
    }

    fn release_cursor(&mut self, key: u64) {
        let cursor = self.slots.get(&key).and_then(|slot| cursor_key(&slot.subscription));
        if let Some(cursor) = cursor.filter(|cursor| self.cursor_owners.get(cursor) == Some(&key)) {
            self.cursor_owners.remove(&cursor);
        }
    }

    /// Keeps the status of a newly terminated subscription, evicting the oldest if the limit is exceeded.
    fn retain_status(&mut self, key: u64) {
        self.release_cursor(key);
        self.terminated.push_back(key);
        if self.terminated.len() > MAX_RETAINED_STATUSES
            && let Some(oldest) = self.terminated.pop_front()
        {
            self.remove(oldest);
        }
    }

    pub(super) fn remove_terminated(&mut self, key: u64) {
        self.terminated.retain(|other| *other != key);
        self.remove(key);
    }

    fn remove(&mut self, key: u64) {
        self.release_cursor(key);
        let Some(slot) = self.slots.remove(&key) else { return };
        if self.keys_by_id.get(&slot.subscription.id) == Some(&key) {
            self.keys_by_id.remove(&slot.subscription.id);
        }
    }
}

pub(super) fn cursor_key(subscription: &Subscription) -> Option<(StreamId, String)> {
    subscription.options.advanced_cursor().map(|name| (subscription.stream, name.to_owned()))
}
