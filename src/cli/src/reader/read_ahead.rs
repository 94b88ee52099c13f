//! Decides how much of each collection to fetch before it is needed.
//!
//! A *run* is a series of records that are read from one collection, such as a batch. An equal share of the buffer can be far
//! shorter than a run, which would then take many requests. The collections that are read next therefore get twice the average run
//! on top of their share, and give up what is left of that when their run ends. This wastes at most a few times what is read.

use stratalog::internal::{MAX_LIST_LEN, PAGE_BYTES};
use stratalog::{Record, StreamId};

/// The read-ahead that all collections share, apart from one record of each.
const BUFFER_BYTES: u64 = 32 << 20;
/// The read-ahead of the collections that are read next.
const WINDOW_BYTES: u64 = 16 << 20;
/// The number of recent runs that the average reflects.
const AVERAGED_RUNS: u64 = 8;

/// The lengths of the runs, in bytes after their first record.
#[derive(Default)]
pub(super) struct ReadAhead {
    collection: Option<StreamId>,
    current: u64,
    /// The moving average, times [`AVERAGED_RUNS`].
    recent: u64,
}

impl ReadAhead {
    /// Counts a record that has been read. Returns the collection whose run it has ended.
    pub(super) fn count(&mut self, record: &Record) -> Option<StreamId> {
        if self.collection == Some(record.stream) {
            self.current += record.payload.len() as u64;
            return None;
        }
        // One very long run must not outweigh all that follow it.
        let ended = std::mem::take(&mut self.current).min(PAGE_BYTES);
        self.recent = self.recent - self.recent.div_ceil(AVERAGED_RUNS) + ended;
        self.collection.replace(record.stream)
    }

    /// Returns the bytes that each of so many collections may keep between its runs.
    pub(super) fn share(collections: usize) -> u64 {
        (BUFFER_BYTES / collections.max(1) as u64).clamp(1, PAGE_BYTES)
    }

    /// Returns the bytes to fetch of a collection that is read now or soon.
    pub(super) fn page_bytes(&self, id: StreamId, share: u64) -> u64 {
        let so_far = if self.collection == Some(id) { self.current } else { 0 };
        (share + so_far.max(self.expected())).min(PAGE_BYTES)
    }

    /// Returns the number of collections that count as being read soon.
    pub(super) fn window(&self) -> usize {
        (WINDOW_BYTES / self.expected().max(1)).min(8 * MAX_LIST_LEN as u64) as usize
    }

    fn expected(&self) -> u64 {
        (2 * self.recent / AVERAGED_RUNS).min(PAGE_BYTES)
    }
}
