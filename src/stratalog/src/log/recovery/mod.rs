//! Reads the state of a log from its files, and recovers it after a crash.
//!
//! Recovery has four phases, and only the last one modifies the log:
//!
//! 1. [`ownership`] checks that the directory is a log, and [`listing`] classifies its files.
//! 2. The newest valid checkpoint supplies the metadata and the position at which to start scanning. Without
//!    a checkpoint, the scan starts at SeqId 1.
//! 3. [`scan`] replays frames until one is missing or invalid. [`rule`] then decides whether that is the end
//!    of the log, a torn tail left by an interrupted write, or corruption of durable data. Corruption makes
//!    the open fail, so that durable records are never discarded silently.
//! 4. [`apply`] truncates the torn tail, makes the remaining frames durable and deletes obsolete files.
//!
//! A read-only log skips the last phase.
//!
//! Verification also calls [`recover_state`], so a log that passes verification can be opened.

pub(crate) mod apply;
pub(crate) mod checkpoints;
pub(crate) mod listing;
pub(crate) mod ownership;
pub(crate) mod rule;
pub(crate) mod scan;

use std::io;
use std::sync::Arc;

use byteorder::{ByteOrder, LittleEndian};

use crate::error::{Error, Result};
use crate::format::checkpoint::{Checkpoint, StreamTable};
use crate::ids::LogId;
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::producers::Producers;
use crate::log::metadata::streams::Streams;
use crate::log::recovery::checkpoints::LoadedCheckpoints;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::{Replay, Scan, ScanStart};
use crate::options::{Options, ReadMode};
use crate::segment::scan::{BadBlocks, read_header};
use crate::segment::{LogContext, LogFiles, names};
use crate::storage::{Storage, file_ops};

/// The maximum number of attempts in [`retry_conflicts`].
const MAX_CONFLICTS: u32 = 50;

/// The number of identical errors in a row that rules out a concurrent writer as their cause.
const PERSISTENT_ERROR_REPEATS: u32 = 10;

/// The files and checkpoints of a log that has not been scanned yet.
pub(crate) struct DiscoveredLog {
    pub(crate) context: Arc<LogContext>,
    pub(crate) listing: DirectoryListing,
    pub(crate) checkpoints: LoadedCheckpoints,
    pub(crate) start: ScanStart,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum OpenMode {
    Write,
    ReadOnly,
}

/// Lists the directory, loads the checkpoints and determines where the scan starts.
pub(crate) fn discover(
    options: &Options,
    storage: Arc<dyn Storage>,
    mode: OpenMode,
) -> Result<DiscoveredLog> {
    let mut listing = DirectoryListing::read(storage.as_ref())?;
    let bad_blocks = match mode {
        OpenMode::Write => BadBlocks::Corrupt,
        OpenMode::ReadOnly => BadBlocks::Fail,
    };
    let checkpoints = checkpoints::load(storage.as_ref(), options.read_mode, &listing, bad_blocks)?;
    let witness = checkpoints::read_witness(storage.as_ref())?;
    let log_id = match (&checkpoints.newest, listing.segments.first()) {
        (Some(newest), _) => Some(newest.header.log_id),
        (None, Some(base)) => {
            let name = names::segment(*base);
            let header = read_header(file_ops::open(storage.as_ref(), &name)?.as_ref(), &name);
            Some(header.map_err(|error| bad_blocks.classify(error))?.log_id)
        }
        (None, None) => witness.map(|witness| witness.log_id),
    };
    let log_id = log_id.or_else(|| matches!(mode, OpenMode::Write).then(|| random_log_id(storage.as_ref())));
    let mut start = match &checkpoints.newest {
        Some(newest) => {
            // List again, because a concurrent writer's checkpoint may be newer than the first listing.
            if matches!(mode, OpenMode::ReadOnly) {
                listing = DirectoryListing::read(storage.as_ref())?;
            }
            listing.check_present(newest.segments().filter(|base| *base == newest.header.scan_base))?;
            ScanStart::from_checkpoint(newest)
        }
        None => {
            // Without a checkpoint, the entire log has to be scanned.
            if let Some(base) = listing.segments.first().filter(|base| **base != 1) {
                return Err(Error::corrupt(
                    names::segment(1),
                    0,
                    "the first segment, which is required when there is no valid checkpoint",
                    format!(
                        "no such file (the oldest segment is {}); restore the segment or a checkpoint, \
                         or run a repair",
                        names::segment(*base)
                    ),
                ));
            }
            ScanStart::FIRST
        }
    };
    if let Some(witness) = witness.filter(|witness| Some(witness.log_id) == log_id) {
        start.durable = start.durable.max(witness.durable_upto);
    }
    let context = LogContext::new(storage, log_id, options.read_mode);
    Ok(DiscoveredLog { context, listing, checkpoints, start })
}

pub(crate) fn random_log_id(storage: &dyn Storage) -> LogId {
    let mut id = [0; 16];
    LittleEndian::write_u64_into(&[storage.random(), storage.random()], &mut id);
    LogId(id)
}

/// Repeats `attempt` while it returns `None` or an error that a concurrent writer can cause by freeing or
/// replacing segments.
///
/// Such an error looks like corruption, but concerns a different file or position each time. It is therefore
/// returned only if it recurs unchanged.
pub(crate) fn retry_conflicts<T>(
    storage: &dyn Storage,
    mut attempt: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let mut last_error = String::new();
    let mut repeats = 0;
    for _ in 0..MAX_CONFLICTS {
        match attempt() {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => {}
            Err(error) if error.is_corruption() || error.is_not_found() => {
                let previous = std::mem::replace(&mut last_error, error.to_string());
                repeats = if previous == last_error { repeats + 1 } else { 1 };
                if repeats == PERSISTENT_ERROR_REPEATS {
                    return Err(error);
                }
            }
            Err(error) => return Err(error),
        }
    }
    let message = "the writer replaced segments during every attempt; try again";
    Err(Error::io("read", storage.name(), io::Error::new(io::ErrorKind::ResourceBusy, message)))
}

/// The metadata rebuilt from a checkpoint and the frames after it.
pub(crate) struct RecoveredState {
    pub(crate) streams: Streams,
    pub(crate) control_state: ControlState,
    pub(crate) producers: Producers,
    pub(crate) replay: Replay,
}

impl RecoveredState {
    /// Returns the segment base and file position at which the log ends, or `None` if it has no segments.
    pub(crate) fn end(&self) -> Option<(u64, u64)> {
        self.replay.segments.last().map(|last| (last.base, last.end_position))
    }

    /// Returns the next SeqId to assign and the timestamp of the last frame.
    pub(crate) fn next_seq_and_time(&self) -> (u64, i64) {
        (self.replay.end.next_seq, self.replay.end.last_micros)
    }
}

/// Replays the log from `checkpoint`, or from the start, without modifying any files. Freed and superseded
/// segments are moved out of `listing.segments`. Other files have shown that the log is `durable` up to there.
///
/// # Errors
/// Returns [`Error::Corrupt`] if the log cannot be opened safely.
pub(crate) fn recover_state(
    files: LogFiles<'_>,
    listing: &mut DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    durable: u64,
    mode: ScanMode,
) -> Result<RecoveredState> {
    let recovered = match checkpoint {
        Some(_) => replay_from(files, listing, checkpoint, durable, mode)?,
        None => replay_all(files, listing, durable, mode)?,
    };
    check_segments(files, listing, checkpoint, &recovered.control_state)?;
    Ok(recovered)
}

/// Scans from the newest checkpoint to the last complete frame, while a writer may be active.
pub(crate) fn scan_tail(files: LogFiles<'_>, mode: ReadMode) -> Result<RecoveredState> {
    let newest = checkpoints::load_newest(files.storage, mode, &DirectoryListing::read(files.storage)?)?;
    // List again, because the checkpoint may be newer than the first listing.
    recover_state(files, &mut DirectoryListing::read(files.storage)?, newest.as_ref(), 0, ScanMode::Follow)
}

/// Replays a log that has no checkpoint.
///
/// A freed segment cannot supersede others, but the freed ranges are only known after the replay. If they
/// show that a segment was wrongly excluded, the replay is repeated.
fn replay_all(
    files: LogFiles<'_>,
    listing: &mut DirectoryListing,
    durable: u64,
    mode: ScanMode,
) -> Result<RecoveredState> {
    let all_segments = listing.segments.clone();
    let compacted = listing.exclude_superseded(files, None, &ControlState::default())?;
    let recovered = replay_from(files, listing, None, durable, mode)?;
    let state = &recovered.control_state;
    let is_live = |base: &u64| !state.is_freed(*base) && !compacted.supersedes(*base, state);
    if !listing.superseded.iter().any(is_live) {
        return Ok(recovered);
    }
    listing.segments = all_segments;
    listing.superseded.clear();
    listing.exclude_superseded(files, None, state)?;
    replay_from(files, listing, None, durable, mode)
}

fn replay_from(
    files: LogFiles<'_>,
    listing: &DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    durable: u64,
    mode: ScanMode,
) -> Result<RecoveredState> {
    let (table, mut control_state, mut producers) = checkpoint_state(checkpoint);
    let mut streams = Streams::new(table);
    let start = checkpoint.map_or(ScanStart::FIRST, ScanStart::from_checkpoint);
    let start = ScanStart { durable: start.durable.max(durable), ..start };
    let replay = Scan::run(files, &listing.segments, Some(&mut streams), mode, start)?;
    replay.controls.iter().for_each(|(_, control)| control_state.apply(control));
    for last in replay.last_batches.values().flatten() {
        producers.set(*last);
    }
    Ok(RecoveredState { streams, control_state, producers, replay })
}

/// Returns the metadata stored in `checkpoint`, or empty metadata if there is none.
pub(crate) fn checkpoint_state(checkpoint: Option<&Checkpoint>) -> (StreamTable, ControlState, Producers) {
    let Some(checkpoint) = checkpoint else { return Default::default() };
    let producers = Producers::new(checkpoint.producers.clone());
    (checkpoint.streams.clone(), ControlState::from_checkpoint(checkpoint), producers)
}

/// Checks for missing and unexpected segments, taking freed and superseded ones into account.
pub(crate) fn check_segments(
    files: LogFiles<'_>,
    listing: &mut DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    control_state: &ControlState,
) -> Result<()> {
    listing.exclude_freed(files, control_state)?;
    let Some(checkpoint) = checkpoint else { return Ok(()) };
    let compacted = listing.exclude_superseded(files, Some(checkpoint), control_state)?;
    listing.check_complete(checkpoint.segments(), &compacted, control_state)?;
    listing.check_no_unlisted(checkpoint)
}
