//! Runs the blocking calls of async code on a thread pool, one at a time and in order.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::task::{Poll, Waker};

use crate::error::Result;
use crate::log::deferred::{check_not_in_waker, wake};
use crate::pool::BlockingPool;
use crate::sync::{Condvar, Mutex};

/// A queue of calls. It occupies at most one thread, however many of them are waiting.
#[derive(Default)]
pub(crate) struct InOrder {
    state: Mutex<State>,
    call_finished: Condvar,
    /// Also runs those calls of the handle whose order does not matter.
    pub(crate) pool: BlockingPool,
}

#[derive(Default)]
struct State {
    calls: BTreeMap<u64, Call>,
    /// The total size of `calls` and of the running call.
    bytes: u64,
    next_key: u64,
    /// Set while a thread is running calls. All those with a lower key have finished.
    running: Option<u64>,
}

struct Call {
    run: Box<dyn FnOnce() + Send>,
    bytes: u64,
}

impl InOrder {
    /// Queues `call` and returns a future for its result. Dropping that withdraws a call that has not started.
    ///
    /// `bytes` is the size of the batch that the call writes, if any. Fails if no thread can be started.
    pub(crate) fn run<T: Send + 'static>(
        self: &Arc<Self>,
        call: Box<dyn FnOnce() -> T + Send>,
        bytes: u64,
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
            self.pool.run(move || queue.run_all())?.detach();
            state.running = Some(state.next_key);
        }
        let entry = Entry { queue: Arc::clone(self), key: state.next_key };
        state.calls.insert(entry.key, Call { run: Box::new(call), bytes });
        state.bytes += bytes;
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
        let mut finished_bytes = 0;
        loop {
            let mut state = self.state.lock();
            state.bytes -= finished_bytes;
            let next = state.calls.pop_first();
            state.running = next.as_ref().map(|(key, _)| *key);
            drop(state);
            self.call_finished.notify_all();
            let Some((_, call)) = next else { return };
            (call.run)();
            finished_bytes = call.bytes;
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state.lock().running.is_none()
    }

    /// Returns the total size of the unfinished calls, or `None` if there is none.
    pub(crate) fn bytes(&self) -> Option<u64> {
        let state = self.state.lock();
        state.running.map(|_| state.bytes)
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
        let mut state = self.queue.state.lock();
        let call = state.calls.remove(&self.key);
        state.bytes -= call.as_ref().map_or(0, |call| call.bytes);
        drop(state);
        drop(call);
    }
}
