//! The reader of an idle subscription or pull. It pins the map of a segment, so the timer takes it away
//! after a while.

use super::feed::FeedReader;
use super::lock_order;
use crate::sync::{Instant, OrderedMutex};

#[derive(Debug)]
pub(super) struct ReaderCache {
    cached: OrderedMutex<Cached>,
}

#[derive(Debug, Default)]
struct Cached {
    reader: Option<Box<dyn FeedReader>>,
    since: Option<Instant>,
    /// The timer knows of it.
    listed: bool,
}

impl Default for ReaderCache {
    fn default() -> Self {
        ReaderCache { cached: OrderedMutex::new(lock_order::READER_CACHE, Cached::default()) }
    }
}

impl ReaderCache {
    pub(super) fn put(&self, reader: Option<Box<dyn FeedReader>>) {
        let mut cached = self.cached.lock();
        cached.reader = reader;
        cached.since = Some(Instant::now());
    }

    pub(super) fn take(&self) -> Option<Box<dyn FeedReader>> {
        self.cached.lock().reader.take()
    }

    /// True if the timer must be told of it.
    pub(super) fn list(&self) -> bool {
        let mut cached = self.cached.lock();
        let new = cached.reader.is_some() && !cached.listed;
        cached.listed |= new;
        new
    }

    /// Moves a reader that was put here before `before` to `stale`. The caller drops that without a lock:
    /// it may be the last to hold a map. Returns since when a reader that stays has been here.
    pub(super) fn expire(&self, before: Instant, stale: &mut Vec<Box<dyn FeedReader>>) -> Option<Instant> {
        let mut cached = self.cached.lock();
        let recent = cached.since.filter(|since| cached.reader.is_some() && *since > before);
        if recent.is_none() {
            cached.listed = false;
            stale.extend(cached.reader.take());
        }
        recent
    }
}
