//! When the next checkpoint is due.

use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A checkpoint is due after this many times its own size, so that it never costs more than that share of what
/// is appended.
const TIMES_ITS_SIZE: u64 = 8;

/// Counts the bytes since the last checkpoint: what recovery would scan.
#[derive(Debug)]
pub(crate) struct CheckpointTrigger {
    least: u64,
    since: AtomicU64,
    due: AtomicU64,
    /// Something is to be stored that no frame says.
    asked: AtomicBool,
}

/// What a checkpoint that was begun will cover.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Covered {
    bytes: u64,
    asked: bool,
}

impl CheckpointTrigger {
    /// `scanned` bytes count: a log that crashes again and again still moves its checkpoint.
    pub(crate) fn new(checkpoint_bytes: u64, scanned: u64) -> Self {
        CheckpointTrigger {
            least: checkpoint_bytes,
            since: AtomicU64::new(scanned),
            due: AtomicU64::new(checkpoint_bytes),
            asked: AtomicBool::new(false),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.since.load(Ordering::Relaxed)
    }

    pub(crate) fn is_due(&self) -> bool {
        self.bytes() >= self.due.load(Ordering::Relaxed) || self.is_asked() && self.is_worth(0)
    }

    /// Whether only a checkpoint can store what was changed.
    pub(crate) fn is_asked(&self) -> bool {
        self.asked.load(Ordering::Relaxed)
    }

    /// Whether two checkpoints that free so many bytes are worth it before they are due.
    pub(crate) fn is_worth(&self, freed: u64) -> bool {
        let due = self.due.load(Ordering::Relaxed);
        due == self.least || freed / 4 >= due
    }

    /// What was changed just now needs a checkpoint: soon, unless it is a large one.
    pub(crate) fn ask(&self) {
        self.asked.store(true, Ordering::Relaxed);
    }

    /// Bytes were written. True if the checkpoint is due.
    pub(crate) fn add(&self, bytes: u64) -> bool {
        self.since.fetch_add(bytes, Ordering::Relaxed) + bytes >= self.due.load(Ordering::Relaxed)
    }

    /// A checkpoint is begun.
    pub(crate) fn begin(&self) -> Covered {
        let asked = self.asked.swap(false, Ordering::Relaxed);
        Covered { bytes: self.since.swap(0, Ordering::Relaxed), asked }
    }

    /// It was written, and has so many bytes.
    pub(crate) fn written(&self, size: u64) {
        self.due.store(self.least.max(size.saturating_mul(TIMES_ITS_SIZE)), Ordering::Relaxed);
    }

    /// It was not written: it is due again.
    pub(crate) fn not_written(&self, covered: Covered) {
        self.since.fetch_add(covered.bytes, Ordering::Relaxed);
        self.asked.fetch_or(covered.asked, Ordering::Relaxed);
    }
}
