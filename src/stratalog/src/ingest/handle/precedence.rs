//! Lets a conditional append go ahead of a handle's other appends to its collection.
//!
//! A condition can be checked only against committed records, and busy producers always have one in flight. They therefore pause.
//! The condition alone decides whether the append is safe, so a pause may end early.

use std::time::Duration;

use crate::StreamId;
use crate::hub::in_callback;
use crate::log::deferred::in_waker;
use crate::sync::atomic::{AtomicUsize, Ordering};
use crate::sync::{Condvar, Instant, Mutex};

const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The collections in which an append has precedence.
#[derive(Default)]
pub(in crate::ingest) struct Precedence {
    /// The number of holders, which spares the other appends a lock.
    count: AtomicUsize,
    holders: Mutex<Holders>,
    released: Condvar,
}

#[derive(Default)]
struct Holders {
    last_number: u64,
    current: Vec<(StreamId, u64)>,
}

impl Precedence {
    /// Runs `work`, while the other appends to a collection wait.
    pub(in crate::ingest) fn hold<T>(&self, id: StreamId, work: impl FnOnce() -> T) -> T {
        let mut holders = self.holders.lock();
        holders.last_number += 1;
        let holder = (id, holders.last_number);
        holders.current.push(holder);
        self.count.store(holders.current.len(), Ordering::Relaxed);
        drop(holders);
        let _release = std::mem::DropGuard::new((), |()| {
            let mut holders = self.holders.lock();
            holders.current.retain(|other| *other != holder);
            self.count.store(holders.current.len(), Ordering::Relaxed);
            self.released.notify_all();
        });
        work()
    }

    pub(super) fn is_held(&self, id: StreamId) -> bool {
        self.count.load(Ordering::Relaxed) > 0
            && self.holders.lock().current.iter().any(|(held, _)| *held == id)
    }

    /// Waits for those that have precedence in a collection now, but not for their successors.
    pub(super) fn give_way(&self, id: StreamId) {
        // The holder may be waiting for a callback or a waker.
        if !self.is_held(id) || in_callback() || in_waker() {
            return;
        }
        let deadline = Instant::now() + MAX_PAUSE;
        let mut holders = self.holders.lock();
        let last_number = holders.last_number;
        while holders.current.iter().any(|(held, number)| *held == id && *number <= last_number)
            && Instant::now() < deadline
        {
            self.released.wait_until(&mut holders, deadline);
        }
    }
}
