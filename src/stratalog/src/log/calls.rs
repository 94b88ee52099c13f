//! Wakers and observers are called by threads that hold no lock of the log, as they may call the log.
//!
//! A thread that purges, frees segments, syncs or writes a checkpoint may lead, or stop the log, while it holds a
//! lock. It makes those calls when it has released the last one of these locks.

use std::cell::RefCell;
use std::mem;
use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::sync::{OrderedMutex, OrderedMutexGuard, thread_local};

thread_local! {
    static THREAD: RefCell<Thread> = const { RefCell::new(Thread { locks: 0, calls: Vec::new() }) };
}

struct Thread {
    /// How many locks it holds under which it may commit.
    locks: u32,
    /// To be made once it holds none.
    calls: Vec<Box<dyn FnOnce()>>,
}

impl Thread {
    fn released(&mut self) -> Vec<Box<dyn FnOnce()>> {
        self.locks -= 1;
        if self.locks == 0 { mem::take(&mut self.calls) } else { Vec::new() }
    }
}

/// Whether a call has to wait.
pub(crate) fn must_wait() -> bool {
    THREAD.try_with(|thread| thread.borrow().locks > 0).unwrap_or(false)
}

/// Makes the call once this thread holds no such lock: at once, most often.
pub(crate) fn call_unlocked(call: impl FnOnce() + 'static) {
    if !must_wait() {
        return call();
    }
    let _ = THREAD.try_with(|thread| thread.borrow_mut().calls.push(Box::new(call)));
}

/// Drops a value of the user's, whose destructor may panic.
pub(crate) fn discard<T>(value: T) {
    if let Err(payload) = catch_unwind(AssertUnwindSafe(|| drop(value))) {
        // The payload's destructor may panic as well.
        mem::forget(payload);
    }
}

/// Takes a lock under which the thread may commit.
pub(crate) fn lock<T>(mutex: &OrderedMutex<T>) -> CommittingGuard<'_, T> {
    may_commit(mutex.lock())
}

/// The thread may commit under the lock of this guard.
pub(crate) fn may_commit<G>(guard: G) -> Committing<G> {
    let counted = THREAD.try_with(|thread| thread.borrow_mut().locks += 1).is_ok();
    Committing { guard, _release: Release { counted } }
}

pub(crate) type CommittingGuard<'a, T> = Committing<OrderedMutexGuard<'a, T>>;

pub(crate) struct Committing<G> {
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

impl<G: Deref> Deref for Committing<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for Committing<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}
