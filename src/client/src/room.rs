//! Room for batches on their way to the service.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use stratalog::Error as LogError;
use stratalog::ingest::Result;
use tokio::time::Instant;

use crate::calls::Calls;

/// As much may be on its way. Then a submit waits.
pub(crate) const MOST_BATCHES: usize = 1_024;
pub(crate) const MOST_BYTES: usize = 64 << 20;

/// What is on its way.
#[derive(Debug, Default)]
pub(crate) struct Room {
    taken: Mutex<Taken>,
    freed: Condvar,
}

#[derive(Debug, Default)]
struct Taken {
    batches: usize,
    bytes: usize,
    /// Nothing more is taken.
    is_closed: bool,
}

impl Room {
    /// Waits for room, if the caller wants to.
    pub(crate) fn take(
        self: &Arc<Self>,
        bytes: usize,
        fail_if_full: bool,
        calls: &Calls,
        deadline: Instant,
    ) -> Result<Place> {
        let mut taken = self.taken.lock();
        let is_full = |taken: &mut Taken| {
            let is_full = taken.batches >= MOST_BATCHES || taken.bytes + bytes > MOST_BYTES;
            is_full && taken.batches > 0 && !taken.is_closed
        };
        if fail_if_full && is_full(&mut taken) {
            let (queued_bytes, limit) = (taken.bytes as u64, MOST_BYTES as u64);
            return Err(LogError::QueueFull { queued_bytes, limit }.into());
        }
        if self.freed.wait_while_until(&mut taken, is_full, deadline.into_std()).timed_out() {
            let (address, why) =
                (calls.address.clone(), "the batches before it have no answer yet".to_owned());
            return Err(stratalog::ingest::Error::Unreachable { address, reason: why }.into());
        }
        if taken.is_closed {
            return Err(LogError::Closed.into());
        }
        taken.batches += 1;
        taken.bytes += bytes;
        Ok(Place { room: Arc::clone(self), bytes })
    }

    /// Takes nothing more, and waits until nothing is on its way. False if the time is over before.
    pub(crate) fn close(&self, within: Duration) -> bool {
        let mut taken = self.taken.lock();
        taken.is_closed = true;
        self.freed.notify_all();
        !self.freed.wait_while_for(&mut taken, |taken| taken.batches > 0, within).timed_out()
    }
}

/// Room that a batch has until its outcome is known, or its deadline is over.
#[derive(Debug)]
pub(crate) struct Place {
    room: Arc<Room>,
    bytes: usize,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.room.taken.lock();
        taken.batches -= 1;
        taken.bytes -= self.bytes;
        drop(taken);
        self.room.freed.notify_all();
    }
}
