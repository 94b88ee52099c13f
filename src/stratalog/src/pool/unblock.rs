//! Runs blocking calls on the pool, on behalf of futures.

use std::collections::VecDeque;
use std::sync::Arc;

use async_task::{Builder, Runnable};

use super::Pool;
use crate::error::Result;
use crate::sync::Mutex;

/// Further calls wait for one of these to finish, so that a frozen disk does not use up all threads.
const MAX_CONCURRENT_CALLS: usize = 500;

#[derive(Default)]
pub(super) struct Calls {
    running: usize,
    waiting: VecDeque<Runnable>,
}

/// Runs the blocking calls of one handle, and keeps their threads from ending between two calls.
#[derive(Default)]
pub(crate) struct BlockingPool {
    /// The pools that have been used. There are several only if the callers differ in priority or CPU affinity.
    used: Mutex<Vec<Pool>>,
}

impl BlockingPool {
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
        let mut calls = pool.0.calls.lock();
        if calls.running < MAX_CONCURRENT_CALLS {
            let owner = pool.clone();
            pool.spawn(move || {
                while let Some(call) = next_call(&owner) {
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
fn next_call(pool: &Pool) -> Option<Runnable> {
    let mut calls = pool.0.calls.lock();
    let call = calls.waiting.pop_front();
    calls.running -= usize::from(call.is_none());
    call
}
