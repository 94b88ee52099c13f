//! Ranked locks, which detect lock order violations in debug and shuttle builds.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use super::{Condvar, Instant, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// In other builds, the checks compile to nothing.
const CHECKED: bool = cfg!(any(debug_assertions, shuttle));

/// The maximum number of locks tracked per thread. Additional locks are not checked.
const MAX_HELD: usize = 16;

/// The layers that have locks, outermost first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layer {
    Hub,
    Log,
}

/// A position in the lock order. A thread must acquire locks in strictly ascending order of rank.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rank {
    level: (Layer, u8),
    name: &'static str,
}

impl Rank {
    /// Creates a rank. `level` orders the locks within a layer, outermost first.
    pub(crate) const fn new(layer: Layer, level: u8, name: &'static str) -> Self {
        Rank { level: (layer, level), name }
    }

    /// Asserts that the current thread may block on a lock of this rank.
    fn check(self) {
        if !CHECKED {
            return;
        }
        let _ = HELD.try_with(|held| {
            if let Some(held) = held.borrow().find_conflict(self) {
                // An unwinding thread must not panic a second time.
                assert!(
                    std::thread::panicking(),
                    "lock order violation: acquiring `{}` while holding `{}`",
                    self.name,
                    held.name
                );
            }
        });
    }

    /// Records that the current thread holds a lock of this rank.
    fn hold(self) -> RankGuard {
        if CHECKED {
            let _ = HELD.try_with(|held| held.borrow_mut().push(self));
        }
        RankGuard { rank: self }
    }
}

/// Removes a rank from the current thread's held set when dropped.
#[derive(Debug)]
struct RankGuard {
    rank: Rank,
}

impl Drop for RankGuard {
    fn drop(&mut self) {
        if CHECKED {
            let _ = HELD.try_with(|held| held.borrow_mut().remove(self.rank));
        }
    }
}

super::thread_local! {
    static HELD: RefCell<HeldRanks> = const { RefCell::new(HeldRanks { ranks: [None; MAX_HELD] }) };
}

/// The ranks held by a thread. This is an array so that it does not affect tests that count allocations.
struct HeldRanks {
    ranks: [Option<Rank>; MAX_HELD],
}

impl HeldRanks {
    fn find_conflict(&self, rank: Rank) -> Option<Rank> {
        let held = self.ranks.iter().flatten().max_by_key(|held| held.level)?;
        (held.level >= rank.level).then_some(*held)
    }

    fn push(&mut self, rank: Rank) {
        if let Some(slot) = self.ranks.iter_mut().find(|held| held.is_none()) {
            *slot = Some(rank);
        }
    }

    fn remove(&mut self, rank: Rank) {
        let has_rank = |held: &&mut Option<Rank>| held.is_some_and(|held| held.level == rank.level);
        if let Some(held) = self.ranks.iter_mut().find(has_rank) {
            *held = None;
        }
    }
}

/// A mutex with a rank in the lock order.
pub(crate) struct OrderedMutex<T> {
    rank: Rank,
    inner: Mutex<T>,
}

/// A reader-writer lock with a rank in the lock order. Readers and writers have the same rank.
pub(crate) struct OrderedRwLock<T> {
    rank: Rank,
    inner: RwLock<T>,
}

/// A guard for an [`OrderedMutex`] or [`OrderedRwLock`].
pub(crate) struct OrderedGuard<G> {
    // Declared first so that the lock is released before its rank.
    guard: G,
    _rank: RankGuard,
}

pub(crate) type OrderedMutexGuard<'a, T> = OrderedGuard<MutexGuard<'a, T>>;
pub(crate) type OrderedReadGuard<'a, T> = OrderedGuard<RwLockReadGuard<'a, T>>;
pub(crate) type OrderedWriteGuard<'a, T> = OrderedGuard<RwLockWriteGuard<'a, T>>;

impl<T> OrderedMutex<T> {
    pub(crate) const fn new(rank: Rank, value: T) -> Self {
        OrderedMutex { rank, inner: Mutex::new(value) }
    }

    pub(crate) fn lock(&self) -> OrderedMutexGuard<'_, T> {
        self.rank.check();
        OrderedGuard { guard: self.inner.lock(), _rank: self.rank.hold() }
    }

    /// Tries to acquire the lock. This cannot deadlock, so the lock order is not checked.
    pub(crate) fn try_lock(&self) -> Option<OrderedMutexGuard<'_, T>> {
        let guard = self.inner.try_lock()?;
        Some(OrderedGuard { guard, _rank: self.rank.hold() })
    }
}

impl<T> OrderedRwLock<T> {
    pub(crate) const fn new(rank: Rank, value: T) -> Self {
        OrderedRwLock { rank, inner: RwLock::new(value) }
    }

    pub(crate) fn read(&self) -> OrderedReadGuard<'_, T> {
        self.rank.check();
        OrderedGuard { guard: self.inner.read(), _rank: self.rank.hold() }
    }

    pub(crate) fn write(&self) -> OrderedWriteGuard<'_, T> {
        self.rank.check();
        OrderedGuard { guard: self.inner.write(), _rank: self.rank.hold() }
    }

    /// Acquires several of `locks`, which have the same rank, in the order of their indexes. `locks` must not be empty.
    pub(crate) fn lock_each<'a, G>(
        locks: &'a [Self],
        indexes: BTreeSet<usize>,
        lock: impl Fn(&'a RwLock<T>) -> G,
    ) -> OrderedGuard<Vec<G>> {
        let rank = locks[0].rank;
        rank.check();
        let guard = indexes.into_iter().map(|index| lock(&locks[index].inner)).collect();
        OrderedGuard { guard, _rank: rank.hold() }
    }
}

/// Waiting releases and reacquires the lock but keeps its rank, so it must be the innermost lock held.
impl<T> OrderedMutexGuard<'_, T> {
    pub(crate) fn wait(&mut self, condvar: &Condvar) {
        condvar.wait(&mut self.guard);
    }

    /// Temporarily yields the lock to a waiting thread, if there is one.
    pub(crate) fn bump(&mut self) {
        #[cfg(not(shuttle))]
        MutexGuard::bump(&mut self.guard);
    }

    /// Waits for a notification. Returns `true` if the deadline passed.
    pub(crate) fn wait_until(&mut self, condvar: &Condvar, deadline: Instant) -> bool {
        condvar.wait_until(&mut self.guard, deadline).timed_out()
    }

    /// Waits for a notification. Returns `true` if the timeout elapsed.
    pub(crate) fn wait_for(&mut self, condvar: &Condvar, timeout: Duration) -> bool {
        condvar.wait_for(&mut self.guard, timeout).timed_out()
    }
}

impl<G: Deref> Deref for OrderedGuard<G> {
    type Target = G::Target;

    fn deref(&self) -> &Self::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for OrderedGuard<G> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.guard
    }
}

impl<G: fmt::Debug> fmt::Debug for OrderedGuard<G> {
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

    const OUTER: Rank = Rank::new(Layer::Hub, 1, "outer");
    const INNER: Rank = Rank::new(Layer::Log, 0, "inner");

    #[test]
    fn locks_can_be_released_in_any_order() {
        let outer = OrderedMutex::new(OUTER, 1);
        let inner = OrderedRwLock::new(INNER, 2);
        for _ in 0..2 {
            let first = outer.lock();
            let second = inner.read();
            drop(first);
            assert_eq!(*second, 2);
        }
    }

    #[test]
    #[should_panic(expected = "lock order violation: acquiring `outer` while holding `inner`")]
    fn locking_out_of_order_panics() {
        let outer = OrderedMutex::new(OUTER, ());
        let inner = OrderedMutex::new(INNER, ());
        let _second = inner.lock();
        let _first = outer.lock();
    }

    #[test]
    #[should_panic(expected = "lock order")]
    fn locking_same_rank_twice_panics() {
        let first = OrderedMutex::new(OUTER, ());
        let second = OrderedMutex::new(OUTER, ());
        let _first = first.lock();
        let _second = second.lock();
    }

    #[test]
    #[should_panic(expected = "lock order")]
    fn try_lock_records_rank() {
        let outer = OrderedMutex::new(OUTER, ());
        let inner = OrderedMutex::new(INNER, ());
        let second = inner.lock();
        let _first = outer.try_lock();
        drop(second);
        let _again = outer.lock();
    }

    #[test]
    fn wait_keeps_rank() {
        let outer = OrderedMutex::new(OUTER, ());
        let mut guard = outer.lock();
        assert!(guard.wait_for(&Condvar::new(), Duration::from_millis(1)));
        assert!(guard.wait_until(&Condvar::new(), Instant::now()));
        drop(guard);
        drop(outer.lock());
    }
}
