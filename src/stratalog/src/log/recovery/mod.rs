//! Opening a log and recovering it after a crash.
//!
//! [`listing`] classifies the files in the directory, [`scan`] replays the frames after the newest checkpoint,
//! and [`rule`] decides whether a missing frame is the end of the log, a torn tail or corruption. Nothing is
//! written until [`apply`] carries out the result.
//!
//! Verification also calls [`recover_state`], so a log that passes verification can be opened.

pub(crate) mod apply;
pub(crate) mod listing;
pub(crate) mod rule;
pub(crate) mod scan;

use std::path::Path;
use std::sync::Arc;

use byteorder::{ByteOrder, LittleEndian};

use crate::error::{Error, Result};
use crate::format::checkpoint::{Checkpoint, StreamTable};
use crate::ids::{LogId, SeqId};
use crate::log::files::SegmentList;
use crate::log::files::allocator::{self, CapacityPlan, SegmentAllocator};
use crate::log::files::reserve::SpaceReserve;
use crate::log::files::unsynced::UnsyncedFiles;
use crate::log::inner::{Counters, LogInner, LogOwner};
use crate::log::maintenance;
use crate::log::maintenance::checkpoint::{
    self, CheckpointFiles, CheckpointTrigger, Checkpointer, LoadedCheckpoints,
};
use crate::log::maintenance::compaction::Compactor;
use crate::log::maintenance::reclaim::Reclaimer;
use crate::log::maintenance::retention::RetentionEnforcer;
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::producers::Producers;
use crate::log::metadata::streams::Streams;
use crate::log::metadata::{Metadata, StreamHints};
use crate::log::notify::{AtomicWatermarks, MaintenanceSignal};
use crate::log::observers::Observers;
use crate::log::read::follower::MAX_REFRESH_ATTEMPTS;
use crate::log::recovery::apply::RecoveryReport;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::{Replay, Scan, ScanStart};
use crate::log::write::group_commit::Appender;
use crate::log::write::staging::{Sequencer, WriteState};
use crate::log::{Log, lock_order, snapshot};
use crate::options::Options;
use crate::segment::scan::read_header;
use crate::segment::{LogContext, LogFiles, Segment, names};
use crate::storage::{Access, DiskStorage, Storage, file_ops};
use crate::sync::{Mutex, OrderedMutex};

/// Everything known of a log before a frame after the checkpoint is read.
struct DiscoveredLog {
    context: Arc<LogContext>,
    listing: DirectoryListing,
    checkpoints: LoadedCheckpoints,
    start: ScanStart,
}

/// What the log is opened for.
#[derive(Debug, Clone, Copy)]
enum OpenMode {
    Write,
    ReadOnly,
}

fn discover(options: &Options, storage: Arc<dyn Storage>, mode: OpenMode) -> Result<DiscoveredLog> {
    let mut listing = DirectoryListing::read(storage.as_ref())?;
    let checkpoints = checkpoint::load(storage.as_ref(), options.read_mode, &listing)?;
    let log_id = match (&checkpoints.newest, listing.segments.first()) {
        (Some(newest), _) => Some(newest.head.log_id),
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
            // Listed once more: a writer at work may have begun segments before this checkpoint and after the
            // first listing.
            if matches!(mode, OpenMode::ReadOnly) {
                listing = DirectoryListing::read(storage.as_ref())?;
            }
            listing.check_present(newest.segments().filter(|base| *base == newest.head.scan_base))?;
            ScanStart::from_checkpoint(newest)
        }
        None => {
            // Without a checkpoint all of the log is scanned, and that begins at 1.
            if let Some(base) = listing.segments.first().filter(|base| **base != 1) {
                return Err(Error::corrupt(
                    names::segment(1),
                    0,
                    "this segment: without a checkpoint the log is read from it on",
                    format!(
                        "no such file and no good checkpoint, the first segment here is {}; restore one of \
                         them, or run a repair",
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

fn open_with(mut options: Options, storage: Arc<dyn Storage>) -> Result<Log> {
    // Looked at before the lock file is made or written to: what isn't ours is not touched. Where a
    // checkpoint is, and a lock file that is no link, it is a log, and its list may be long.
    let is_file = |name: &str| storage.open(name, Access::Read).is_ok();
    if !(is_file(names::LOCK) && names::CHECKPOINTS.into_iter().any(is_file)) {
        DirectoryListing::read(storage.as_ref())?;
    }
    let lock = storage.lock()?;
    let mut found = discover(&options, Arc::clone(&storage), OpenMode::Write)?;
    let (newest, mode) = (found.checkpoints.newest.as_ref(), ScanMode::Recover);
    let learned = recover_state(found.context.files(), &mut found.listing, newest, mode)?;
    let RecoveredState { streams, control_state: control, producers, mut replay } = learned;
    let DiscoveredLog { context, listing, checkpoints, start } = found;
    let mut report = RecoveryReport {
        last_seq_id: SeqId(replay.end.next_seq - 1),
        scanned_bytes: replay.bytes,
        scanned_records: replay.records,
        corrupt_checkpoints: checkpoints.corrupt.iter().map(ToString::to_string).collect(),
        ..RecoveryReport::default()
    };
    let origin = snapshot::load_origin(storage.as_ref(), &listing)?;
    let checkpoint_bytes = checkpoints.newest.as_ref().map_or(0, |newest| newest.file_bytes);
    let reserve = SpaceReserve::open(Arc::clone(&storage), options.segment_bytes, checkpoint_bytes);
    options.segment_bytes = reserve.segment_bytes();
    let segments = apply::apply(&context, &reserve, &listing, &control, &start, &mut replay, &mut report)?;
    let origin = snapshot::assign_log_id(storage.as_ref(), origin)?;
    let closed = checkpoints.newest.as_ref().map_or(listing.is_new(), |newest| newest.head.clean);
    report.clean = closed && replay.end.next_seq == start.next_seq && report.torn_tail.is_none();

    let spare =
        listing.spare.then(|| allocator::adopt_spare(storage.as_ref(), &options, &segments)).flatten();
    reserve.refill();
    let first = allocator::initial_capacity(spare.as_ref(), options.segment_bytes);
    let mut capacity = CapacityPlan::new(first, options.segment_bytes);
    capacity.record_allocation(reserve.fit_segment(first, &segments).unwrap_or(first), first);
    let metadata =
        Metadata::new(control, StreamHints { table: streams.table().clone(), next_seq: start.next_seq });
    let write_state = WriteState::new(new_sequencer(&replay, streams, producers), capacity, Some(lock));
    let inner = Arc::new(LogInner {
        reserve,
        origin,
        allocator: SegmentAllocator::new(spare),
        checkpointer: checkpointer(&checkpoints),
        ..new_inner(options, context, &replay, metadata, segments, write_state, report)
    });
    inner.checkpoint_trigger.finish(checkpoint_bytes);
    let threads = maintenance::spawn_threads(&inner)?;
    Ok(Log { owner: Arc::new(LogOwner { inner, threads: Mutex::new(threads) }) })
}

/// A writer that frees segments may overtake this: then look again.
fn open_read_only_with(options: Options, storage: Arc<dyn Storage>) -> Result<Log> {
    let mut outcome = Err(Error::Closed);
    for _ in 0..MAX_REFRESH_ATTEMPTS {
        outcome = try_open_read_only(options.clone(), Arc::clone(&storage));
        let overtaken = |error: &Error| error.is_corruption() || error.is_not_found();
        if !outcome.as_ref().is_err_and(overtaken) {
            break;
        }
    }
    outcome
}

fn try_open_read_only(options: Options, storage: Arc<dyn Storage>) -> Result<Log> {
    let mut found = discover(&options, storage, OpenMode::ReadOnly)?;
    let (table, control, producers) = checkpoint_state(found.checkpoints.newest.as_ref());
    found.listing.exclude_superseded(found.context.files(), found.checkpoints.newest.as_ref(), &control)?;
    let DiscoveredLog { context, start, listing, checkpoints } = &found;
    let (context, start) = (Arc::clone(context), *start);
    let segments = listing.sealed_before(&context, &control, start.base);
    let replay = Scan::new(&context, &[], None, ScanMode::Follow, start).run(start)?;
    let report = RecoveryReport {
        clean: start.clean,
        corrupt_checkpoints: checkpoints.corrupt.iter().map(ToString::to_string).collect(),
        ..RecoveryReport::default()
    };
    let hints = StreamHints { table: table.clone(), next_seq: start.next_seq };
    let numbers = new_sequencer(&replay, Streams::new(table), producers);
    let unused = CapacityPlan::new(options.segment_bytes, options.segment_bytes);
    let mut writes = WriteState::new(numbers, unused, None);
    writes.stopped = Some(Error::ReadOnly);
    let metadata = Metadata::new(control, hints);
    let mut state = new_inner(options, context, &replay, metadata, segments, writes, report);
    state.follower = Some(OrderedMutex::new(lock_order::FOLLOWER, start));
    state.refresh(ScanMode::Follow)?;
    let newest = found.checkpoints.newest.as_ref();
    check_segments(found.context.files(), &mut found.listing, newest, &state.metadata.read())?;
    state.recovery_report.last_seq_id = SeqId(state.watermarks.committed());
    state.origin = snapshot::load_origin(state.storage(), &found.listing)?;
    Ok(Log { owner: Arc::new(LogOwner { inner: Arc::new(state), threads: Mutex::new(Vec::new()) }) })
}

/// Where the next checkpoint goes.
fn checkpointer(found: &LoadedCheckpoints) -> Checkpointer {
    let generation = found.newest.as_ref().map_or(0, |newest| newest.head.generation);
    Checkpointer::new(CheckpointFiles { generation, scan_bases: found.scan_bases })
}

/// Builds the state common to writable and read-only logs. Everything in `replay` counts as durable.
fn new_inner(
    options: Options,
    context: Arc<LogContext>,
    replay: &Replay,
    metadata: Metadata,
    segments: Vec<Arc<Segment>>,
    write_state: WriteState,
    report: RecoveryReport,
) -> LogInner {
    let compactor = Compactor::new(metadata.read().any_purged());
    LogInner {
        watermarks: AtomicWatermarks::new(replay.end.next_seq - 1),
        segments: SegmentList::new(segments),
        unsynced: UnsyncedFiles::default(),

        allocator: SegmentAllocator::new(None),
        reserve: SpaceReserve::disabled(Arc::clone(&context.storage), options.segment_bytes),
        checkpoint_trigger: CheckpointTrigger::new(options.checkpoint_bytes, replay.bytes),
        counters: Counters::default(),
        maintenance: MaintenanceSignal::default(),
        observers: Observers::default(),
        appender: Appender::new(write_state),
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
        context,
    }
}

fn new_sequencer(replay: &Replay, streams: Streams, producers: Producers) -> Sequencer {
    let (next_seq, last_micros) = (replay.end.next_seq, replay.end.last_micros);
    Sequencer { next_seq, last_micros, streams, producers, uncommitted: Default::default(), rollbacks: 0 }
}

pub(crate) struct RecoveredState {
    pub(crate) streams: Streams,
    pub(crate) control_state: ControlState,
    pub(crate) producers: Producers,
    pub(crate) replay: Replay,
}

impl RecoveredState {
    /// The segment in which the log ends, and where in it; `None` if there is no segment.
    pub(crate) fn end(&self) -> Option<(u64, u64)> {
        self.replay.segments.last().map(|last| (last.base, last.end_position))
    }

    /// The SeqId due next, and the time of the last frame.
    pub(crate) fn next_seq_and_time(&self) -> (u64, i64) {
        (self.replay.end.next_seq, self.replay.end.last_micros)
    }
}

/// Reads on from `checkpoint`, or from the first segment, and sets freed segments apart in `listing`.
///
/// # Errors
/// Corruption, where an open must not go on.
pub(crate) fn recover_state(
    files: LogFiles<'_>,
    listing: &mut DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    mode: ScanMode,
) -> Result<RecoveredState> {
    let learned = match checkpoint {
        Some(_) => replay_from(files, listing, checkpoint, mode)?,
        None => replay_all(files, listing, mode)?,
    };
    check_segments(files, listing, checkpoint, &learned.control_state)?;
    Ok(learned)
}

/// Without a checkpoint, it is known only at the end of the log which segments were freed. Those stand for no other.
fn replay_all(files: LogFiles<'_>, listing: &mut DirectoryListing, mode: ScanMode) -> Result<RecoveredState> {
    let all = listing.segments.clone();
    let compacted = listing.exclude_superseded(files, None, &ControlState::default())?;
    let learned = replay_from(files, listing, None, mode)?;
    let state = &learned.control_state;
    let is_live = |base: &u64| !state.is_freed(*base) && !compacted.supersedes(*base, state);
    if !listing.superseded.iter().any(is_live) {
        return Ok(learned);
    }
    listing.segments = all;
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
    let replay = Scan::with_files(files, &listing.segments, Some(&mut streams), mode, start).run(start)?;
    replay.controls.iter().for_each(|(_, control)| control_state.apply(control));
    for last in replay.last_batches.values().flatten() {
        producers.set(*last);
    }
    Ok(RecoveredState { streams, control_state, producers, replay })
}

/// What a checkpoint says.
fn checkpoint_state(checkpoint: Option<&Checkpoint>) -> (StreamTable, ControlState, Producers) {
    let Some(checkpoint) = checkpoint else { return Default::default() };
    let producers = Producers::new(checkpoint.producers.clone());
    (checkpoint.streams.clone(), checkpoint_control_state(checkpoint), producers)
}

/// What a checkpoint says beside its tables.
pub(crate) fn checkpoint_control_state(checkpoint: &Checkpoint) -> ControlState {
    let mut control_state = ControlState::default();
    checkpoint.controls.iter().for_each(|control| control_state.apply(control));
    control_state
}

/// Every segment that should be there is, and no other, once it is known which ones were freed.
fn check_segments(
    files: LogFiles<'_>,
    listing: &mut DirectoryListing,
    checkpoint: Option<&Checkpoint>,
    control_state: &ControlState,
) -> Result<()> {
    listing.exclude_freed(files, control_state)?;
    let Some(checkpoint) = checkpoint else { return Ok(()) };
    let compacted = listing.exclude_superseded(files, Some(checkpoint), control_state)?;
    let needed = |base: &u64| !control_state.is_freed(*base) && !compacted.supersedes(*base, control_state);
    listing.check_present(checkpoint.segments().filter(needed))?;
    listing.check_no_strays(checkpoint)
}

impl Options {
    /// Opens the log in `directory` for writing, makes it if it isn't there, and recovers it
    /// after a crash. See [`Log::open`].
    ///
    /// # Errors
    /// As [`Log::open`], and [`Error::OutOfRange`] for an option.
    pub fn open(&self, directory: impl AsRef<Path>) -> Result<Log> {
        self.validate()?;
        self.open_storage(Arc::new(DiskStorage::create(directory.as_ref())?))
    }

    /// Opens the log in `directory` for reading only: takes no lock, writes nothing, and can be
    /// used while another process writes. See [`Log::open_read_only`].
    ///
    /// # Errors
    /// As [`Log::open_read_only`].
    pub fn open_read_only(&self, directory: impl AsRef<Path>) -> Result<Log> {
        self.validate()?;
        self.open_storage_read_only(Arc::new(DiskStorage::existing(directory.as_ref())?))
    }

    /// Opens the log in a storage of the caller's.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn open_storage(&self, storage: Arc<dyn Storage>) -> Result<Log> {
        self.validate()?;
        let opened = open_with(self.clone(), Arc::clone(&storage));
        opened.map_err(|error| error.in_directory(|| storage.name()))
    }

    /// Opens the log in a storage of the caller's for reading only.
    ///
    /// # Errors
    /// As [`Log::open_read_only`].
    pub fn open_storage_read_only(&self, storage: Arc<dyn Storage>) -> Result<Log> {
        self.validate()?;
        let opened = open_read_only_with(self.clone(), Arc::clone(&storage));
        opened.map_err(|error| error.in_directory(|| storage.name()))
    }
}
