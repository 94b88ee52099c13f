//! Whether the current thread is inside a callback or a waker, or belongs to a hub.

use std::cell::RefCell;

use crate::log::append::outcome::in_a_waker;
use crate::sync::thread_local;

thread_local! {
    static ENTERED: RefCell<Vec<Scope>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// A thread of the hub with this number.
    Thread(u64),
    /// A run of a subscription of any hub: its callback, or the destructor of that.
    Callback,
}

/// Until it is dropped, the current thread is inside.
#[derive(Debug)]
pub(super) struct Entered(());

impl Entered {
    pub(super) fn thread(hub: u64) -> Self {
        Self::enter(Scope::Thread(hub))
    }

    pub(super) fn callback() -> Self {
        Self::enter(Scope::Callback)
    }

    fn enter(scope: Scope) -> Self {
        let _ = ENTERED.try_with(|entered| entered.borrow_mut().push(scope));
        Entered(())
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        let _ = ENTERED.try_with(|entered| entered.borrow_mut().pop());
    }
}

/// In a callback of any hub, or a waker: must not wait for what other threads run.
pub(super) fn in_callback() -> bool {
    in_a_waker() || is_inside(|scope| *scope == Scope::Callback)
}

/// In a callback or a waker, or on a thread of this hub: must not wait for the hub's threads to end.
pub(super) fn in_callback_or_thread_of(hub: u64) -> bool {
    in_callback() || is_inside(|scope| *scope == Scope::Thread(hub))
}

fn is_inside(which: impl Fn(&Scope) -> bool) -> bool {
    ENTERED.try_with(|entered| entered.borrow().iter().any(which)).unwrap_or(false)
}
