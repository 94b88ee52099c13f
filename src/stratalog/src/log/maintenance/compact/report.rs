//! What compactions did.

#[cfg(doc)]
use crate::{Log, Options};

/// What [`Log::compact`] did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactReport {
    /// Bytes in the files of the log before.
    pub bytes_before: u64,
    /// Bytes in them now.
    pub bytes_after: u64,
    /// Segments that were written again without their dead records.
    pub rewritten: u64,
    /// Those of them that became a part of the one before them.
    pub joined: u64,
    /// Segments that were removed, because nothing in them was left.
    pub freed: u64,
    /// Segments that were left as they are because they are damaged, and the damage.
    pub damaged: Vec<String>,
    /// Files that keep what a recovery or a repair cut out or replaced, and may hold purged records.
    pub aside: Vec<String>,
}

/// What the log compacted by itself since it was opened. See [`Options::compact_in_background`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct CompactionStats {
    /// Segments that were written again without their dead records.
    pub rewritten: u64,
    /// Those of them that became a part of the one before them.
    pub joined: u64,
    /// Bytes that it has read for it, those of an unfinished segment included.
    pub read_bytes: u64,
    /// Bytes that this gave back.
    pub freed_bytes: u64,
    /// Dead bytes in sealed segments, as it found them when it last looked at all of them. [`Log::compact`] gives back
    /// about so many.
    pub dead_bytes: u64,
}
