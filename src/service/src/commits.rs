//! Wakes streaming calls when records are committed to the collections they follow.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use stratalog::StreamId;
use stratalog::ingest::Ingest;
use stratalog::internal::CommitObserver;
use tokio::sync::Notify;

/// Dispatches the backend's commit notifications to listeners. It is called on the committing thread.
#[derive(Debug, Default)]
pub(crate) struct CommitNotifier {
    listeners: RwLock<HashMap<StreamId, Vec<Arc<Inbox>>>>,
}

/// The collections that have changed since a listener last checked.
#[derive(Debug, Default)]
struct Inbox {
    changed: Mutex<HashSet<StreamId>>,
    notify: Notify,
}

impl CommitNotifier {
    pub(crate) fn register(ingest: &Ingest) -> stratalog::Result<Arc<Self>> {
        let notifier = Arc::new(CommitNotifier::default());
        let observer: Arc<dyn CommitObserver> = notifier.clone();
        ingest.admin().observe(Arc::downgrade(&observer))?;
        Ok(notifier)
    }

    pub(crate) fn listener(self: &Arc<Self>) -> CommitListener {
        CommitListener { notifier: Arc::clone(self), inbox: Arc::default(), collections: HashSet::new() }
    }
}

impl CommitObserver for CommitNotifier {
    fn committed(&self, stream: StreamId) {
        let listeners = self.listeners.read();
        for inbox in listeners.get(&stream).into_iter().flatten() {
            if inbox.changed.lock().insert(stream) {
                inbox.notify.notify_one();
            }
        }
    }

    fn log_advanced(&self) {}

    fn closed(&self) {}

    fn watched_streams(&self) -> Vec<StreamId> {
        self.listeners.read().keys().copied().collect()
    }
}

/// Receives commit notifications for a set of collections.
#[derive(Debug)]
pub(crate) struct CommitListener {
    notifier: Arc<CommitNotifier>,
    inbox: Arc<Inbox>,
    collections: HashSet<StreamId>,
}

impl CommitListener {
    pub(crate) fn add(&mut self, id: StreamId) {
        if self.collections.insert(id) {
            self.notifier.listeners.write().entry(id).or_default().push(Arc::clone(&self.inbox));
        }
    }

    pub(crate) fn remove(&mut self, id: StreamId) {
        if self.collections.remove(&id) {
            self.unregister(id);
        }
    }

    pub(crate) fn collections(&self) -> &HashSet<StreamId> {
        &self.collections
    }

    /// Waits for new commits and returns the affected collections.
    pub(crate) async fn changed(&self) -> HashSet<StreamId> {
        loop {
            let changed = std::mem::take(&mut *self.inbox.changed.lock());
            if !changed.is_empty() {
                return changed;
            }
            self.inbox.notify.notified().await;
        }
    }

    fn unregister(&self, id: StreamId) {
        let mut listeners = self.notifier.listeners.write();
        if let Some(inboxes) = listeners.get_mut(&id) {
            inboxes.retain(|inbox| !Arc::ptr_eq(inbox, &self.inbox));
            if inboxes.is_empty() {
                listeners.remove(&id);
            }
        }
    }
}

impl Drop for CommitListener {
    fn drop(&mut self) {
        self.collections.iter().for_each(|id| self.unregister(*id));
    }
}
