//! Locks with a place in the lock order. They cost what the plain ones cost, but in debug builds.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use super::rank::{Held, Rank};
use super::{Condvar, Instant, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// A mutex with a place in the lock order.
pub(crate) struct OrderedMutex<T> {
    rank: Rank,
    inner: Mutex<T>,
}

/// A read-write lock with a place in the lock order, the same for readers and writers.
pub(crate) struct OrderedRwLock<T> {
    rank: Rank,
    inner: RwLock<T>,
}

/// A guard of either.
pub(crate) struct Ordered<G> {
    // Goes first: the lock is held no longer than its rank.
    guard: G,
    _held: Held,
}

pub(crate) type OrderedMutexGuard<'a, T> = Ordered<MutexGuard<'a, T>>;

impl<T> OrderedMutex<T> {
    pub(crate) const fn new(rank: Rank, value: T) -> Self {
        OrderedMutex { rank, inner: Mutex::new(value) }
    }

    pub(crate) fn lock(&self) -> OrderedMutexGuard<'_, T> {
        self.rank.check();
        Ordered { guard: self.inner.lock(), _held: self.rank.hold() }
    }

    /// Waits for nothing, so it may be tried out of order.
    pub(crate) fn try_lock(&self) -> Option<OrderedMutexGuard<'_, T>> {
        let guard = self.inner.try_lock()?;
        Some(Ordered { guard, _held: self.rank.hold() })
    }
}

impl<T> OrderedRwLock<T> {
    pub(crate) const fn new(rank: Rank, value: T) -> Self {
        OrderedRwLock { rank, inner: RwLock::new(value) }
    }

    pub(crate) fn read(&self) -> Ordered<RwLockReadGuard<'_, T>> {
        self.rank.check();
        Ordered { guard: self.inner.read(), _held: self.rank.hold() }
    }

    pub(crate) fn write(&self) -> Ordered<RwLockWriteGuard<'_, T>> {
        self.rank.check();
        Ordered { guard: self.inner.write(), _held: self.rank.hold() }
    }
}

/// A wait gives the lock up and takes it again, and keeps its rank meanwhile: it must be the innermost
/// one that the thread holds.
impl<T> OrderedMutexGuard<'_, T> {
    pub(crate) fn wait(&mut self, condvar: &Condvar) {
        condvar.wait(&mut self.guard);
    }

    /// Threads that wait for the lock have it first.
    pub(crate) fn give_way(&mut self) {
        #[cfg(not(shuttle))]
        MutexGuard::bump(&mut self.guard);
    }

    /// True if the time is over.
    pub(crate) fn wait_until(&mut self, condvar: &Condvar, deadline: Instant) -> bool {
        condvar.wait_until(&mut self.guard, deadline).timed_out()
    }

    /// True if the time is over.
    pub(crate) fn wait_for(&mut self, condvar: &Condvar, time: Duration) -> bool {
        condvar.wait_for(&mut self.guard, time).timed_out()
    }
}

impl<G: Deref> Deref for Ordered<G> {
    type Target = G::Target;

    fn deref(&self) -> &Self::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for Ordered<G> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.guard
    }
}

impl<G: fmt::Debug> fmt::Debug for Ordered<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.guard.fmt(f)
    }
}

impl<T: fmt::Debug> fmt::Debug for OrderedMutex<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl<T: fmt::Debug> fmt::Debug for OrderedRwLock<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[cfg(all(test, debug_assertions, not(shuttle)))]
mod tests {
    use super::*;
    use crate::sync::Layer;

    const OUTER: Rank = Rank::new(Layer::Hub, 1, "outer");
    const INNER: Rank = Rank::new(Layer::Log, 0, "inner");

    #[test]
    fn locks_are_taken_in_order_and_let_go_in_any() {
        let (outer, inner) = (OrderedMutex::new(OUTER, 1), OrderedRwLock::new(INNER, 2));
        for _ in 0..2 {
            let first = outer.lock();
            let second = inner.read();
            drop(first);
            assert_eq!(*second, 2);
        }
    }

    #[test]
    #[should_panic(expected = "lock order: expected `outer` to be taken before `inner`, found the reverse")]
    fn an_outer_lock_under_an_inner_one_is_refused() {
        let (outer, inner) = (OrderedMutex::new(OUTER, ()), OrderedMutex::new(INNER, ()));
        let _second = inner.lock();
        let _first = outer.lock();
    }

    #[test]
    #[should_panic(expected = "lock order")]
    fn two_locks_of_one_rank_are_refused() {
        let (one, other) = (OrderedMutex::new(OUTER, ()), OrderedMutex::new(OUTER, ()));
        let _one = one.lock();
        let _other = other.lock();
    }

    #[test]
    #[should_panic(expected = "lock order")]
    fn a_lock_that_was_tried_out_of_order_counts_as_held() {
        let (outer, inner) = (OrderedMutex::new(OUTER, ()), OrderedMutex::new(INNER, ()));
        let second = inner.lock();
        let _first = outer.try_lock();
        drop(second);
        let _again = outer.lock();
    }

    #[test]
    fn a_wait_keeps_the_rank() {
        let outer = OrderedMutex::new(OUTER, ());
        let mut guard = outer.lock();
        assert!(guard.wait_for(&Condvar::new(), Duration::from_millis(1)));
        assert!(guard.wait_until(&Condvar::new(), Instant::now()));
        drop(guard);
        drop(outer.lock());
    }
}
