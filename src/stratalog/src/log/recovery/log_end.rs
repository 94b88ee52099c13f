//! Where a log ends, and which of its last frames may not be on the disk.

use std::collections::VecDeque;

use crate::format::frame::{FrameHeader, Kind};

/// A valid frame of which nothing says that it is on the disk: the page cache may show what a failed or
/// missing sync never wrote.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnsyncedFrame {
    /// The segment in which it stands.
    pub(crate) base: u64,
    pub(crate) position: u64,
    pub(crate) end_position: u64,
    pub(crate) first_seq: u64,
    pub(crate) next_seq: u64,
}

/// Bytes after the last frame that are no frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Truncation {
    pub(crate) base: u64,
    pub(crate) position: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct LogEnd {
    /// The SeqId due next.
    pub(crate) next_seq: u64,
    pub(crate) last_micros: i64,
    /// Every SeqId up to here is known to be durable.
    pub(crate) durable: u64,
    /// Every SeqId up to here was committed when it was written.
    pub(crate) committed: u64,
    /// In order.
    pub(crate) unsynced: VecDeque<UnsyncedFrame>,
    pub(crate) torn: Option<Truncation>,
    /// Segments after the end: written, never synced, and of no use without what is missing before them.
    pub(crate) unreachable: Vec<u64>,
}

impl LogEnd {
    /// A valid frame stands at `position` of segment `base`.
    pub(crate) fn pass(&mut self, base: u64, position: u64, header: &FrameHeader) {
        self.durable = self.durable.max(header.durable_upto);
        self.next_seq = header.next_seq();
        // Not the largest: it may have been set back.
        self.last_micros = header.unix_micros;
        if header.committed_when_written {
            self.committed = self.committed.max(self.next_seq - 1);
        }
        if header.kind != Kind::Witness {
            self.unsynced.push_back(UnsyncedFrame {
                base,
                position,
                end_position: position + header.frame_bytes(),
                first_seq: header.first_seq,
                next_seq: header.next_seq(),
            });
        }
        while self.unsynced.front().is_some_and(|frame| frame.next_seq - 1 <= self.durable) {
            self.unsynced.pop_front();
        }
    }
}
