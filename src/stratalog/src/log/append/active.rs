//! The file that is written to.

use std::io;
use std::sync::Arc;

use crate::error::Error;
use crate::log::append::group::Roll;
use crate::log::append::zeros::Zeros;
use crate::log::core::LogCore;
use crate::segment::{OpenSegment, Segment};
use crate::storage::StorageFile;

/// Up to here a copy into the map is the cheaper write, where no sync follows each one.
const STORE_BYTES: usize = 8 << 10;

/// The active segment, written to by the leader; or under the lock of the write state, while no thread leads.
#[derive(Debug)]
pub(crate) struct Active {
    pub(crate) segment: Arc<Segment>,
    pub(crate) open: Arc<OpenSegment>,
    pub(crate) file: Arc<dyn StorageFile>,
    pub(crate) position: u64,
    /// For the groups after this one.
    pub(crate) zeros: Zeros,
}

/// Why a group or a batch was not committed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) error: Error,
    /// Nothing can say any more what is on the disk.
    pub(crate) poison: bool,
}

impl Failure {
    /// A rule of this log was broken: it stops before anything is shown.
    pub(crate) fn internal(what: &'static str) -> Self {
        Failure { error: Error::Internal(what), poison: true }
    }

    /// It came once the segment of this roll may have had its name. After SeqIds that were passed over, none of
    /// those may be given out then: what gets them would be taken for freed.
    pub(crate) fn after(mut self, roll: Option<&Roll>) -> Self {
        self.poison |= roll.is_some_and(|roll| roll.before < roll.base);
        self
    }
}

impl Active {
    /// Writes what a sync follows at once, and zeros after it where they are due.
    pub(crate) fn put_for_sync(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.position)?;
        self.zeros.write(self.file.as_ref(), bytes.len(), self.position + bytes.len() as u64);
        Ok(())
    }

    /// Writes a part of `whole` bytes where no sync is waited for, the way that is cheaper for those. A few bytes in a page
    /// that was just written cost less by a call, too: a store would make the system look after that page once more.
    pub(crate) fn put(&self, bytes: &[u8], position: u64, whole: usize) -> io::Result<()> {
        if whole <= STORE_BYTES {
            self.file.store_at(bytes, position)
        } else {
            self.file.write_at(bytes, position)
        }
    }

    /// No frame is written over what a failed write left: the next one begins a new segment, and where that
    /// begins, this one ends. What it left is cut off, durably so. Where no sync is waited for, a follower would take a
    /// whole frame for a committed one; and once the segment is freed, they would pass for records that were never
    /// purged.
    pub(crate) fn write_failed(&self, core: &LogCore, e: io::Error) -> Failure {
        let mut cut = self.file.set_len(self.position);
        if core.syncs_each_group() {
            cut = cut.and_then(|()| self.file.sync());
        } else {
            // A sync here could take the news of a failure from one that is under way.
            core.unsynced.cut(self.segment.base());
        }
        Failure { error: Error::io("write", self.segment.name(), e), poison: cut.is_err() }
    }
}
