//! Wakes the futures that wait for a consumer, when that reaches their position or their time has come.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::error::Result;
use crate::hub::consumer::Subscription;
use crate::hub::lock_order;
use crate::ids::{SeqId, StreamId};
use crate::log::deferred::wake;
use crate::pool::{Pool, Task};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Instant, OrderedMutex};

/// The awaited position, and a number that makes the key unique.
type Key = (StreamId, SeqId, u64);

pub(crate) struct Alarms {
    state: OrderedMutex<State>,
    /// Spares the consumers the lock while nobody waits.
    has_alarms: AtomicBool,
    timer: Task,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Key, Entry>,
    times: BTreeSet<(Instant, Key)>,
    last_number: u64,
}

#[derive(Default)]
struct Entry {
    /// See [`Subscription::consumer`].
    consumer: String,
    has_progressed: bool,
    time: Option<Instant>,
    waker: Option<Waker>,
}

impl Alarms {
    pub(crate) fn new() -> Arc<Alarms> {
        let state = OrderedMutex::new(lock_order::ALARMS, State::default());
        Arc::new(Alarms { state, has_alarms: AtomicBool::new(false), timer: Task::default() })
    }

    /// Returns an alarm for a consumer's position in a stream. Fails if no thread can keep the time.
    pub(crate) fn add(
        self: &Arc<Self>,
        stream: StreamId,
        consumer: &str,
        seq_id: SeqId,
    ) -> Result<Alarm<'_>> {
        let pool = Pool::shared()?;
        let mut state = self.state.lock();
        if state.last_number == 0 {
            let this = Arc::downgrade(self);
            self.timer.start(&pool, move || this.upgrade()?.ring_due());
        }
        state.last_number += 1;
        let key = (stream, seq_id, state.last_number);
        state.entries.insert(key, Entry { consumer: consumer.to_owned(), ..Entry::default() });
        self.has_alarms.store(true, Ordering::SeqCst);
        Ok(Alarm { alarms: self, key })
    }

    /// Rings the alarms of the positions that a subscription has reached.
    pub(crate) fn note_progress(&self, subscription: &Subscription) {
        if !self.has_alarms.load(Ordering::SeqCst) {
            return;
        }
        let reached =
            (subscription.stream, SeqId(0), 0)..=(subscription.stream, subscription.awaitable(), u64::MAX);
        let mut wakers = Vec::new();
        for (_, entry) in self.state.lock().entries.range_mut(reached) {
            if entry.consumer == subscription.consumer()
                && !std::mem::replace(&mut entry.has_progressed, true)
            {
                wakers.extend(entry.waker.take());
            }
        }
        wakers.into_iter().for_each(wake);
    }

    /// Lets the timer release its pool. No alarm may be left.
    pub(crate) fn stop(&self) {
        self.timer.stop();
    }

    /// Rings the alarms whose time has come, and returns the time until the next one.
    fn ring_due(&self) -> Option<Duration> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let State { entries, times, .. } = &mut *state;
        let mut wakers = Vec::new();
        while let Some((_, key)) = times.first().copied().filter(|(time, _)| *time <= now) {
            times.pop_first();
            wakers.extend(entries.get_mut(&key).and_then(|entry| entry.waker.take()));
        }
        let next = times.first().map(|(time, _)| *time);
        drop(state);
        wakers.into_iter().for_each(wake);
        next.map(|time| time.saturating_duration_since(Instant::now()))
    }
}

/// The place of one future among the [`Alarms`].
pub(crate) struct Alarm<'a> {
    alarms: &'a Alarms,
    key: Key,
}

impl Alarm<'_> {
    /// Returns whether the consumer has made progress since the last call, which may have been enough.
    pub(crate) fn take_progress(&self) -> bool {
        let mut state = self.alarms.state.lock();
        state.entries.get_mut(&self.key).is_some_and(|entry| std::mem::take(&mut entry.has_progressed))
    }

    /// Is ready once `time` has come. Otherwise the task is woken then, or at the consumer's next progress.
    pub(crate) fn poll_time(&self, time: Instant, context: &Context<'_>) -> Poll<()> {
        // A waker is user code, so none is cloned or dropped under the lock.
        let mut waker = Some(context.waker().clone());
        let mut state = self.alarms.state.lock();
        let State { entries, times, .. } = &mut *state;
        let Some(entry) = entries.get_mut(&self.key).filter(|_| Instant::now() < time) else {
            return Poll::Ready(());
        };
        std::mem::swap(&mut entry.waker, &mut waker);
        if let Some(earlier) = entry.time.replace(time) {
            times.remove(&(earlier, self.key));
        }
        times.insert((time, self.key));
        self.alarms.timer.notify_at(time);
        Poll::Pending
    }
}

impl Drop for Alarm<'_> {
    fn drop(&mut self) {
        let mut state = self.alarms.state.lock();
        let entry = state.entries.remove(&self.key);
        if let Some(time) = entry.as_ref().and_then(|entry| entry.time) {
            state.times.remove(&(time, self.key));
        }
        self.alarms.has_alarms.store(!state.entries.is_empty(), Ordering::SeqCst);
        drop(state);
    }
}
