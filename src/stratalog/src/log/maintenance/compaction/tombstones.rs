//! Drops the tombstones of deleted streams.
//!
//! Without its tombstone, a stream's old records would be visible again, and its old control records would
//! apply to a new stream with the same ID. A tombstone is therefore dropped in this order:
//!
//! 1. Rewrite every segment that refers to the stream, and check that none remains.
//! 2. Sync the directory, so that no removed file can reappear.
//! 3. Write a checkpoint. A snapshot or follower that starts from it opens only files without the stream.
//! 4. Commit a `Forget` control record, after which the ID starts again at log offset 1.
//!
//! A crash before step 4 keeps the tombstone. Readers that have an old file open leave it when they notice
//! the `Forget` record.

use std::collections::{HashMap, HashSet};

use crate::error::Result;
use crate::format::DATA_START;
use crate::format::control::{Control, Point};
use crate::format::frame::Kind;
use crate::ids::StreamId;
use crate::log::maintenance::compaction::{Compactor, Manual, Pass};
use crate::log::metadata::Metadata;
use crate::log::metadata::control_state::ControlState;
use crate::log::write::group_commit::Appender;
use crate::segment::Segment;
use crate::segment::scan::{Scanner, raw_records, read_header};
use crate::storage::{Storage, file_ops};

/// Keeps a frame within the smallest segment, so that a full volume can spare the space.
const TOMBSTONES_PER_FRAME: usize = 1_024;

type Tombstones = HashMap<StreamId, Point>;

impl Pass<'_, Manual> {
    /// Drops every tombstone that nothing depends on, and counts them in the report.
    pub(super) fn drop_tombstones(&mut self) -> Result<()> {
        let Compactor { store, metadata, appender, checkpointer, .. } = self.compactor;
        let mut tombstones: Tombstones = metadata.read().purged.tombstones().collect();
        tombstones.retain(|stream, upto| {
            let is_deleted =
                appender.stream(*stream).is_some_and(|state| state.end().log_offset == upto.log_offset);
            is_deleted && is_unused(&metadata.read(), stream)
        });
        if tombstones.is_empty() {
            return Ok(());
        }
        appender.commit_controls(&[Control::noop()], true)?;
        let mut search = ReferenceSearch { tombstones, clean: HashSet::new() };
        self.policy.required = self.lock().and_then(|_guard| self.find_references(&mut search))?.0;
        self.run()?;
        self.policy.required.clear();
        // Most of the reading happens here, before cursors and purges are blocked.
        self.lock().and_then(|_guard| self.find_references(&mut search))?;
        {
            let _guards = (metadata.lock_cursors_exclusive(), metadata.lock_purges());
            let mut state = self.lock()?;
            let (_, referenced) = self.find_references(&mut search)?;
            if !self.corrupt.is_empty() {
                return Ok(());
            }
            let mut tombstones: Vec<_> = search.tombstones.into_iter().collect();
            let control = metadata.read();
            tombstones.retain(|(stream, _)| !referenced.contains(stream) && is_unused(&control, stream));
            drop(control);
            tombstones.sort_unstable();
            state.remove_obsolete_files(store.storage())?;
            self.report.freed += self.compactor.free_dead_segments()?;
            file_ops::sync_directory(store.storage()).map_err(|e| appender.poison(e))?;
            checkpointer.write(false)?;
            // A checkpoint must reflect all of a `Forget` record or nothing of it.
            let _checkpoint_guard = checkpointer.lock();
            for chunk in tombstones.chunks(TOMBSTONES_PER_FRAME) {
                self.report.dropped_tombstones += forget(appender, metadata, chunk)?;
            }
        }
        // Remove the tombstones from both checkpoints, and then the records that dropped them.
        appender.commit_controls(&[Control::noop()], true)?;
        checkpointer.write(false)?;
        checkpointer.write(false)?;
        store.reserve.refill();
        self.run()
    }

    /// Returns the bases of the segments that refer to a tombstone's stream, and those streams.
    ///
    /// The caller must hold the compaction lock, so that no segment is replaced.
    fn find_references(&mut self, search: &mut ReferenceSearch) -> Result<(Vec<u64>, HashSet<StreamId>)> {
        let Compactor { store, appender, .. } = self.compactor;
        let (mut bases, mut streams) = (Vec::new(), HashSet::new());
        for segment in store.segments().iter().filter(|segment| !segment.is_empty()) {
            appender.check_open()?;
            match search.read(store.storage(), segment) {
                Ok(found) if found.is_empty() => {}
                Ok(found) => {
                    bases.push(segment.base());
                    streams.extend(found);
                }
                Err(_) if segment.is_freed() => {}
                Err(error) if error.is_corruption() => drop(self.corrupt.insert(segment.base(), error)),
                Err(error) => return Err(error),
            }
        }
        Ok((bases, streams))
    }
}

/// Returns whether no cursor or fork has a position in `stream`.
fn is_unused(state: &ControlState, stream: &StreamId) -> bool {
    state.slowest_cursor(stream).is_none() && state.forks().descendants(stream).is_empty()
}

/// Finds the frames that refer to the streams of `tombstones`.
struct ReferenceSearch {
    tombstones: Tombstones,
    /// The SeqId ranges of the segments that are known to have none.
    clean: HashSet<(u64, u64)>,
}

impl ReferenceSearch {
    /// Returns the streams to which `segment` refers.
    fn read(&mut self, storage: &dyn Storage, segment: &Segment) -> Result<HashSet<StreamId>> {
        let (name, range, mut found) = (segment.name(), (segment.base(), segment.end_seq()), HashSet::new());
        if self.clean.contains(&range) {
            return Ok(found);
        }
        let file = file_ops::open(storage, name)?;
        let mut scanner = Scanner::new(file.as_ref(), name, read_header(file.as_ref(), name)?.salt)?;
        let mut add =
            |stream: StreamId| found.extend(Some(stream).filter(|id| self.tombstones.contains_key(id)));
        let (mut position, mut next_seq) = (DATA_START, range.0);
        while next_seq < range.1 {
            let header = scanner.frame_at(position)?.map_err(|error| error.in_file(name, position))?;
            match header.kind {
                Kind::Batch => add(header.stream),
                Kind::Control => {
                    for (_, _, bytes) in raw_records(&header, scanner.frame_content(position, &header)?) {
                        let (control, _) =
                            Control::decode(bytes).map_err(|error| error.in_file(name, position))?;
                        if !matches!(control, Control::Forget { .. }) && control != Control::noop() {
                            add(control.stream());
                            add(control.source_stream());
                        }
                    }
                }
                Kind::Witness => {}
            }
            (position, next_seq) = (position + header.frame_bytes(), header.next_seq());
        }
        if found.is_empty() {
            self.clean.insert(range);
        }
        Ok(found)
    }
}

/// Commits a frame that drops `tombstones`, and returns how many of them had not been written again.
fn forget(appender: &Appender, metadata: &Metadata, tombstones: &[(StreamId, Point)]) -> Result<u64> {
    let generation = metadata.forgotten().generation.saturating_add(1);
    let mut state = appender.lock_running()?;
    appender.request_witness(&mut state);
    let staged = state.stage_forget(tombstones, generation, appender.stamp(), || appender.new_salt())?;
    let Some((controls, ticket)) = staged else { return Ok(0) };
    // A batch in the same group may start at log offset 1, and becomes visible before the group's control
    // records are applied. The tombstones hide nothing any more, so they can go first.
    metadata.apply(&controls);
    let result = appender.commit(&ticket, state);
    let mut state = appender.lock();
    let was_rolled_back = std::mem::take(&mut state.sequencer.forgetting).is_empty();
    if was_rolled_back {
        let is_staged =
            |stream: &StreamId| controls.binary_search_by_key(stream, |(_, c)| c.stream()).is_ok();
        metadata.restore_tombstones(tombstones.iter().filter(|(stream, _)| is_staged(stream)));
    }
    result.map(|()| controls.len() as u64)
}
