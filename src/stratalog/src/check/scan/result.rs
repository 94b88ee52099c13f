//! What a scan of a whole log finds.

use crate::check::control_records::ControlRecords;
use crate::check::finding::{Finding, VerifyReport};
use crate::check::segment_order::SegmentOrder;
use crate::check::stream_numbers::StreamNumbers;
use crate::error::Error;
use crate::format::checkpoint::{Checkpoint, StreamState, StreamTable};
use crate::format::segment_header::SegmentHeader;
use crate::ids::StreamId;
use crate::log::recovery::scan::LogEnd;

/// A segment as it should be after a repair.
#[derive(Debug)]
pub(crate) struct SegmentState {
    pub(crate) base: u64,
    pub(crate) end: u64,
    /// What can be read of it, and with which salt; `None` if there is nothing.
    pub(crate) header: Option<SegmentHeader>,
    /// The file is there.
    pub(crate) present: bool,
    /// It must be written again.
    pub(crate) damaged: bool,
    /// Positions of its frames that are whole and contradict the others, ascending.
    pub(crate) left_out: Vec<u64>,
}

/// A checkpoint file that can be read.
#[derive(Debug)]
pub(crate) struct ReadCheckpoint {
    pub(crate) name: String,
    pub(crate) checkpoint: Checkpoint,
    /// The scan came past its place.
    pub(super) passed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct ScanResult {
    pub(crate) report: VerifyReport,
    pub(crate) order: SegmentOrder,
    pub(crate) states: Vec<SegmentState>,
    /// The SeqId after the last one, whether its record is there or lost.
    pub(crate) next_seq: u64,
    pub(crate) end: LogEnd,
    pub(crate) numbers: StreamNumbers,
    pub(crate) controls: ControlRecords,
    pub(crate) checkpoints: Vec<ReadCheckpoint>,
    pub(crate) bad_checkpoints: Vec<String>,
    pub(crate) bad_indexes: Vec<u64>,
    /// A compaction left records out, which only checkpoints know.
    any_compacted: bool,
    /// The log is a copy, and does not know of what.
    pub(crate) bad_origin: bool,
    /// What a repair must leave alone, and so cannot repair the log.
    pub(crate) refused: Option<Error>,
}

impl ScanResult {
    /// The newest checkpoint that can be read.
    pub(crate) fn newest(&self) -> Option<&Checkpoint> {
        self.checkpoints.iter().map(|read| &read.checkpoint).max_by_key(|read| read.head.generation)
    }

    /// The newest one whose content agrees with the log.
    pub(crate) fn newest_good(&self) -> Option<&Checkpoint> {
        let good = self.checkpoints.iter().filter(|read| !self.bad_checkpoints.contains(&read.name));
        good.map(|read| &read.checkpoint).max_by_key(|read| read.head.generation)
    }

    /// Segments were freed or compacted, and no good checkpoint is left that knows what they said.
    pub(crate) fn only_checkpoints_know(&self) -> bool {
        self.newest_good().is_none() && (self.controls.any_freed() || self.any_compacted)
    }

    /// Where each stream stands after everything; and whether SeqIds are lost that may have been control
    /// records.
    pub(crate) fn stream_states(&mut self) -> (Vec<(StreamId, StreamState)>, bool) {
        let mut numbers = std::mem::take(&mut self.numbers);
        let Some(newest) = self.newest_good() else {
            self.newest().into_iter().for_each(|wrong| numbers.know_freed(&wrong.streams));
            return numbers.finish(&StreamTable::default(), 1);
        };
        numbers.finish(&newest.streams, newest.head.next_seq)
    }

    pub(super) fn add(&mut self, finding: Finding) {
        self.report.findings.push(finding);
    }

    /// A repair must not go on because of `error`, which `finding` describes.
    pub(super) fn refuse(&mut self, finding: Finding, error: Error) {
        self.report.findings.push(finding);
        self.refused.get_or_insert(error);
    }

    /// SeqIds `first..end` are lost, and it is unknown what they were.
    pub(super) fn lose(&mut self, first: u64, end: u64) {
        if first < end {
            self.numbers.lose(first, end);
            self.controls.lose(end);
        }
    }

    /// SeqIds `base..end`, which one segment should hold, are lost; a `finding` says why, unless there is one already.
    pub(super) fn lose_segment(&mut self, base: u64, end: u64, present: bool, finding: Option<Finding>) {
        self.report.findings.extend(finding.map(|finding| finding.hits(base, end)));
        self.lose(base, end);
        let left_out = Vec::new();
        self.states.push(SegmentState { base, end, header: None, present, damaged: true, left_out });
    }

    /// SeqIds `first..end` were freed. Whatever they were, a checkpoint knows it; without one it is lost.
    pub(super) fn free(&mut self, first: u64, end: u64) {
        if self.newest().is_some() {
            self.numbers.free(first, end);
        } else {
            self.lose(first, end);
        }
        self.controls.free(first, end);
    }

    /// A compaction left out SeqIds `first..end`: they were purged, or control records. Without a checkpoint that
    /// knows them, they are lost.
    pub(super) fn compacted(&mut self, first: u64, end: u64) {
        if first >= end {
            return;
        }
        self.any_compacted = true;
        if self.newest().is_some() {
            self.numbers.free(first, end);
        } else {
            self.lose(first, end);
        }
    }
}
