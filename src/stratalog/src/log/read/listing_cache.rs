//! Saves a follower from listing a directory that has not changed, which takes time for every segment.

use std::sync::Arc;
use std::time::Duration;

use crate::log::recovery::listing::DirectoryListing;
use crate::storage::{Storage, file_ops};

/// Changes within one tick of the kernel's clock, at most 10 ms on Linux, can have the same timestamp.
const TICK: Duration = Duration::from_millis(50);

/// Replaces [`TICK`] if the time has no fraction of a second. The coarsest file system, FAT, counts in units of two.
const COARSE_TICK: Duration = Duration::from_secs(3);

/// A listing is not used for longer than this, in case the file system keeps no times for directories.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The latest listing of a directory, which is valid for as long as the time of its last change stays the same.
#[derive(Debug, Default)]
pub(super) struct ListingCache {
    listing: Arc<DirectoryListing>,
    changed_at: Option<Duration>,
    /// The uptime in microseconds at which `changed_at` was first seen.
    first_seen: i64,
    /// Whether the tick of `changed_at` had ended at the last call of `get`, so that any further change will show.
    is_settled: bool,
    /// Whether `listing` was read after that.
    is_valid: bool,
}

impl ListingCache {
    /// Returns the listing, unless the directory may have changed.
    pub(super) fn get(&mut self, storage: &dyn Storage) -> Option<Arc<DirectoryListing>> {
        let changed_at = file_ops::directory_changed(storage);
        let now = storage.uptime_micros();
        let since = |time: i64| Duration::from_micros(now.abs_diff(time));
        if changed_at != self.changed_at || since(self.first_seen) > MAX_AGE {
            self.changed_at = changed_at;
            self.first_seen = now;
            self.is_valid = false;
        }
        self.is_settled = changed_at.is_some_and(|changed_at| since(self.first_seen) > tick(changed_at));
        self.is_valid.then(|| Arc::clone(&self.listing))
    }

    /// Stores a listing that was read after [`get`](Self::get) returned `None`.
    pub(super) fn set(&mut self, listing: &Arc<DirectoryListing>) {
        self.listing = Arc::clone(listing);
        self.is_valid = self.is_settled;
    }

    /// Returns the number of segment files in the latest listing.
    pub(super) fn segment_count(&self) -> usize {
        self.listing.segments.len()
    }
}

fn tick(changed_at: Duration) -> Duration {
    if changed_at.subsec_nanos() > 0 { TICK } else { COARSE_TICK }
}
