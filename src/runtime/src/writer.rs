//! The client's side of fencing, which keeps an abandoned write from taking effect after a later one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, process};

use parking_lot::Mutex;
use stratalog::internal::Epoch;
use uuid::Uuid;

use crate::in_flight::DroppedBatches;

/// The identity under which this process writes to one log, and its current [`Epoch`].
///
/// A sender must read the epoch *before* it checks that its write is still wanted, and must end that epoch
/// *before* it reports that the write has an unknown outcome. Every later write then has a higher epoch.
pub struct Writer {
    id: u128,
    epoch: AtomicU64,
    pub(crate) dropped: DroppedBatches,
}

impl Writer {
    /// Returns the writer for the log with the ID `log_id`.
    ///
    /// All handles in a process share it, so an application can give up on one replica and connect to
    /// another.
    #[must_use]
    pub fn shared(log_id: String) -> Arc<Writer> {
        static WRITERS: Mutex<BTreeMap<(u32, String), Arc<Writer>>> = Mutex::new(BTreeMap::new());

        // A forked child needs its own ID, because it does not see its parent's later epochs.
        let process = process::id();
        let mut writers = WRITERS.lock();
        // A writer that has abandoned nothing need not outlive its handles.
        writers.retain(|(owner, _), writer| {
            *owner == process && (Arc::strong_count(writer) > 1 || writer.epoch().number > 0)
        });
        let new = || {
            Arc::new(Writer {
                id: Uuid::new_v4().as_u128(),
                epoch: AtomicU64::new(0),
                dropped: DroppedBatches::default(),
            })
        };
        Arc::clone(writers.entry((process, log_id)).or_insert_with(new))
    }

    /// Returns the current epoch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        Epoch { writer: self.id, number: self.epoch.load(Ordering::SeqCst) }
    }

    /// Ends `epoch`, unless it has already ended. Writes that it displaces thus cannot displace others in
    /// turn.
    pub fn end(&self, epoch: Epoch) {
        self.epoch.fetch_max(epoch.number + 1, Ordering::SeqCst);
    }

    /// Starts an attempt to write in the current epoch.
    #[must_use]
    pub fn attempt(&self) -> Attempt<'_> {
        Attempt { writer: Some(self), epoch: self.epoch() }
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The dropped batches refer back to this writer.
        f.debug_tuple("Writer").field(&self.epoch()).finish()
    }
}

/// One attempt to write. Dropping it without calling [`settle`](Self::settle) ends its epoch.
#[derive(Debug)]
pub struct Attempt<'a> {
    writer: Option<&'a Writer>,
    epoch: Epoch,
}

impl Attempt<'_> {
    /// Returns the epoch to send with the write.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Records that the attempt has either committed or can never commit.
    pub fn settle(mut self) {
        self.writer = None;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if let Some(writer) = self.writer {
            writer.end(self.epoch);
        }
    }
}
