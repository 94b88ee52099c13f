//! A lock's place in the lock order, and the check that threads keep to it.
//!
//! The check is in debug builds and in those for `tests/schedules`. In other builds a [`Rank`] and a
//! [`Held`] are empty.

#[cfg(any(debug_assertions, shuttle))]
use std::cell::RefCell;

/// The layers that have locks, outermost first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layer {
    Hub,
    Log,
}

/// A lock's place in the lock order. A thread takes locks in ascending order, and never two of one rank.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rank {
    #[cfg(any(debug_assertions, shuttle))]
    place: (Layer, u8),
    #[cfg(any(debug_assertions, shuttle))]
    name: &'static str,
}

impl Rank {
    /// `place` orders the locks of one layer, outermost first.
    #[cfg(any(debug_assertions, shuttle))]
    pub(crate) const fn new(layer: Layer, place: u8, name: &'static str) -> Self {
        Rank { place: (layer, place), name }
    }

    /// `place` orders the locks of one layer, outermost first.
    #[cfg(not(any(debug_assertions, shuttle)))]
    pub(crate) const fn new(_layer: Layer, _place: u8, _name: &'static str) -> Self {
        Rank {}
    }

    /// Before the thread waits for a lock of this rank.
    pub(super) fn check(self) {
        #[cfg(any(debug_assertions, shuttle))]
        let _ = HELD.try_with(|held| {
            if let Some(held) = held.borrow().last_not_before(self) {
                // An unwinding thread must not panic a second time.
                assert!(
                    std::thread::panicking(),
                    "lock order: expected `{}` to be taken before `{}`, found the reverse",
                    self.name,
                    held.name
                );
            }
        });
    }

    /// The thread has a lock of this rank.
    pub(super) fn hold(self) -> Held {
        #[cfg(any(debug_assertions, shuttle))]
        let _ = HELD.try_with(|held| held.borrow_mut().push(self));
        Held {
            #[cfg(any(debug_assertions, shuttle))]
            rank: self,
        }
    }
}

/// Kept beside a guard, and dropped after it.
#[derive(Debug)]
pub(crate) struct Held {
    #[cfg(any(debug_assertions, shuttle))]
    rank: Rank,
}

#[cfg(any(debug_assertions, shuttle))]
impl Drop for Held {
    fn drop(&mut self) {
        let _ = HELD.try_with(|held| held.borrow_mut().remove(self.rank));
    }
}

#[cfg(any(debug_assertions, shuttle))]
super::thread_local! {
    static HELD: RefCell<HeldRanks> = const { RefCell::new(HeldRanks { ranks: [None; MOST_HELD] }) };
}

/// More locks than this are not held at once; the check misses those beyond it.
#[cfg(any(debug_assertions, shuttle))]
const MOST_HELD: usize = 16;

/// What one thread holds. Of fixed size, so that tests that count allocations see none of it.
#[cfg(any(debug_assertions, shuttle))]
struct HeldRanks {
    ranks: [Option<Rank>; MOST_HELD],
}

#[cfg(any(debug_assertions, shuttle))]
impl HeldRanks {
    fn last_not_before(&self, rank: Rank) -> Option<Rank> {
        let held = self.ranks.iter().flatten().max_by_key(|held| held.place)?;
        (held.place >= rank.place).then_some(*held)
    }

    fn push(&mut self, rank: Rank) {
        if let Some(free) = self.ranks.iter_mut().find(|held| held.is_none()) {
            *free = Some(rank);
        }
    }

    fn remove(&mut self, rank: Rank) {
        let of_rank = |held: &&mut Option<Rank>| held.is_some_and(|held| held.place == rank.place);
        if let Some(held) = self.ranks.iter_mut().find(of_rank) {
            *held = None;
        }
    }
}
