//! Checks of checkpoints: each says how far the log had come at one place in it.

use crate::check::finding::{Finding, REPAIR_KEEPS_ALL, Severity};
use crate::check::segment_order::SegmentOrder;
use crate::error::Result;
use crate::format::HeaderError;
use crate::format::checkpoint::{Checkpoint, CheckpointHeader};
use crate::log::recovery::checkpoint_control_state;
use crate::log::recovery::listing::ListedFile;
use crate::options::ReadMode;
use crate::segment::names::{CHECKPOINTS, Name};
use crate::segment::scan::read_table;
use crate::storage::{Storage, file_ops};

use super::LogScan;
use super::result::{ReadCheckpoint, ScanResult, SegmentState};

/// Reads both files.
pub(super) fn read(storage: &dyn Storage, files: &[ListedFile], found: &mut ScanResult) -> Result<()> {
    for file in files.iter().filter(|file| file.kind == Name::Checkpoint && file.is_file) {
        let name = &file.name;
        let opened = file_ops::find(storage, name);
        let bytes = match opened.and_then(|file| {
            file.map(|file| read_table(file.as_ref(), name, ReadMode::Positioned)).transpose()
        }) {
            Ok(Some(bytes)) => bytes,
            Ok(None) => continue,
            Err(error) => {
                found.refuse(Finding::error(Severity::Damage, name, &error), error);
                continue;
            }
        };
        match Checkpoint::decode(&bytes) {
            Ok(checkpoint) => {
                found.checkpoints.push(ReadCheckpoint { name: name.clone(), checkpoint, passed: false });
            }
            Err(invalid @ HeaderError::Invalid(_)) => {
                let finding = Finding::error(Severity::Rebuilt, name, &invalid.in_file(name));
                let remedy =
                    "the older checkpoint or a longer scan serves; a repair or the log writes it again";
                found.add(finding.remedy(remedy));
                found.bad_checkpoints.push(name.clone());
            }
            Err(newer) => {
                let error = newer.in_file(name);
                found.refuse(Finding::error(Severity::Damage, name, &error), error);
            }
        }
    }
    Ok(())
}

/// A purge point that stands after a cursor of its stream.
fn purge_beyond_cursor(read: &ReadCheckpoint) -> Option<Finding> {
    let control_state = checkpoint_control_state(&read.checkpoint);
    control_state.purge_points().find_map(|(stream, purged)| {
        let (name, at) = control_state.slowest_cursor(&stream).filter(|(_, at)| at.seq < purged.seq)?;
        let expected =
            format!("stream {stream} purged up to SeqId {} at most, where cursor {name:?} stands", at.seq);
        let finding = Finding::note(&read.name, expected, purged.seq.to_string());
        Some(finding.remedy("retention dropped records that this consumer had not applied"))
    })
}

impl LogScan<'_> {
    pub(super) fn drop_foreign_checkpoints(&mut self, order: &SegmentOrder) {
        let ours = |read: &ReadCheckpoint| read.checkpoint.head.log_id == order.log_id;
        let (own, foreign) = std::mem::take(&mut self.found.checkpoints).into_iter().partition(ours);
        self.found.checkpoints = own;
        for read in foreign {
            let found = "one of another log; was the file copied here?";
            let finding = Finding::damage(&read.name, "a checkpoint of this log", found).at(16);
            self.found.add(finding.remedy(REPAIR_KEEPS_ALL));
            self.found.bad_checkpoints.push(read.name);
        }
    }

    /// Without a checkpoint the log is read from SeqId 1 on, which freed and compacted segments do not allow.
    pub(super) fn no_checkpoint(&mut self) {
        let expected = "a checkpoint, as segments were freed or compacted";
        let found = "none that is good; what only checkpoints say of cursors and purges is lost";
        self.found.add(Finding::damage(CHECKPOINTS[0], expected, found));
    }

    /// Only retention passes a cursor.
    pub(super) fn note_passed_cursors(&mut self) {
        let passed: Vec<Finding> = self.found.checkpoints.iter().filter_map(purge_beyond_cursor).collect();
        passed.into_iter().for_each(|finding| self.found.add(finding));
    }

    /// Compares checkpoints that were taken `here`, where `due` is due, with what was read up to it.
    pub(super) fn compare_checkpoints(&mut self, due: u64, here: impl Fn(&CheckpointHeader) -> bool) {
        let mut wrong = Vec::new();
        let (numbers, controls) = (&self.found.numbers, &self.found.controls);
        let at_place = |read: &&mut ReadCheckpoint| !read.passed && here(&read.checkpoint.head);
        for read in self.found.checkpoints.iter_mut().filter(at_place) {
            read.passed = true;
            let next_seq = read.checkpoint.head.next_seq;
            let seq = (next_seq != due).then(|| (format!("next SeqId {due}"), next_seq.to_string()));
            let forgets = |expected| (expected, "a checkpoint that does not know it".to_owned());
            let difference = seq
                .or_else(|| numbers.differs(&read.checkpoint.streams))
                .or_else(|| controls.forgotten_by(&read.checkpoint).map(forgets));
            wrong.extend(difference.map(|(expected, found)| (read.name.clone(), expected, found)));
        }
        self.wrong_checkpoints(wrong);
    }

    /// The place of a checkpoint is where a frame ends.
    pub(super) fn check_places(&mut self) {
        // No checkpoint has its place in a compacted segment: this one was replaced meanwhile.
        let compacted = |state: &SegmentState| state.header.is_some_and(|header| header.compacted);
        let whole = |base| {
            let mut states = self.found.states.iter().filter(|state| state.base == base);
            states.any(|state| state.present && !state.damaged && !compacted(state))
        };
        let missed = self
            .found
            .checkpoints
            .iter()
            .filter(|read| !read.passed && whole(read.checkpoint.head.scan_base));
        let wrong = missed.map(|read| {
            let found = read.checkpoint.head.scan_position.to_string();
            (read.name.clone(), "a scan position between two frames".to_owned(), found)
        });
        let wrong = wrong.collect();
        self.wrong_checkpoints(wrong);
    }

    /// A checkpoint names every segment up to the one in which a scan begins: an open relies on it.
    pub(super) fn check_bases(&mut self) {
        let differs = |read: &ReadCheckpoint| {
            let named: Vec<u64> = read.checkpoint.segments().collect();
            let before =
                |base: u64| base < read.checkpoint.head.scan_base && named.binary_search(&base).is_err();
            let left_out = self.found.states.iter().find(|state| state.present && before(state.base))?;
            let expected = format!("segment {} among those that it names", left_out.base);
            Some((read.name.clone(), expected, "others only".to_owned()))
        };
        let wrong = self.found.checkpoints.iter().filter_map(differs).collect();
        self.wrong_checkpoints(wrong);
    }

    pub(super) fn wrong_checkpoints(&mut self, wrong: Vec<(String, String, String)>) {
        for (name, expected, found) in wrong {
            self.found.add(Finding::damage(&name, expected, found).remedy(REPAIR_KEEPS_ALL));
            if !self.found.bad_checkpoints.contains(&name) {
                self.found.bad_checkpoints.push(name);
            }
        }
    }
}
