//! Defers user callbacks until the current thread has released the log's locks.
//!
//! Wakers and observers may read from the log or drop its last handle, so running them under a lock could
//! deadlock. However, a thread that purges, frees segments, syncs or writes a checkpoint may lead a group
//! commit or poison the log while it holds a lock. Such locks are wrapped in a [`DeferGuard`], and callbacks
//! are queued until the thread drops its last guard.

use std::cell::{Cell, RefCell};
use std::mem;
use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::Waker;

use crate::error::{Error, Result};
use crate::sync::{OrderedMutex, OrderedMutexGuard, thread_local};

thread_local! {
    static THREAD: RefCell<ThreadState> = const { RefCell::new(ThreadState { guards: 0, callbacks: Vec::new() }) };
    static IN_WAKER: Cell<bool> = const { Cell::new(false) };
}

struct ThreadState {
    /// The number of live [`DeferGuard`]s.
    guards: u32,
    /// Callbacks to run when the last guard is dropped.
    callbacks: Vec<Box<dyn FnOnce()>>,
}

impl ThreadState {
    fn release(&mut self) -> Vec<Box<dyn FnOnce()>> {
        self.guards -= 1;
        if self.guards == 0 { mem::take(&mut self.callbacks) } else { Vec::new() }
    }
}

/// Returns whether this thread holds a [`DeferGuard`].
pub(crate) fn is_deferring() -> bool {
    THREAD.try_with(|thread| thread.borrow().guards > 0).unwrap_or(false)
}

/// Runs `callback` now, or queues it if this thread holds a [`DeferGuard`].
pub(crate) fn call_unlocked(callback: impl FnOnce() + 'static) {
    if !is_deferring() {
        return callback();
    }
    let _ = THREAD.try_with(|thread| thread.borrow_mut().callbacks.push(Box::new(callback)));
}

/// Drops a user-provided value whose destructor may panic.
pub(crate) fn drop_catching_panic<T>(value: T) {
    if let Err(payload) = catch_unwind(AssertUnwindSafe(|| drop(value))) {
        // The payload's destructor may panic as well.
        mem::forget(payload);
    }
}

/// Locks `mutex` and defers callbacks until it is unlocked.
pub(crate) fn lock<T>(mutex: &OrderedMutex<T>) -> DeferMutexGuard<'_, T> {
    defer_while(mutex.lock())
}

/// Wraps `guard` so that callbacks are deferred until it is dropped.
pub(crate) fn defer_while<G>(guard: G) -> DeferGuard<G> {
    let registered = THREAD.try_with(|thread| thread.borrow_mut().guards += 1).is_ok();
    DeferGuard { guard, _scope: DeferScope { registered } }
}

pub(crate) type DeferMutexGuard<'a, T> = DeferGuard<OrderedMutexGuard<'a, T>>;

/// A lock guard that runs deferred callbacks after it releases the lock.
pub(crate) struct DeferGuard<G> {
    // Fields are dropped in order, so the lock is released before the callbacks run.
    guard: G,
    _scope: DeferScope,
}

struct DeferScope {
    /// False if the thread-local state had already been destroyed.
    registered: bool,
}

impl Drop for DeferScope {
    fn drop(&mut self) {
        if self.registered {
            let callbacks = THREAD.try_with(|thread| thread.borrow_mut().release());
            callbacks.into_iter().flatten().for_each(|callback| callback());
        }
    }
}

impl<G: Deref> Deref for DeferGuard<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for DeferGuard<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

/// Returns whether this thread is inside a waker called by a log or hub, and so may be blocking a commit.
pub(crate) fn in_waker() -> bool {
    IN_WAKER.try_with(Cell::get).unwrap_or(false)
}

/// Checks that the thread may wait for the log.
///
/// # Errors
/// Fails in a waker, which may be running on the thread that has to complete the call.
#[inline]
pub fn check_not_in_waker() -> Result<()> {
    if in_waker() { Err(waker_error()) } else { Ok(()) }
}

#[cold]
fn waker_error() -> Error {
    let message =
        "a waker cannot write to the log, close it or wait for it; schedule the task instead of running it";
    Error::Invalid(message.to_owned())
}

/// Runs `call` as if this thread were not inside a waker.
pub(crate) fn outside_waker<T>(call: impl FnOnce() -> T) -> T {
    with_in_waker(false, call)
}

/// Calls `waker` and catches any panic, so that a faulty executor cannot affect the leader or other waiters.
pub(crate) fn wake(waker: Waker) {
    as_waker(|| waker.wake());
}

/// Runs `call`, which may wake a caller's task, under the rules for wakers: it cannot wait for a log, and a panic is caught.
pub fn as_waker(call: impl FnOnce()) {
    if let Err(payload) = with_in_waker(true, || catch_unwind(AssertUnwindSafe(call))) {
        drop_catching_panic(payload);
    }
}

fn with_in_waker<T>(in_waker: bool, call: impl FnOnce() -> T) -> T {
    let previous = IN_WAKER.try_with(|flag| flag.replace(in_waker)).unwrap_or(false);
    let result = call();
    let _ = IN_WAKER.try_with(|flag| flag.set(previous));
    result
}
