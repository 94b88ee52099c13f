//! Commit notifications.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};

use crate::ids::StreamId;
use crate::log::deferred;
use crate::sync::RwLock;
use crate::sync::atomic::{AtomicBool, Ordering};

/// A receiver of commit notifications, which the service uses to wake its readers.
///
/// Observers run on the committing thread, after the records have become readable. They delay every append,
/// so they must not block or write to the log. A panic in an observer is caught and ignored.
pub trait CommitObserver: Send + Sync {
    /// Called when records have been committed to `stream`.
    fn committed(&self, stream: StreamId);

    /// Called when `stream` has been deleted. By default, this counts as a commit.
    fn deleted(&self, stream: StreamId) {
        self.committed(stream);
    }

    /// Called when a cursor of `stream` has been rolled back. Only a local log reports this.
    fn rolled_back(&self, _stream: StreamId) {}

    /// Called once per group commit, even if it added no records to any stream.
    fn log_advanced(&self);

    /// Called every few seconds while a remote backend cannot learn of new commits.
    fn unreachable(&self, _error: &str) {}

    /// Called when the log is closed.
    fn closed(&self);

    /// Returns the streams that a polling backend should check for this observer. A stream is listed
    /// once for each of its consumers.
    ///
    /// A local log reports commits to all streams regardless.
    fn watched_streams(&self) -> Vec<StreamId> {
        Vec::new()
    }
}

/// A list of weakly referenced observers.
#[derive(Default)]
pub(crate) struct Observers {
    has_observers: AtomicBool,
    /// Copied on write, so that observers are never called under the lock.
    list: RwLock<Arc<[Weak<dyn CommitObserver>]>>,
}

impl fmt::Debug for Observers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observers").field("has_observers", &self.has_observers).finish_non_exhaustive()
    }
}

impl Observers {
    pub(crate) fn add(&self, observer: Weak<dyn CommitObserver>) {
        let mut list = self.list.write();
        let live = list.iter().filter(|existing| existing.strong_count() > 0).cloned();
        *list = live.chain([observer]).collect();
        self.has_observers.store(true, Ordering::Release);
    }

    /// Reports a group commit, given the streams of its batches in order.
    pub(crate) fn committed(&self, streams: impl Iterator<Item = StreamId> + Clone) {
        if !self.has_observers.load(Ordering::Acquire) {
            return;
        }
        let list = Arc::clone(&self.list.read());
        if deferred::is_deferring() {
            let streams: Vec<_> = streams.collect();
            deferred::call_unlocked(move || notify(&list, streams.into_iter()));
        } else {
            notify(&list, streams);
        }
    }

    pub(crate) fn deleted(&self, stream: StreamId) {
        let list = Arc::clone(&self.list.read());
        deferred::call_unlocked(move || for_each(&list, |observer| observer.deleted(stream)));
    }

    pub(crate) fn rolled_back(&self, stream: StreamId) {
        let list = Arc::clone(&self.list.read());
        deferred::call_unlocked(move || for_each(&list, |observer| observer.rolled_back(stream)));
    }

    pub(crate) fn watched_streams(&self) -> Vec<StreamId> {
        let list = Arc::clone(&self.list.read());
        let mut streams = Vec::new();
        for_each(&list, |observer| streams.extend(observer.watched_streams()));
        streams
    }

    pub(crate) fn unreachable(&self, error: &str) {
        let list = Arc::clone(&self.list.read());
        for_each(&list, |observer| observer.unreachable(error));
    }

    pub(crate) fn closed(&self) {
        let list = Arc::clone(&self.list.read());
        for_each(&list, |observer| observer.closed());
    }
}

fn notify(list: &[Weak<dyn CommitObserver>], streams: impl Iterator<Item = StreamId> + Clone) {
    for_each(list, |observer| {
        let mut last = None;
        for stream in streams.clone() {
            if last.replace(stream) != Some(stream) {
                observer.committed(stream);
            }
        }
        observer.log_advanced();
    });
}

/// Calls each live observer, isolating the caller and the other observers from its panics.
fn for_each(list: &[Weak<dyn CommitObserver>], mut call: impl FnMut(&dyn CommitObserver)) {
    for observer in list.iter().filter_map(Weak::upgrade) {
        if let Err(payload) = catch_unwind(AssertUnwindSafe(|| call(&*observer))) {
            deferred::drop_catching_panic(payload);
        }
    }
}
