//! Wakers and observers are called by threads that hold no lock of the log, as they may call the log.
//!
//! A thread that purges, frees segments, syncs or writes a checkpoint may lead, or stop the log, while it holds a
//! lock. It makes those calls when it has released the last one of these locks.

use std::cell::{Cell, RefCell};
use std::mem;
use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::Waker;

use crate::sync::{OrderedMutex, OrderedMutexGuard};

thread_local! {
    static THREAD: RefCell<ThreadState> = const { RefCell::new(ThreadState { locks: 0, calls: Vec::new() }) };
}

thread_local! {
    /// How many wakers of others this thread is calling, one inside the other.
    static WAKER_DEPTH: Cell<u32> = const { Cell::new(0) };
}

struct ThreadState {
    /// How many locks it holds under which it may commit.
    locks: u32,
    /// To be made once it holds none.
    calls: Vec<Box<dyn FnOnce()>>,
}

impl ThreadState {
    fn released(&mut self) -> Vec<Box<dyn FnOnce()>> {
        self.locks -= 1;
        if self.locks == 0 { mem::take(&mut self.calls) } else { Vec::new() }
    }
}

/// Whether a call has to wait.
pub(crate) fn is_deferring() -> bool {
    THREAD.try_with(|thread| thread.borrow().locks > 0).unwrap_or(false)
}

/// Makes the call once this thread holds no such lock: at once, most often.
pub(crate) fn call_unlocked(call: impl FnOnce() + 'static) {
    if !is_deferring() {
        return call();
    }
    let _ = THREAD.try_with(|thread| thread.borrow_mut().calls.push(Box::new(call)));
}

/// Drops a value of the user's, whose destructor may panic.
pub(crate) fn drop_catching_panic<T>(value: T) {
    if let Err(payload) = catch_unwind(AssertUnwindSafe(|| drop(value))) {
        // The payload's destructor may panic as well.
        mem::forget(payload);
    }
}

/// Takes a lock under which the thread may commit.
pub(crate) fn lock<T>(mutex: &OrderedMutex<T>) -> DeferMutexGuard<'_, T> {
    defer_while(mutex.lock())
}

/// The thread may commit under the lock of this guard.
pub(crate) fn defer_while<G>(guard: G) -> DeferGuard<G> {
    let counted = THREAD.try_with(|thread| thread.borrow_mut().locks += 1).is_ok();
    DeferGuard { guard, _release: Release { counted } }
}

pub(crate) type DeferMutexGuard<'a, T> = DeferGuard<OrderedMutexGuard<'a, T>>;

pub(crate) struct DeferGuard<G> {
    // Goes first: the calls are made without the lock.
    guard: G,
    _release: Release,
}

struct Release {
    counted: bool,
}

impl Drop for Release {
    fn drop(&mut self) {
        if self.counted {
            let calls = THREAD.try_with(|thread| thread.borrow_mut().released());
            calls.into_iter().flatten().for_each(|call| call());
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

/// Whether this thread is in a waker that a log or a hub called: others may wait for it to come back.
pub(crate) fn in_waker() -> bool {
    WAKER_DEPTH.try_with(|waking| waking.get() > 0).unwrap_or(false)
}

/// An executor that panics is not to take the committing thread along, nor others that wait.
pub(crate) fn wake(waker: Waker) {
    let _ = WAKER_DEPTH.try_with(|waking| waking.set(waking.get() + 1));
    if let Err(payload) = catch_unwind(AssertUnwindSafe(|| waker.wake())) {
        drop_catching_panic(payload);
    }
    let _ = WAKER_DEPTH.try_with(|waking| waking.set(waking.get() - 1));
}
