//! What is known of the collections. All of it is on a standby, too: no failover takes it back.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::Mutex;
use stratalog::ingest::CollectionStatus;
use stratalog::{LogOffset, Observers, PurgePoint, SeqId, StreamId};

/// Beyond so many, those that nobody is subscribed to are forgotten.
const MOST: usize = 100_000;

/// How far a collection is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Collection {
    /// The log_offset that is given out next.
    pub(crate) next: u64,
    /// Every record up to here is gone.
    pub(crate) purged: u64,
    pub(crate) is_fork: bool,
}

impl Default for Collection {
    fn default() -> Self {
        Collection { next: 1, purged: 0, is_fork: false }
    }
}

impl Collection {
    pub(crate) fn newest(&self) -> u64 {
        self.next - 1
    }

    pub(crate) fn log_offsets(&self) -> Range<LogOffset> {
        LogOffset(self.purged + 1)..LogOffset(self.next)
    }

    pub(crate) fn purge_point(&self) -> Option<PurgePoint> {
        (self.purged > 0).then_some(PurgePoint::new(SeqId(self.purged), LogOffset(self.purged)))
    }

    pub(crate) fn status(&self) -> CollectionStatus {
        let mut status = CollectionStatus::new(SeqId(self.newest()));
        status.newest_seq_id = SeqId(self.newest());
        status.log_offsets = self.log_offsets();
        status.purged = self.purge_point();
        status.is_fork = self.is_fork;
        status
    }

    /// Both are true; each may be older in part.
    fn learn(&mut self, other: Collection) {
        self.next = self.next.max(other.next);
        self.purged = self.purged.max(other.purged);
        self.is_fork |= other.is_fork;
    }
}

#[derive(Debug, Default)]
pub(crate) struct Known {
    collections: Mutex<HashMap<StreamId, Entry>>,
    pub(crate) observers: Observers,
}

#[derive(Debug, Default)]
struct Entry {
    collection: Collection,
    /// Subscriptions to it that are being made.
    held: usize,
    lost: Option<Collection>,
}

impl Known {
    /// A collection of which nothing is known counts as empty.
    pub(crate) fn collection(&self, id: StreamId) -> Collection {
        self.collections.lock().get(&id).map(|entry| entry.collection).unwrap_or_default()
    }

    /// Tells the observers if there are new records.
    pub(crate) fn learn(&self, id: StreamId, found: Collection) {
        let mut all = self.collections.lock();
        let entry = all.entry(id).or_default();
        let before = entry.collection.next;
        entry.collection.learn(found);
        let has_grown = entry.collection.next > before;
        drop(all);
        if has_grown {
            self.tell(id);
        }
    }

    /// The database has less of a collection than was known. Those that read it are told.
    pub(crate) fn note_loss(&self, id: StreamId, found: Collection) {
        self.collections.lock().entry(id).or_default().lost = Some(found);
        self.tell(id);
    }

    /// What is left of a collection that lost records, if it did.
    pub(crate) fn loss(&self, id: StreamId) -> Option<Collection> {
        self.collections.lock().get(&id)?.lost
    }

    fn tell(&self, id: StreamId) {
        // One that panics must not end the work of others.
        let told = AssertUnwindSafe(|| self.observers.committed(std::iter::once(id)));
        let _ = catch_unwind(told);
    }

    /// Keeps what is known of a collection until [`release`](Self::release).
    pub(crate) fn hold(&self, id: StreamId) {
        self.collections.lock().entry(id).or_default().held += 1;
    }

    pub(crate) fn release(&self, id: StreamId) {
        if let Some(entry) = self.collections.lock().get_mut(&id) {
            entry.held -= 1;
        }
    }

    /// Forgets some if they are too many. `used` is asked under the lock: what was held until then is among them.
    pub(crate) fn forget(&self, used: impl FnOnce() -> HashSet<StreamId>) {
        let mut all = self.collections.lock();
        if all.len() > MOST {
            let used = used();
            all.retain(|id, entry| entry.held > 0 || entry.lost.is_some() || used.contains(id));
        }
    }
}
