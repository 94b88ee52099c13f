//! Opening.

use std::path::Path;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::ids::{LogId, SeqId};
use crate::log::append::appender::Appender;
use crate::log::append::numbers::Numbers;
use crate::log::append::producers::Producers;
use crate::log::append::staging::WriteState;
use crate::log::core::{Counters, LogCore};
use crate::log::follower::LOOKS;
use crate::log::maintenance::checkpoint::{self, CheckpointFiles, Checkpointer, Checkpoints};
use crate::log::maintenance::preallocate::Preallocator;
use crate::log::maintenance::reserve::Reserve;
use crate::log::maintenance::spare::{self, CapacityPlan, Spare};
use crate::log::maintenance::threads;
use crate::log::maintenance::trigger::CheckpointTrigger;
use crate::log::maintenance::unsynced::UnsyncedFiles;
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::live::{Metadata, StreamHints};
use crate::log::metadata::streams::Streams;
use crate::log::notifiers::MaintenanceSignal;
use crate::log::observers::Observers;
use crate::log::recovery::apply::{self, RecoveryReport};
use crate::log::recovery::learn::{Learned, check_segments, known, learn};
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::scan::{Replay, Scan, ScanMode, Start};
use crate::log::segment_list::SegmentList;
use crate::log::snapshot::origin;
use crate::log::state::LogState;
use crate::log::watermarks::AtomicWatermarks;
use crate::log::{Log, Shared};
use crate::options::Options;
use crate::segment::scan::read_header;
use crate::segment::{LogContext, Segment, names};
use crate::storage::{Access, DiskStorage, Storage, named};
use crate::sync::Mutex;

/// Everything known of a log before a frame after the checkpoint is read.
struct Found {
    context: Arc<LogContext>,
    listing: DirectoryListing,
    checkpoints: Checkpoints,
    start: Start,
}

/// What the log is opened for.
#[derive(Debug, Clone, Copy)]
enum OpenMode {
    Write,
    ReadOnly,
}

fn find(options: &Options, storage: Arc<dyn Storage>, mode: OpenMode) -> Result<Found> {
    let mut listing = DirectoryListing::of(storage.as_ref())?;
    let checkpoints = checkpoint::load(storage.as_ref(), options.read_mode, &listing)?;
    let log_id = match (&checkpoints.newest, listing.segments.first()) {
        (Some(newest), _) => Some(newest.head.log_id),
        (None, Some(base)) => {
            let name = names::segment(*base);
            Some(read_header(named::open(storage.as_ref(), &name)?.as_ref(), &name)?.log_id)
        }
        (None, None) => match mode {
            OpenMode::Write => Some(random_id(storage.as_ref())),
            OpenMode::ReadOnly => None,
        },
    };
    let start = match &checkpoints.newest {
        Some(newest) => {
            // Listed once more: a writer at work may have begun segments before this checkpoint and after the
            // first listing.
            if matches!(mode, OpenMode::ReadOnly) {
                listing = DirectoryListing::of(storage.as_ref())?;
            }
            listing.check_present(newest.segments().filter(|base| *base == newest.head.scan_base))?;
            Start::at(newest)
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
            Start::FIRST
        }
    };
    let context = LogContext::new(storage, log_id, options.read_mode);
    Ok(Found { context, listing, checkpoints, start })
}

pub(crate) fn random_id(storage: &dyn Storage) -> LogId {
    let mut id = [0; 16];
    let (head, rest) = id.split_at_mut(8);
    head.copy_from_slice(&storage.random().to_le_bytes());
    rest.copy_from_slice(&storage.random().to_le_bytes());
    LogId(id)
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
        let opened = Log::open_with(self.clone(), Arc::clone(&storage));
        opened.map_err(|error| error.in_directory(|| storage.name()))
    }

    /// Opens the log in a storage of the caller's for reading only.
    ///
    /// # Errors
    /// As [`Log::open_read_only`].
    pub fn open_storage_read_only(&self, storage: Arc<dyn Storage>) -> Result<Log> {
        self.validate()?;
        let opened = Log::open_read_only_with(self.clone(), Arc::clone(&storage));
        opened.map_err(|error| error.in_directory(|| storage.name()))
    }
}

impl Log {
    fn open_with(mut options: Options, storage: Arc<dyn Storage>) -> Result<Log> {
        // Looked at before the lock file is made or written to: what isn't ours is not touched. Where a
        // checkpoint is, and a lock file that is no link, it is a log, and its list may be long.
        let is_file = |name: &str| storage.open(name, Access::Read).is_ok();
        if !(is_file(names::LOCK) && names::CHECKPOINTS.into_iter().any(is_file)) {
            DirectoryListing::of(storage.as_ref())?;
        }
        let lock = storage.lock()?;
        let mut found = find(&options, Arc::clone(&storage), OpenMode::Write)?;
        let (newest, mode) = (found.checkpoints.newest.as_ref(), ScanMode::Recover);
        let learned = learn(found.context.files(), &mut found.listing, newest, mode)?;
        let Learned { streams, control_state: control, producers, mut replay } = learned;
        let Found { context, listing, checkpoints, start } = found;
        let mut report = RecoveryReport {
            last_seq_id: SeqId(replay.end.next_seq - 1),
            scanned_bytes: replay.bytes,
            scanned_records: replay.records,
            damaged_checkpoints: checkpoints.damaged.iter().map(ToString::to_string).collect(),
            ..RecoveryReport::default()
        };
        let origin = origin::find(storage.as_ref(), &listing)?;
        let checkpoint_bytes = checkpoints.newest.as_ref().map_or(0, |newest| newest.file_bytes);
        let reserve = Reserve::open(Arc::clone(&storage), options.segment_bytes, checkpoint_bytes);
        options.segment_bytes = reserve.segment_bytes();
        let segments =
            apply::apply(&context, &reserve, &listing, &control, &start, &mut replay, &mut report)?;
        let origin = origin::own(storage.as_ref(), origin)?;
        let closed = checkpoints.newest.as_ref().map_or(listing.is_new(), |newest| newest.head.clean);
        report.clean = closed && replay.end.next_seq == start.next_seq && report.torn.is_none();

        let spare = listing.spare.then(|| spare::adopt(storage.as_ref(), &options, &segments)).flatten();
        reserve.refill();
        let first = spare::first_capacity(spare.as_ref(), options.segment_bytes);
        let mut capacity = CapacityPlan::new(first, options.segment_bytes);
        capacity.made(reserve.fit_segment(first, &segments).unwrap_or(first), first);
        let hints = StreamHints { table: streams.table().clone(), next_seq: start.next_seq };
        let numbers = numbers(&replay, streams, producers);
        let appender = Appender::new(WriteState::new(numbers, capacity, Some(lock)));
        let core = LogCore { reserve, ..core(options, context, &replay, control, hints, segments, spare) };
        core.checkpoint_trigger.written(checkpoint_bytes);
        let state = LogState::new(core, appender, checkpointer(&checkpoints), report, None);
        let state = Arc::new(LogState { origin, ..state });
        let threads = threads::start(&state)?;
        Ok(Log { shared: Arc::new(Shared { state, threads: Mutex::new(threads) }) })
    }

    /// A writer that frees segments may overtake this: then look again.
    fn open_read_only_with(options: Options, storage: Arc<dyn Storage>) -> Result<Log> {
        let mut outcome = Err(Error::Closed);
        for _ in 0..LOOKS {
            outcome = Log::look(options.clone(), Arc::clone(&storage));
            let overtaken = |error: &Error| error.is_corruption() || error.is_not_found();
            if !outcome.as_ref().is_err_and(overtaken) {
                break;
            }
        }
        outcome
    }

    fn look(options: Options, storage: Arc<dyn Storage>) -> Result<Log> {
        let mut found = find(&options, storage, OpenMode::ReadOnly)?;
        let (table, control, producers) = known(found.checkpoints.newest.as_ref());
        found.listing.set_superseded_apart(
            found.context.files(),
            found.checkpoints.newest.as_ref(),
            &control,
        )?;
        let Found { context, start, listing, checkpoints } = &found;
        let (context, start) = (Arc::clone(context), *start);
        let segments = listing.sealed_before(&context, &control, start.base);
        let replay = Scan::new(&context, &[], None, ScanMode::Follow, start).run(start)?;
        let report = RecoveryReport {
            clean: start.clean,
            damaged_checkpoints: checkpoints.damaged.iter().map(ToString::to_string).collect(),
            ..RecoveryReport::default()
        };
        let hints = StreamHints { table: table.clone(), next_seq: start.next_seq };
        let numbers = numbers(&replay, Streams::new(table), producers);
        let unused = CapacityPlan::new(options.segment_bytes, options.segment_bytes);
        let mut writes = WriteState::new(numbers, unused, None);
        writes.stopped = Some(Error::ReadOnly);
        let checkpointer = Checkpointer::new(CheckpointFiles::default());
        let core = core(options, context, &replay, control, hints, segments, None);
        let mut state = LogState::new(core, Appender::new(writes), checkpointer, report, Some(start));
        state.refresh(ScanMode::Follow)?;
        let newest = found.checkpoints.newest.as_ref();
        check_segments(found.context.files(), &mut found.listing, newest, &state.core.metadata.read())?;
        state.report.last_seq_id = SeqId(state.core.watermarks.committed());
        state.origin = origin::find(state.core.storage(), &found.listing)?;
        Ok(Log { shared: Arc::new(Shared { state: Arc::new(state), threads: Mutex::new(Vec::new()) }) })
    }
}

/// Where the next checkpoint goes.
fn checkpointer(found: &Checkpoints) -> Checkpointer {
    let generation = found.newest.as_ref().map_or(0, |newest| newest.head.generation);
    Checkpointer::new(CheckpointFiles { generation, scan_bases: found.scan_bases })
}

/// Every SeqId up to the end of what was found is committed, and after recovery synced.
fn core(
    options: Options,
    context: Arc<LogContext>,
    replay: &Replay,
    control: ControlState,
    hints: StreamHints,
    segments: Vec<Arc<Segment>>,
    spare: Option<Spare>,
) -> LogCore {
    LogCore {
        watermarks: AtomicWatermarks::recovered(replay.end.next_seq - 1),
        segments: SegmentList::new(segments),
        unsynced: UnsyncedFiles::default(),
        metadata: Metadata::new(control, hints),
        preallocator: Preallocator::new(spare),
        reserve: Reserve::disabled(Arc::clone(&context.storage), options.segment_bytes),
        checkpoint_trigger: CheckpointTrigger::new(options.checkpoint_bytes, replay.bytes),
        counters: Counters::default(),
        maintenance: MaintenanceSignal::default(),
        observers: Observers::default(),
        options,
        context,
    }
}

fn numbers(replay: &Replay, streams: Streams, producers: Producers) -> Numbers {
    let (next_seq, last_micros) = (replay.end.next_seq, replay.end.last_micros);
    Numbers { next_seq, last_micros, streams, producers, uncommitted: Default::default(), setbacks: 0 }
}
