//! Runs blocking calls on the pool, on behalf of futures.

use std::collections::VecDeque;
use std::sync::Arc;

use async_task::{Builder, Runnable};

use super::Pool;
use crate::error::Result;
use crate::sync::Mutex;

/// Further calls wait for one of these to finish, so that a frozen disk does not use up all threads.
const MAX_CONCURRENT_CALLS: usize = 500;

pub(super) struct Calls {
    limit: usize,
    running: usize,
    waiting: VecDeque<Runnable>,
}

impl Default for Calls {
    fn default() -> Self {
        Calls { limit: MAX_CONCURRENT_CALLS, running: 0, waiting: VecDeque::new() }
    }
}

/// Runs the blocking calls of one handle, and keeps their threads from ending between two calls.
#[derive(Default)]
pub(crate) struct BlockingPool {
    /// The pools that have been used. There are several only if the callers differ in priority or CPU affinity.
    used: Mutex<Vec<Pool>>,
    /// Set if the calls have a limit of their own, instead of that of the pool.
    calls: Option<Arc<Mutex<Calls>>>,
}

impl BlockingPool {
    /// Returns one that runs at most this many calls at once.
    pub(crate) fn with_threads(limit: usize) -> Self {
        let calls = Some(Arc::new(Mutex::new(Calls { limit, ..Calls::default() })));
        BlockingPool { calls, ..BlockingPool::default() }
    }

    /// Starts `call` on another thread, and returns a future for its result. Dropping the future cancels the
    /// call, unless it has started.
    ///
    /// Fails without running `call` if no thread can be started.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<async_task::Task<T>> {
        let pool = self.pool()?;
        // The future completes in its first poll, so it is never scheduled again.
        let (call, task) =
            Builder::new().propagate_panic(true).spawn(|()| async { call() }, drop::<Runnable>);
        let queue = self.calls.as_ref().unwrap_or(&pool.0.calls);
        let mut calls = queue.lock();
        if calls.running < calls.limit {
            let queue = Arc::clone(queue);
            pool.spawn(move || {
                while let Some(call) = next_call(&queue) {
                    call.run();
                }
            })?;
            calls.running += 1;
        }
        calls.waiting.push_back(call);
        Ok(task)
    }

    fn pool(&self) -> Result<Pool> {
        let pool = Pool::shared()?;
        let mut used = self.used.lock();
        if !used.iter().any(|other| Arc::ptr_eq(&other.0, &pool.0)) {
            used.push(pool.clone());
        }
        Ok(pool)
    }
}

/// Returns `None` if the calling job should finish.
fn next_call(queue: &Mutex<Calls>) -> Option<Runnable> {
    let mut calls = queue.lock();
    let call = calls.waiting.pop_front();
    calls.running -= usize::from(call.is_none());
    call
}
