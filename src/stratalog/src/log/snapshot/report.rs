//! What a snapshot did.

use crate::ids::SeqId;

/// What is in a snapshot, and what it took to make it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SnapshotReport {
    /// The newest SeqId in it; 0 if there is none.
    pub seq_id: SeqId,
    /// Its segments.
    pub segments: u64,
    /// Bytes of its files.
    pub bytes: u64,
    /// Bytes that were written for it. The others are in files that it shares with the log, or with the snapshot that
    /// was there before.
    pub written_bytes: u64,
}
