//! What is known of the collections that have subscriptions.
//!
//! A subscription may take for granted that a collection holds nothing new up to a SeqId. So what is said here was said by
//! the service of this very collection, and never follows from what another one got.

use std::collections::{HashMap, HashSet};
use std::sync::Weak;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};
use stratalog::ingest::CollectionStatus;
use stratalog::{Appended, CommitObserver, Error, Observers, Result, SeqId, StreamId};

use stratalog_proto::MAX_WATCHED_COLLECTIONS;

#[derive(Debug, Default)]
pub(crate) struct Known {
    collections: Mutex<Collections>,
    learned: Condvar,
    observers: Observers,
}

#[derive(Debug, Default)]
struct Collections {
    watched: HashMap<StreamId, Watched>,
    /// All that are watched are known up to here.
    committed: SeqId,
    /// No more updates will arrive.
    is_stopped: bool,
}

#[derive(Debug)]
struct Watched {
    /// `None` until the service has told of it.
    status: Option<CollectionStatus>,
    /// The number of the request that added it.
    since: u64,
    /// Subscriptions to it that are being made.
    beginning: usize,
}

impl Known {
    pub(crate) fn status(&self, id: StreamId) -> Option<CollectionStatus> {
        self.collections.lock().watched.get(&id)?.status.clone()
    }

    pub(crate) fn committed(&self) -> SeqId {
        self.collections.lock().committed
    }

    /// A subscription to it is being made. True if nobody has asked for it yet.
    pub(crate) fn begin(&self, id: StreamId) -> Result<bool> {
        let mut all = self.collections.lock();
        let (size, limit) = (all.watched.len() as u64 + 1, MAX_WATCHED_COLLECTIONS as u64);
        if size > limit && !all.watched.contains_key(&id) {
            return Err(Error::Limit { resource: stratalog::Resource::WatchedCollections, size, limit });
        }
        let mut is_new = false;
        let watched = all.watched.entry(id).or_insert_with(|| {
            is_new = true;
            Watched { status: None, since: u64::MAX, beginning: 0 }
        });
        watched.beginning += 1;
        Ok(is_new)
    }

    /// The subscription is made, or was refused.
    pub(crate) fn begun(&self, id: StreamId) {
        if let Some(watched) = self.collections.lock().watched.get_mut(&id) {
            watched.beginning -= 1;
        }
    }

    /// Waits until the service has told of it. False if it did not in time.
    pub(crate) fn wait_for(&self, id: StreamId, until: Instant) -> bool {
        let mut all = self.collections.lock();
        let is_unknown = |all: &mut Collections| {
            !all.is_stopped && all.watched.get(&id).is_some_and(|one| one.status.is_none())
        };
        !self.learned.wait_while_until(&mut all, is_unknown, until).timed_out()
    }

    /// Request `number` asks for these. Before the first one, all are asked for.
    pub(crate) fn asked(&self, number: u64, ids: &[StreamId]) {
        let mut all = self.collections.lock();
        for id in ids {
            if let Some(watched) = all.watched.get_mut(id) {
                watched.since = number;
            }
        }
    }

    pub(crate) fn all(&self) -> Vec<StreamId> {
        self.collections.lock().watched.keys().copied().collect()
    }

    /// Forgets those that have no subscription. `subscribed` is asked under the lock: what a subscription has begun by
    /// then is there.
    pub(crate) fn keep(&self, subscribed: impl FnOnce() -> Vec<StreamId>) -> Vec<StreamId> {
        let mut all = self.collections.lock();
        let subscribed: HashSet<_> = subscribed().into_iter().collect();
        let idle = all.watched.extract_if(|id, watched| watched.beginning == 0 && !subscribed.contains(id));
        idle.map(|(id, _)| id).collect()
    }

    /// The service told of a collection, and had taken `requests` into account.
    pub(crate) fn told(&self, requests: u64, id: StreamId, status: CollectionStatus) {
        let mut all = self.collections.lock();
        let Some(watched) = all.watched.get_mut(&id).filter(|watched| watched.since <= requests) else {
            return;
        };
        learn(&mut watched.status, status);
        drop(all);
        self.learned.notify_all();
        self.tell(id);
    }

    /// All that were asked for by then, and not told of since, hold nothing new up to `committed`.
    pub(crate) fn all_told(&self, requests: u64, committed: SeqId) {
        let mut all = self.collections.lock();
        for watched in all.watched.values_mut().filter(|watched| watched.since <= requests) {
            if let Some(status) = &mut watched.status {
                status.committed = status.committed.max(committed);
            }
        }
        all.committed = all.committed.max(committed);
        drop(all);
        self.observers.moved();
    }

    /// What the service says of a collection that may be watched.
    pub(crate) fn looked(&self, id: StreamId, status: CollectionStatus) {
        if let Some(watched) = self.collections.lock().watched.get_mut(&id)
            && watched.status.is_some()
        {
            learn(&mut watched.status, status);
        }
    }

    /// A batch of this client is committed.
    pub(crate) fn appended(&self, id: StreamId, appended: &Appended) {
        let Some(last) = appended.last_seq_id() else { return };
        let mut all = self.collections.lock();
        let Some(status) = all.watched.get_mut(&id).and_then(|watched| watched.status.as_mut()) else {
            return;
        };
        let mut later = status.clone();
        (later.committed, later.newest_seq_id) = (last, last);
        later.log_offsets.end = appended.log_offsets().last().unwrap_or_default().next();
        if later.newest_seq_id > status.newest_seq_id {
            *status = later;
        }
        drop(all);
        self.tell(id);
    }

    pub(crate) fn observe(&self, observer: Weak<dyn CommitObserver>) {
        self.observers.add(observer);
    }

    /// Wakes everything that waits for an update, so that it notices that the client has failed.
    pub(crate) fn stop(&self) {
        self.collections.lock().is_stopped = true;
        self.learned.notify_all();
        self.all().into_iter().for_each(|id| self.tell(id));
    }

    pub(crate) fn closed(&self) {
        self.observers.closed();
    }

    fn tell(&self, id: StreamId) {
        self.observers.committed(std::iter::once(id));
    }
}

/// Words may overtake one another; what was true once stays so.
fn learn(known: &mut Option<CollectionStatus>, found: CollectionStatus) {
    let Some(known) = known else {
        *known = Some(found);
        return;
    };
    known.committed = known.committed.max(found.committed);
    known.newest_seq_id = known.newest_seq_id.max(found.newest_seq_id);
    known.log_offsets.start = known.log_offsets.start.max(found.log_offsets.start);
    known.log_offsets.end = known.log_offsets.end.max(found.log_offsets.end);
    known.is_fork |= found.is_fork;
    if found.purged.map(|point| point.log_offset) > known.purged.map(|point| point.log_offset) {
        known.purged = found.purged;
    }
}
