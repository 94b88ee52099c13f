//! Runs work that must outlast the request that starts it.
//!
//! Chroma's clients give up after five seconds by default. If that cancelled the calls to a slow system database, each
//! retry would start from the beginning, and none would succeed.

use std::collections::HashMap;
use std::hash::Hash;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Clients choose the keys, so the number of tasks needs a limit.
const MAX_TASKS: usize = 1_024;

/// A set of background tasks, with at most one for each key.
pub(super) struct Tasks<K, T> {
    results: Mutex<HashMap<K, watch::Receiver<Option<T>>>>,
    shutdown: CancellationToken,
}

impl<K: Eq + Hash, T: Clone + Send + Sync + 'static> Tasks<K, T> {
    pub(super) fn new(shutdown: CancellationToken) -> Self {
        Tasks { results: Mutex::default(), shutdown }
    }

    /// Starts `work` unless a task for `key` is running, and waits for the task's result. The task continues if the
    /// future is dropped.
    ///
    /// Returns `None` if there are too many tasks, or the service is shutting down.
    pub(super) async fn run(&self, key: K, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let mut receiver = self.find_or_start(key, work)?;
        receiver.wait_for(Option::is_some).await.ok()?.clone()
    }

    fn find_or_start(
        &self,
        key: K,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<watch::Receiver<Option<T>>> {
        let mut results = self.results.lock();
        // A task is running until it sends its result or drops its sender.
        results.retain(|_, receiver| matches!(receiver.has_changed(), Ok(false)));
        if let Some(receiver) = results.get(&key) {
            return Some(receiver.clone());
        }
        if results.len() >= MAX_TASKS {
            return None;
        }
        let (sender, receiver) = watch::channel(None);
        results.insert(key, receiver.clone());
        let shutdown = self.shutdown.clone();
        tokio::spawn(async move { sender.send_replace(shutdown.run_until_cancelled(work).await) });
        Some(receiver)
    }
}
