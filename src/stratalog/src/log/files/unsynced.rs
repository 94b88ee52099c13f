//! The files that hold something not yet durable, where no append waits for a sync.
//!
//! The file that was written to stays open until all of it is on the disk. The system tells that file of a write that
//! failed, and one that is opened later only perhaps.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::log::lock_order;
use crate::log::notify::AtomicWatermarks;
use crate::segment::Segment;
use crate::storage::StorageFile;
use crate::sync::{OrderedMutex, OrderedMutexGuard};

/// A disk takes its requests in order, and the file system's journal waits for what it is about: a sync or a
/// rename beside a sync of a whole segment waits for most of it. Between pieces it is their turn.
const SYNC_CHUNK_BYTES: u64 = 2 << 20;

/// The most files that wait for a sync. The next segment waits for the oldest one's.
const MAX_UNSYNCED_FILES: usize = 16;

#[derive(Debug)]
pub(crate) struct UnsyncedFiles {
    /// One sync at a time. It takes long, so an append that begins a segment waits for it only if too many wait.
    syncing: OrderedMutex<()>,
    files: OrderedMutex<Files>,
}

#[derive(Debug, Default)]
struct Files {
    /// Oldest first. All but the last one are sealed.
    written: VecDeque<UnsyncedFile>,
    /// After a sync that failed, the next one of the same file may succeed and mean nothing.
    failed: Option<Error>,
}

#[derive(Debug, Clone)]
struct UnsyncedFile {
    segment: Arc<Segment>,
    file: Arc<dyn StorageFile>,
    /// Up to here it is on the disk.
    synced: u64,
    /// What a failed write left was cut off, and that is not on the disk.
    cut: bool,
}

impl Default for UnsyncedFiles {
    fn default() -> Self {
        UnsyncedFiles {
            syncing: OrderedMutex::new(lock_order::SYNC, ()),
            files: OrderedMutex::new(lock_order::UNSYNCED, Files::default()),
        }
    }
}

impl UnsyncedFiles {
    /// Takes the file of a segment that was begun.
    pub(crate) fn push(&self, segment: Arc<Segment>, file: Arc<dyn StorageFile>) {
        self.files.lock().written.push_back(UnsyncedFile { segment, file, synced: 0, cut: false });
    }

    /// Before another file takes the place of a segment in which nothing was committed; `None` if there is no such segment. A
    /// sync of the first file would fail once it has no name, so there is none meanwhile.
    pub(crate) fn begin_replace(&self, base: u64) -> Option<ReplaceGuard<'_>> {
        let is_there = self.files.lock().written.back().is_some_and(|newest| newest.segment.base() == base);
        is_there.then(|| ReplaceGuard { unsynced: self, _none_is_synced: self.syncing.lock() })
    }

    /// The newest file was cut: its next sync is due, whatever else is durable.
    pub(crate) fn mark_truncated(&self, base: u64) {
        let mut files = self.files.lock();
        if let Some(newest) = files.written.back_mut().filter(|newest| newest.segment.base() == base) {
            newest.cut = true;
        }
    }

    /// Whether so many wait that they should be synced before a segment has to wait for it.
    pub(crate) fn should_sync(&self) -> bool {
        self.files.lock().written.len() > MAX_UNSYNCED_FILES / 2
    }

    /// Syncs the oldest ones until there is room for another file. Returns the number of syncs.
    pub(crate) fn sync_excess(&self, watermarks: &AtomicWatermarks) -> Result<u64> {
        if self.files.lock().oldest_beyond(MAX_UNSYNCED_FILES - 1)?.is_none() {
            return Ok(0);
        }
        self.sync(watermarks, MAX_UNSYNCED_FILES - 1)
    }

    /// Makes everything durable that is committed now. Returns the number of syncs.
    ///
    /// # Errors
    /// Of a file that could not be synced: each call fails from then on.
    pub(crate) fn sync_all(&self, watermarks: &AtomicWatermarks) -> Result<u64> {
        self.sync(watermarks, 0)
    }

    /// The log is closed: nothing is written any more.
    pub(crate) fn close(&self) {
        let _none_is_synced = self.syncing.lock();
        self.files.lock().written.clear();
    }

    /// Syncs files, oldest first, until only `few` are left, or the one that is appended to. Files that come meanwhile
    /// don't count: where appends are faster than the disk, there would be no end.
    fn sync(&self, watermarks: &AtomicWatermarks, few: usize) -> Result<u64> {
        let newest = self.files.lock().written.back().map(|newest| newest.segment.base());
        let mut one_at_a_time = self.syncing.lock();
        let mut syncs = 0;
        loop {
            let oldest = self.files.lock().oldest_beyond(few)?;
            let Some(mut oldest) = oldest.filter(|oldest| Some(oldest.segment.base()) <= newest) else {
                return Ok(syncs);
            };
            let end_seq = oldest.segment.end_seq();
            // An empty one may begin after SeqIds of which nothing says yet that they were passed over.
            let holds_more = end_seq > oldest.segment.base() && end_seq > watermarks.durable() + 1;
            if holds_more || oldest.cut {
                syncs += 1;
                if let Err(error) = oldest.sync() {
                    let error = Error::io("sync", oldest.segment.name(), error);
                    self.files.lock().failed = Some(error.clone());
                    return Err(error);
                }
                if holds_more {
                    watermarks.advance_durable(end_seq - 1);
                }
            }
            if !self.files.lock().take_synced(&oldest, end_seq) {
                return Ok(syncs);
            }
            if few == 0 {
                // An append may wait for room, and there may be enough by now.
                one_at_a_time.bump();
            }
        }
    }
}

/// Dropped before it is [`finish`](Self::finish), it leaves the first file to be synced.
pub(crate) struct ReplaceGuard<'a> {
    unsynced: &'a UnsyncedFiles,
    _none_is_synced: OrderedMutexGuard<'a, ()>,
}

impl ReplaceGuard<'_> {
    /// The other file has the name.
    pub(crate) fn finish(self) {
        self.unsynced.files.lock().written.pop_back();
    }
}

impl Files {
    /// The oldest file, if there are more than `few`.
    fn oldest_beyond(&self, few: usize) -> Result<Option<UnsyncedFile>> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(self.written.front().filter(|_| self.written.len() > few).cloned()),
        }
    }

    /// Drops the oldest file, which was synced up to `end_seq`; false if it is still appended to, or was
    /// meanwhile, or was cut: what follows it is not durable without the rest of it.
    fn take_synced(&mut self, oldest: &UnsyncedFile, end_seq: u64) -> bool {
        let is_cut_since = self.written.front().is_some_and(|front| front.cut && !oldest.cut);
        let is_sealed = self.written.len() > 1 && oldest.segment.end_seq() == end_seq && !is_cut_since;
        if is_sealed {
            self.written.pop_front();
        } else if let Some(front) = self.written.front_mut() {
            // There is no second cut: the next frame begins another segment.
            (front.synced, front.cut) = (oldest.synced, is_cut_since);
        }
        is_sealed
    }
}

impl UnsyncedFile {
    /// Everything that readers see of it is durable then.
    fn sync(&mut self) -> io::Result<()> {
        let end = self.segment.end().map_or(0, |end| end.position);
        while self.synced + SYNC_CHUNK_BYTES < end {
            self.file.flush_range(self.synced, self.synced + SYNC_CHUNK_BYTES)?;
            self.synced += SYNC_CHUNK_BYTES;
        }
        self.file.sync()?;
        self.synced = end;
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::ErrorKind;
    use std::ops::Range;
    use std::time::Duration;

    use super::*;
    use crate::options::ReadMode;
    use crate::segment::{FileEnd, LogContext};
    use crate::storage::{Mapping, MemoryStorage, Storage};
    use crate::sync::atomic::{AtomicU64, Ordering};

    /// A file that counts its syncs, of which the one with number `failing` fails.
    #[derive(Debug)]
    struct Counted {
        syncs: Arc<AtomicU64>,
        failing: u64,
        takes: Duration,
    }

    impl StorageFile for Counted {
        fn size(&self) -> io::Result<u64> {
            Ok(0)
        }
        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
            Ok(0)
        }
        fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
            Ok(())
        }
        fn set_len(&self, _: u64) -> io::Result<()> {
            Ok(())
        }
        fn sync(&self) -> io::Result<()> {
            std::thread::sleep(self.takes);
            let failed = self.syncs.fetch_add(1, Ordering::Relaxed) + 1 == self.failing;
            if failed { Err(ErrorKind::Other.into()) } else { Ok(()) }
        }
        fn map(&self, _: u64) -> io::Result<Option<Mapping>> {
            Ok(None)
        }
    }

    /// Segments of ten records each, and how often their files were synced.
    fn written(segments: u64, failing: u64) -> (UnsyncedFiles, Arc<AtomicU64>) {
        slowly_written(segments, failing, Duration::ZERO)
    }

    /// As [`written`], where each sync `takes` so long.
    fn slowly_written(segments: u64, failing: u64, takes: Duration) -> (UnsyncedFiles, Arc<AtomicU64>) {
        let (files, syncs) = (UnsyncedFiles::default(), Arc::default());
        for (segment, file) in numbered(0..segments, &syncs, failing, takes) {
            files.push(segment, file);
        }
        (files, syncs)
    }

    fn numbered(
        numbers: Range<u64>,
        syncs: &Arc<AtomicU64>,
        failing: u64,
        takes: Duration,
    ) -> Vec<(Arc<Segment>, Arc<dyn StorageFile>)> {
        let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
        let context = LogContext::new(storage, None, ReadMode::Positioned);
        let one = |base| {
            let segment = Segment::sealed(&context, base, base + 10);
            segment.set_end(base + 10, Some(FileEnd { salt: 1, position: 5 * SYNC_CHUNK_BYTES }));
            let file: Arc<dyn StorageFile> = Arc::new(Counted { syncs: Arc::clone(syncs), failing, takes });
            (Arc::new(segment), file)
        };
        numbers.map(|n| one(n * 10 + 1)).collect()
    }

    #[test]
    fn the_oldest_files_make_room_and_all_become_durable_in_order() {
        let (files, syncs) = written(40, 0);
        let watermarks = AtomicWatermarks::new(0);
        assert!(files.should_sync());
        assert_eq!(files.sync_excess(&watermarks).unwrap(), 40 - (MAX_UNSYNCED_FILES as u64 - 1));
        assert_eq!(watermarks.durable(), 250);
        assert_eq!(files.sync_excess(&watermarks).unwrap(), 0);
        assert_eq!(files.sync_all(&watermarks).unwrap(), MAX_UNSYNCED_FILES as u64 - 1);
        assert_eq!((watermarks.durable(), syncs.load(Ordering::Relaxed)), (400, 40));
        assert!(!files.should_sync());
        assert_eq!(files.sync_all(&watermarks).unwrap(), 0, "nothing was written since");
    }

    #[test]
    fn an_append_that_needs_room_does_not_wait_until_all_files_are_synced() {
        let (files, syncs) = slowly_written(40, 0, Duration::from_millis(20));
        let watermarks = AtomicWatermarks::new(0);
        std::thread::scope(|scope| {
            scope.spawn(|| files.sync_all(&watermarks).unwrap());
            while syncs.load(Ordering::Relaxed) == 0 {
                std::thread::yield_now();
            }
            files.sync_excess(&watermarks).unwrap();
            let synced = syncs.load(Ordering::Relaxed);
            assert!((40 - MAX_UNSYNCED_FILES as u64..40).contains(&synced), "after {synced} of 40 syncs");
        });
        assert_eq!(watermarks.durable(), 400);
    }

    #[test]
    fn a_sync_ends_though_more_is_always_written() {
        const MORE: usize = 500;
        let (files, _) = slowly_written(MAX_UNSYNCED_FILES as u64, 0, Duration::from_millis(1));
        let watermarks = AtomicWatermarks::new(0);
        let more = numbered(
            MAX_UNSYNCED_FILES as u64..(MAX_UNSYNCED_FILES + MORE) as u64,
            &Arc::default(),
            0,
            Duration::from_millis(1),
        );
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for (segment, file) in more {
                    files.sync_excess(&watermarks).unwrap();
                    files.push(segment, file);
                    // It is filled.
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
            files.sync_all(&watermarks).unwrap();
            assert!(!writer.is_finished());
        });
        assert!(watermarks.durable() >= MAX_UNSYNCED_FILES as u64 * 10);
    }

    #[test]
    fn after_a_sync_that_failed_none_is_tried_again() {
        let (files, syncs) = written(5, 3);
        let watermarks = AtomicWatermarks::new(0);
        for _ in 0..3 {
            assert!(files.sync_all(&watermarks).is_err() && files.sync_excess(&watermarks).is_err());
            assert_eq!((watermarks.durable(), syncs.load(Ordering::Relaxed)), (20, 3));
        }
    }
}
