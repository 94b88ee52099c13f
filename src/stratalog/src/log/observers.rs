//! What is told which streams got records.

use std::fmt;
use std::sync::{Arc, Weak};

use crate::ids::StreamId;
use crate::log::deferred;
use crate::sync::RwLock;
use crate::sync::atomic::{AtomicBool, Ordering};

/// Told of commits, by the thread that committed: after readers see the records and after the waiters were told. It holds
/// up every append: it must be quick, wait for nothing and write nothing.
pub trait CommitObserver: Send + Sync {
    /// A batch of this stream was committed. Said again for each batch.
    fn committed(&self, stream: StreamId);

    /// The newest committed SeqId moved, with records of whatever stream or with none. Said once for
    /// what was committed together.
    fn moved(&self);

    /// The log was closed.
    fn closed(&self);

    /// The streams it wants to hear of, for a log elsewhere, which has to be asked. Those of subscriptions need not be
    /// named. A log of this process tells of all.
    fn wanted(&self) -> Vec<StreamId> {
        Vec::new()
    }
}

/// Those that are told, for a backend that you write.
pub struct Observers {
    any: AtomicBool,
    /// Replaced as a whole, so that nobody is called under the lock.
    list: RwLock<Arc<[Weak<dyn CommitObserver>]>>,
}

impl Default for Observers {
    fn default() -> Self {
        Observers { any: AtomicBool::new(false), list: RwLock::new(Arc::new([])) }
    }
}

impl fmt::Debug for Observers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observers").field("any", &self.any).finish_non_exhaustive()
    }
}

impl Observers {
    /// Tells `observer` from now on, for as long as it lives.
    pub fn add(&self, observer: Weak<dyn CommitObserver>) {
        let mut list = self.list.write();
        let live = list.iter().filter(|held| held.strong_count() > 0).cloned();
        *list = live.chain([observer]).collect();
        self.any.store(true, Ordering::Release);
    }

    /// The streams of the batches that were committed together, in their order.
    pub fn committed(&self, streams: impl Iterator<Item = StreamId> + Clone) {
        if !self.any.load(Ordering::Acquire) {
            return;
        }
        let list = Arc::clone(&self.list.read());
        if deferred::is_deferring() {
            let streams: Vec<_> = streams.collect();
            deferred::call_unlocked(move || tell(&list, streams.into_iter()));
        } else {
            tell(&list, streams);
        }
    }

    /// The newest committed SeqId moved, and no stream is to be named.
    pub fn moved(&self) {
        self.committed(std::iter::empty());
    }

    /// What the [observers want](CommitObserver::wanted) to hear of.
    #[must_use]
    pub fn wanted(&self) -> Vec<StreamId> {
        let list = Arc::clone(&self.list.read());
        list.iter().filter_map(Weak::upgrade).flat_map(|observer| observer.wanted()).collect()
    }

    /// The log was closed.
    pub fn closed(&self) {
        let list = Arc::clone(&self.list.read());
        for observer in list.iter().filter_map(Weak::upgrade) {
            observer.closed();
        }
    }
}

fn tell(list: &[Weak<dyn CommitObserver>], streams: impl Iterator<Item = StreamId> + Clone) {
    for observer in list.iter().filter_map(Weak::upgrade) {
        let mut last = None;
        for stream in streams.clone() {
            if last.replace(stream) != Some(stream) {
                observer.committed(stream);
            }
        }
        observer.moved();
    }
}
