//! Runs the blocking calls of async code on a thread pool, one at a time and in order.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::task::{Poll, Waker};

use crate::error::Result;
use crate::log::deferred::{check_not_in_waker, wake};
use crate::sync::{Condvar, Mutex};

/// A queue of calls. It occupies at most one thread, however many of them are waiting.
#[derive(Default)]
pub(crate) struct InOrder {
    state: Mutex<State>,
    call_finished: Condvar,
}

#[derive(Default)]
struct State {
    calls: BTreeMap<u64, Box<dyn FnOnce() + Send>>,
    next_key: u64,
    /// Set while a thread is running calls. All those with a lower key have finished.
    running: Option<u64>,
}

impl InOrder {
    /// Queues `call` and returns a future for its result. Dropping that withdraws a call that has not started.
    ///
    /// Fails if no thread can be started.
    pub(crate) fn run<T: Send + 'static>(
        self: &Arc<Self>,
        call: Box<dyn FnOnce() -> T + Send>,
    ) -> Result<impl Future<Output = T> + Send + use<T>> {
        let slot = Arc::new(Mutex::new((None, None::<Waker>)));
        let sender = Arc::clone(&slot);
        let call = move || {
            let result = catch_unwind(AssertUnwindSafe(call));
            let (_, waker) = std::mem::replace(&mut *sender.lock(), (Some(result), None));
            waker.into_iter().for_each(wake);
        };
        let mut state = self.state.lock();
        if state.running.is_none() {
            let queue = Arc::clone(self);
            crate::pool::unblock(move || queue.run_all())?.detach();
            state.running = Some(state.next_key);
        }
        let entry = Entry { queue: Arc::clone(self), key: state.next_key };
        state.calls.insert(entry.key, Box::new(call));
        state.next_key += 1;
        Ok(poll_fn(move |context| {
            let _entry = &entry;
            let mut slot = slot.lock();
            slot.1 = Some(context.waker().clone());
            slot.0.take().map_or(Poll::Pending, |result| {
                Poll::Ready(result.unwrap_or_else(|panic| resume_unwind(panic)))
            })
        }))
    }

    fn run_all(&self) {
        loop {
            let mut state = self.state.lock();
            let next = state.calls.pop_first();
            state.running = next.as_ref().map(|(key, _)| *key);
            drop(state);
            self.call_finished.notify_all();
            let Some((_, call)) = next else { return };
            call();
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state.lock().running.is_none()
    }

    /// Blocks until the calls queued so far have finished. Fails instead of blocking a waker.
    pub(crate) fn wait(&self) -> Result<()> {
        let mut state = self.state.lock();
        let end = state.next_key;
        while state.running.is_some_and(|key| key < end) {
            check_not_in_waker()?;
            self.call_finished.wait(&mut state);
        }
        Ok(())
    }
}

/// Withdraws a call when dropped.
struct Entry {
    queue: Arc<InOrder>,
    key: u64,
}

impl Drop for Entry {
    fn drop(&mut self) {
        let call = self.queue.state.lock().calls.remove(&self.key);
        drop(call);
    }
}
