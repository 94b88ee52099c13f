//! Runs blocking calls on the pool, on behalf of futures.

use std::collections::VecDeque;

use async_task::{Builder, Runnable};

use super::Pool;

/// Further calls wait for one of these to finish, so that a frozen disk does not use up all threads.
const MAX_CONCURRENT_CALLS: usize = 500;

#[derive(Default)]
pub(super) struct Calls {
    running: usize,
    waiting: VecDeque<Runnable>,
}

/// Starts `call` on another thread, and returns a future for its result. Dropping the future cancels the
/// call, unless it has started.
///
/// If the pool has no idle thread and cannot start one, the call runs before this function returns.
pub(crate) fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> async_task::Task<T> {
    let (runnable, task) = Builder::new().propagate_panic(true).spawn(|()| async { call() }, schedule);
    runnable.schedule();
    task
}

fn schedule(call: Runnable) {
    let Ok(pool) = Pool::shared() else {
        call.run();
        return;
    };
    let mut calls = pool.0.calls.lock();
    calls.waiting.push_back(call);
    if calls.running < MAX_CONCURRENT_CALLS {
        calls.running += 1;
        drop(calls);
        pool.clone().spawn_or_run(move || {
            while let Some(call) = next_call(&pool) {
                call.run();
            }
        });
    }
}

/// Returns `None` if the calling job should finish.
fn next_call(pool: &Pool) -> Option<Runnable> {
    let mut calls = pool.0.calls.lock();
    let call = calls.waiting.pop_front();
    calls.running -= usize::from(call.is_none());
    call
}
