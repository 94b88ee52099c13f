//! Per-collection locks, which only avoid wasted work. Other replicas do not see them.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use stratalog::StreamId;
use tokio::sync::RwLock;

#[derive(Default)]
pub(crate) struct CollectionLocks(Mutex<HashMap<StreamId, Weak<RwLock<()>>>>);

impl CollectionLocks {
    /// Locks a collection until the returned guard is dropped. Waiters are served in order.
    pub(crate) async fn acquire(&self, id: StreamId, exclusive: bool) -> impl Send {
        let lock = self.get(id);
        if exclusive { (Some(lock.write_owned().await), None) } else { (None, Some(lock.read_owned().await)) }
    }

    fn get(&self, id: StreamId) -> Arc<RwLock<()>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(&id).and_then(Weak::upgrade) {
            return lock;
        }
        // Prune unused entries before growing, so the map stays proportional to the concurrent pushes.
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let lock = Arc::default();
        locks.insert(id, Arc::downgrade(&lock));
        lock
    }
}
