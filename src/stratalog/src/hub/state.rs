//! What handles, pulls and the hub's threads share.

use std::sync::{Arc, Weak};

use super::dispatcher::Dispatcher;
use super::feed::Feed;
use super::options::HubOptions;
use super::reentrancy::Entered;
use super::scheduler::{Role, Scheduler};
use crate::error::{Error, Result};
use crate::log::CommitObserver;
use crate::sync::atomic::{AtomicU64, Ordering};

/// A hub. Its lock order is in [`lock_order`](super::lock_order).
///
/// What waits for what: `unsubscribe` and `close` for the end of a run; `append` for the position of inline
/// subscriptions, but never from inside a callback. A wait inside a callback that would close a circle is
/// not begun. In a waker none of them waits.
pub(super) struct HubState {
    /// Tells this hub from others of the process.
    pub(super) number: u64,
    pub(super) feed: Arc<dyn Feed>,
    pub(super) dispatcher: Arc<Dispatcher>,
    next_key: AtomicU64,
}

impl HubState {
    /// `thread_body` is what the hub's threads run.
    pub(super) fn new(
        number: u64,
        feed: Arc<dyn Feed>,
        options: &HubOptions,
        thread_body: fn(&HubState, Role),
    ) -> Arc<Self> {
        let state = Arc::new_cyclic(|this: &Weak<Self>| {
            let this = Weak::clone(this);
            // The thread takes the hub's state itself: the thread that starts it may be the one that
            // commits, and must not become the last to hold the log.
            let run = move |role| {
                let _entered = Entered::thread(number);
                if let Some(state) = this.upgrade() {
                    thread_body(&state, role);
                }
            };
            let dispatcher = Arc::new(Dispatcher::new(Scheduler::new(options, Box::new(run))));
            HubState { number, feed, dispatcher, next_key: AtomicU64::new(1) }
        });
        let observer = Arc::clone(&state.dispatcher) as Arc<dyn CommitObserver>;
        state.feed.observe(Arc::downgrade(&observer));
        state
    }

    pub(super) fn scheduler(&self) -> &Scheduler {
        &self.dispatcher.scheduler
    }

    /// Refuses a call once the hub is closed, and in a forked child: threads of its parent may have had the hub's locks.
    pub(super) fn check_open(&self) -> Result<()> {
        self.feed.check_process()?;
        if self.is_closed() { Err(Error::Closed) } else { Ok(()) }
    }

    /// A number that no other subscription or pull of the hub has.
    pub(super) fn new_key(&self) -> u64 {
        self.next_key.fetch_add(1, Ordering::Relaxed)
    }
}
