//! Opening a log and recovering it after a crash.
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
pub(crate) mod listing;
pub(crate) mod ownership;
pub(crate) mod rule;
pub(crate) mod scan;

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use byteorder::{ByteOrder, LittleEndian};

use crate::error::{Error, Result};
use crate::format::checkpoint::{Checkpoint, StreamTable};
use crate::ids::{LogId, SeqId};
use crate::log::files::SegmentStore;
use crate::log::files::allocator::{self, CapacityPlan};
use crate::log::files::reserve::SpaceReserve;
use crate::log::inner::{LogInner, LogOwner};
use crate::log::maintenance;
use crate::log::maintenance::checkpoint::{self, CheckpointFiles, Checkpointer, LoadedCheckpoints};
use crate::log::maintenance::compaction::Compactor;
use crate::log::maintenance::reclaim::Reclaimer;
use crate::log::maintenance::retention::RetentionEnforcer;
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::producers::Producers;
use crate::log::metadata::streams::Streams;
use crate::log::metadata::{Metadata, StreamHints};
use crate::log::notify::{CheckpointTrigger, MaintenanceSignal, Signals};
use crate::log::read::follower::Follower;
use crate::log::recovery::apply::RecoveryReport;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::{Replay, Scan, ScanStart};
use crate::log::write::group_commit::Appender;
use crate::log::write::staging::{Sequencer, WriteState};
use crate::log::write::writer::GroupWriter;
use crate::log::{Log, lock_order, snapshot};
use crate::options::Options;
use crate::segment::scan::read_header;
use crate::segment::{LogContext, LogFiles, names};
use crate::storage::{DiskStorage, Storage, file_ops};
use crate::sync::OrderedMutex;
use crate::telemetry::{self, Timer};

/// The maximum number of attempts in [`retry_conflicts`].
const MAX_CONFLICTS: u32 = 50;

/// The number of identical errors in a row that rules out a concurrent writer as their cause.
const PERSISTENT_ERROR_REPEATS: u32 = 10;

/// The files and checkpoints of a log that has not been scanned yet.
struct DiscoveredLog {
    context: Arc<LogContext>,
    listing: DirectoryListing,
    checkpoints: LoadedCheckpoints,
    start: ScanStart,
}

#[derive(Debug, Clone, Copy)]
enum OpenMode {
    Write,
    ReadOnly,
}

/// Lists the directory, loads the checkpoints and determines where the scan starts.
fn discover(options: &Options, storage: Arc<dyn Storage>, mode: OpenMode) -> Result<DiscoveredLog> {
    let mut listing = DirectoryListing::read(storage.as_ref())?;
    let checkpoints = checkpoint::load(storage.as_ref(), options.read_mode, &listing)?;
    let log_id = match (&checkpoints.newest, listing.segments.first()) {
        (Some(newest), _) => Some(newest.header.log_id),
        (None, Some(base)) => {
            let name = names::segment(*base);
            Some(read_header(file_ops::open(storage.as_ref(), &name)?.as_ref(), &name)?.log_id)
        }
        (None, None) => match mode {
            OpenMode::Write => Some(random_log_id(storage.as_ref())),
            OpenMode::ReadOnly => None,
        },
    };
    let start = match &checkpoints.newest {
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
    let context = LogContext::new(storage, log_id, options.read_mode);
    Ok(DiscoveredLog { context, listing, checkpoints, start })
}

pub(crate) fn random_log_id(storage: &dyn Storage) -> LogId {
    let mut id = [0; 16];
    LittleEndian::write_u64_into(&[storage.random(), storage.random()], &mut id);
    LogId(id)
}

fn open_writable(mut options: Options, storage: Arc<dyn Storage>) -> Result<Log> {
    let timer = Timer::start();
    // Locking writes a file, so it must not happen in a directory that is not a log.
    ownership::check(storage.as_ref())?;
    let lock = storage.lock()?;
    let DiscoveredLog { context, mut listing, checkpoints, start } =
        discover(&options, Arc::clone(&storage), OpenMode::Write)?;
    let newest = checkpoints.newest.as_ref();
    let RecoveredState { streams, control_state: control, producers, mut replay } =
        recover_state(context.files(), &mut listing, newest, ScanMode::Recover)?;
    let mut report = RecoveryReport {
        last_seq_id: SeqId(replay.end.next_seq - 1),
        scanned_bytes: replay.bytes,
        scanned_records: replay.records,
        corrupt_checkpoints: checkpoints.corrupt.iter().map(ToString::to_string).collect(),
        ..RecoveryReport::default()
    };
    let origin = snapshot::load_origin(storage.as_ref(), &listing)?;
    let checkpoint_bytes = newest.map_or(0, |newest| newest.file_bytes);
    let reserve = SpaceReserve::open(Arc::clone(&storage), options.segment_bytes, checkpoint_bytes);
    options.segment_bytes = reserve.segment_bytes();
    let segments = apply::apply(&context, &reserve, &listing, &control, &start, &mut replay, &mut report)?;
    let origin = snapshot::assign_log_id(storage.as_ref(), origin)?;
    let was_closed = newest.map_or(listing.is_new(), |newest| newest.header.clean);
    report.clean = was_closed && replay.end.next_seq == start.next_seq && report.torn_tail.is_none();
    report.emit(storage.as_ref());

    let spare =
        listing.spare.then(|| allocator::adopt_spare(storage.as_ref(), &options, &segments)).flatten();
    reserve.refill();
    let initial_bytes = allocator::initial_capacity(spare.as_ref(), options.segment_bytes);
    let mut capacity = CapacityPlan::new(initial_bytes, options.segment_bytes);
    let allowed_bytes = reserve.fit_segment(initial_bytes, &segments).unwrap_or(initial_bytes);
    capacity.record_allocation(allowed_bytes, initial_bytes);
    let hints = StreamHints { table: streams.table().clone(), next_seq: start.next_seq };
    let write_state = WriteState::new(new_sequencer(&replay, streams, producers), capacity, Some(lock));
    let metadata = Metadata::new(control, hints, write_state.sequencer.next_seq);
    let store = SegmentStore::new(context, segments, replay.end.next_seq - 1, spare, reserve);
    let inner = Arc::new(LogInner {
        origin,
        checkpointer: new_checkpointer(&checkpoints),
        ..new_inner(options, store, &replay, metadata, write_state, report)
    });
    inner.signals.checkpoint.finish(checkpoint_bytes);
    let removed: HashSet<_> = inner.recovery_report.removed_files.iter().collect();
    inner.compactor.add_obsolete_files(listing.obsolete_segments().filter(|name| !removed.contains(name)));
    telemetry::recovery_seconds(timer.seconds());
    let threads = maintenance::spawn_threads(&inner)?;
    Ok(Log::new(Arc::new(LogOwner::new(inner, threads))))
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
    let (mut last_error, mut repeats) = (String::new(), 0);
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

fn try_open_follower(options: Options, storage: Arc<dyn Storage>) -> Result<Log> {
    ownership::check(storage.as_ref())?;
    let DiscoveredLog { context, mut listing, checkpoints, start } =
        discover(&options, storage, OpenMode::ReadOnly)?;
    let newest = checkpoints.newest.as_ref();
    let (table, control, producers) = checkpoint_state(newest);
    let segments = listing.sealed_before(&context, &control, start.base);
    let replay = Scan::run(context.files(), &[], None, ScanMode::Follow, start)?;
    let report = RecoveryReport {
        clean: start.clean,
        corrupt_checkpoints: checkpoints.corrupt.iter().map(ToString::to_string).collect(),
        ..RecoveryReport::default()
    };
    let hints = StreamHints { table: table.clone(), next_seq: start.next_seq };
    let sequencer = new_sequencer(&replay, Streams::new(table), producers);
    let capacity = CapacityPlan::new(options.segment_bytes, options.segment_bytes);
    let mut write_state = WriteState::new(sequencer, capacity, None);
    write_state.stopped = Some(Error::ReadOnly);
    let metadata = Metadata::new(control, hints, write_state.sequencer.next_seq);
    let reserve = SpaceReserve::disabled(Arc::clone(&context.storage), options.segment_bytes);
    let store = SegmentStore::new(context, segments, replay.end.next_seq - 1, None, reserve);
    let mut inner = new_inner(options, store, &replay, metadata, write_state, report);
    let (follower, mut tail) = (Follower { log: &inner }, start);
    follower.try_refresh(&mut tail, ScanMode::Follow)?;
    check_segments(inner.context.files(), &mut listing, newest, &inner.metadata.read())?;
    if !listing.superseded.is_empty() {
        follower.reload_segments(&mut tail)?;
    }
    inner.follower = Some(OrderedMutex::new(lock_order::FOLLOWER, tail));
    inner.recovery_report.last_seq_id = SeqId(inner.watermarks.committed());
    inner.origin = snapshot::load_origin(inner.storage(), &listing)?;
    Ok(Log::new(Arc::new(LogOwner::new(Arc::new(inner), Vec::new()))))
}

fn new_checkpointer(checkpoints: &LoadedCheckpoints) -> Checkpointer {
    let generation = checkpoints.newest.as_ref().map_or(0, |newest| newest.header.generation);
    Checkpointer::new(CheckpointFiles { generation, scan_bases: checkpoints.scan_bases })
}

/// Builds the state common to writable and read-only logs. Everything in `replay` counts as durable.
fn new_inner(
    options: Options,
    store: SegmentStore,
    replay: &Replay,
    metadata: Metadata,
    write_state: WriteState,
    report: RecoveryReport,
) -> LogInner {
    let compactor = Compactor::new(metadata.read().any_purged());
    let (store, metadata) = (Arc::new(store), Arc::new(metadata));
    let checkpoint = CheckpointTrigger::new(options.checkpoint_bytes, replay.bytes);
    let signals = Arc::new(Signals { maintenance: MaintenanceSignal::default(), checkpoint });
    let writer = GroupWriter::new(&store, &metadata, &signals, options.durability);
    LogInner {
        appender: Arc::new(Appender::new(&options, &store, &signals, writer, write_state)),
        checkpointer: Checkpointer::new(CheckpointFiles::default()),
        reclaimer: Reclaimer::default(),
        retention: RetentionEnforcer::default(),
        compactor,
        background_error: OrderedMutex::new(lock_order::BACKGROUND_ERROR, None),
        origin: None,
        follower: None,
        metadata,
        recovery_report: report,
        options,
        store,
        signals,
    }
}

fn new_sequencer(replay: &Replay, streams: Streams, producers: Producers) -> Sequencer {
    let (next_seq, last_micros) = (replay.end.next_seq, replay.end.last_micros);
    Sequencer { next_seq, last_micros, streams, producers, uncommitted: Default::default(), rollbacks: 0 }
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
/// segments are moved out of `listing.segments`.
///
/// # Errors
/// Returns [`Error::Corrupt`] if the log cannot be opened safely.
pub(crate) fn recover_state(
    files: LogFiles<'_>,
    listing: &mut DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    mode: ScanMode,
) -> Result<RecoveredState> {
    let recovered = match checkpoint {
        Some(_) => replay_from(files, listing, checkpoint, mode)?,
        None => replay_all(files, listing, mode)?,
    };
    check_segments(files, listing, checkpoint, &recovered.control_state)?;
    Ok(recovered)
}

/// Replays a log that has no checkpoint.
///
/// A freed segment cannot supersede others, but the freed ranges are only known after the replay. If they
/// show that a segment was wrongly excluded, the replay is repeated.
fn replay_all(files: LogFiles<'_>, listing: &mut DirectoryListing, mode: ScanMode) -> Result<RecoveredState> {
    let all_segments = listing.segments.clone();
    let compacted = listing.exclude_superseded(files, None, &ControlState::default())?;
    let recovered = replay_from(files, listing, None, mode)?;
    let state = &recovered.control_state;
    let is_live = |base: &u64| !state.is_freed(*base) && !compacted.supersedes(*base, state);
    if !listing.superseded.iter().any(is_live) {
        return Ok(recovered);
    }
    listing.segments = all_segments;
    listing.superseded.clear();
    listing.exclude_superseded(files, None, state)?;
    replay_from(files, listing, None, mode)
}

fn replay_from(
    files: LogFiles<'_>,
    listing: &DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    mode: ScanMode,
) -> Result<RecoveredState> {
    let (table, mut control_state, mut producers) = checkpoint_state(checkpoint);
    let mut streams = Streams::new(table);
    let start = checkpoint.map_or(ScanStart::FIRST, ScanStart::from_checkpoint);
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
    (checkpoint.streams.clone(), checkpoint_control_state(checkpoint), producers)
}

/// Rebuilds the control state from the control records in `checkpoint`.
pub(crate) fn checkpoint_control_state(checkpoint: &Checkpoint) -> ControlState {
    let mut control_state = ControlState::default();
    checkpoint.controls.iter().for_each(|control| control_state.apply(control));
    control_state
}

/// Checks for missing and unexpected segments, taking freed and superseded ones into account.
fn check_segments(
    files: LogFiles<'_>,
    listing: &mut DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    control_state: &ControlState,
) -> Result<()> {
    listing.exclude_freed(files, control_state)?;
    let Some(checkpoint) = checkpoint else { return Ok(()) };
    let compacted = listing.exclude_superseded(files, Some(checkpoint), control_state)?;
    let is_required =
        |base: &u64| !control_state.is_freed(*base) && !compacted.supersedes(*base, control_state);
    listing.check_present(checkpoint.segments().filter(is_required))?;
    listing.check_no_unlisted(checkpoint)
}

impl Options {
    /// Opens the log in `directory` for writing, creating or recovering it if necessary.
    ///
    /// # Errors
    /// Returns [`Error::OutOfRange`] if an option is invalid. See [`Log::open`] for other errors.
    pub fn open(&self, directory: impl AsRef<Path>) -> Result<Log> {
        self.validate()?;
        self.open_storage(Arc::new(DiskStorage::create(directory.as_ref())?))
    }

    /// Opens the log in `directory` in read-only mode.
    ///
    /// This takes no lock and modifies no files, so another process can write to the log concurrently.
    ///
    /// # Errors
    /// See [`Log::open_read_only`].
    pub fn open_read_only(&self, directory: impl AsRef<Path>) -> Result<Log> {
        self.validate()?;
        self.open_storage_read_only(Arc::new(DiskStorage::existing(directory.as_ref())?))
    }

    /// Opens the log in a custom [`Storage`] for writing.
    ///
    /// # Errors
    /// See [`Log::open`].
    pub fn open_storage(&self, storage: Arc<dyn Storage>) -> Result<Log> {
        self.validate()?;
        let result = open_writable(self.clone(), Arc::clone(&storage));
        result.map_err(|error| error.in_directory(|| storage.name()))
    }

    /// Opens the log in a custom [`Storage`] in read-only mode.
    ///
    /// # Errors
    /// See [`Log::open_read_only`].
    pub fn open_storage_read_only(&self, storage: Arc<dyn Storage>) -> Result<Log> {
        self.validate()?;
        let attempt = || try_open_follower(self.clone(), Arc::clone(&storage)).map(Some);
        let result = retry_conflicts(storage.as_ref(), attempt);
        result.map_err(|error| error.in_directory(|| storage.name()))
    }
}
