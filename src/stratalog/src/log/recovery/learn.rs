//! What an open learns from a checkpoint and the frames after it, before it writes anything. `verify` asks the
//! same: a log that it calls clean can be opened.

use crate::error::Result;
use crate::format::checkpoint::{Checkpoint, StreamTable};
use crate::log::append::producers::Producers;
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::streams::Streams;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::scan::{Replay, Scan, ScanMode, Start};
use crate::segment::LogFiles;

pub(crate) struct Learned {
    pub(crate) streams: Streams,
    pub(crate) control_state: ControlState,
    pub(crate) producers: Producers,
    pub(crate) replay: Replay,
}

impl Learned {
    /// The segment in which the log ends, and where in it; `None` if there is no segment.
    pub(crate) fn end(&self) -> Option<(u64, u64)> {
        self.replay.scanned.last().map(|last| (last.base, last.end_position))
    }

    /// The SeqId due next, and the time of the last frame.
    pub(crate) fn next(&self) -> (u64, i64) {
        (self.replay.end.next_seq, self.replay.end.last_micros)
    }
}

/// Reads on from `checkpoint`, or from the first segment, and sets freed segments apart in `listing`.
///
/// # Errors
/// Corruption, where an open must not go on.
pub(crate) fn learn(
    files: LogFiles<'_>,
    listing: &mut DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    mode: ScanMode,
) -> Result<Learned> {
    let learned = match checkpoint {
        Some(_) => read(files, listing, checkpoint, mode)?,
        None => read_all(files, listing, mode)?,
    };
    check_segments(files, listing, checkpoint, &learned.control_state)?;
    Ok(learned)
}

/// Without a checkpoint, it is known only at the end of the log which segments were freed. Those stand for no other.
fn read_all(files: LogFiles<'_>, listing: &mut DirectoryListing, mode: ScanMode) -> Result<Learned> {
    let all = listing.segments.clone();
    let compacted = listing.set_superseded_apart(files, None, &ControlState::default())?;
    let learned = read(files, listing, None, mode)?;
    let state = &learned.control_state;
    let is_live = |base: &u64| !state.is_freed(*base) && !compacted.supersede(*base, state);
    if !listing.superseded.iter().any(is_live) {
        return Ok(learned);
    }
    listing.segments = all;
    listing.superseded.clear();
    listing.set_superseded_apart(files, None, state)?;
    read(files, listing, None, mode)
}

fn read(
    files: LogFiles<'_>,
    listing: &DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    mode: ScanMode,
) -> Result<Learned> {
    let (table, mut control_state, mut producers) = known(checkpoint);
    let mut streams = Streams::new(table);
    let start = checkpoint.map_or(Start::FIRST, Start::at);
    let replay = Scan::of(files, &listing.segments, Some(&mut streams), mode, start).run(start)?;
    replay.controls.iter().for_each(|(_, control)| control_state.apply(control));
    for last in replay.produced.values().flatten() {
        producers.set(*last);
    }
    Ok(Learned { streams, control_state, producers, replay })
}

/// What a checkpoint says.
pub(crate) fn known(checkpoint: Option<&Checkpoint>) -> (StreamTable, ControlState, Producers) {
    let Some(checkpoint) = checkpoint else { return Default::default() };
    let producers = Producers::new(checkpoint.producers.clone());
    (checkpoint.streams.clone(), controls_of(checkpoint), producers)
}

/// What a checkpoint says beside its tables.
pub(crate) fn controls_of(checkpoint: &Checkpoint) -> ControlState {
    let mut control_state = ControlState::default();
    checkpoint.controls.iter().for_each(|control| control_state.apply(control));
    control_state
}

/// Every segment that should be there is, and no other, once it is known which ones were freed.
pub(crate) fn check_segments(
    files: LogFiles<'_>,
    listing: &mut DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    control_state: &ControlState,
) -> Result<()> {
    listing.set_freed_apart(files, control_state)?;
    let Some(checkpoint) = checkpoint else { return Ok(()) };
    let compacted = listing.set_superseded_apart(files, Some(checkpoint), control_state)?;
    let needed = |base: &u64| !control_state.is_freed(*base) && !compacted.supersede(*base, control_state);
    listing.check_present(checkpoint.segments().filter(needed))?;
    listing.check_known(checkpoint)
}
