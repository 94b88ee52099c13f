//! Two checkpoint files, written in turn: one of them is always whole.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::checkpoint::{self, Checkpoint, CheckpointHeader, StreamTable};
use crate::log::deferred::{self, DeferMutexGuard};
use crate::log::inner::LogInner;
use crate::log::lock_order;
use crate::log::metadata::producers::FrozenProducers;
use crate::log::metadata::streams::{StreamStates, merge};
use crate::log::recovery::listing::DirectoryListing;
use crate::log::write::completion::Ticket;
use crate::log::write::group_commit::{Caller, WriteGuard};
use crate::options::ReadMode;
use crate::segment::names;
use crate::segment::scan::read_table;
use crate::storage::{Storage, atomic_file, file_ops};
use crate::sync::OrderedMutex;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// How often a checkpoint is begun again whose content is overtaken.
const MAX_ATTEMPTS: usize = 16;

/// A checkpoint is due after this many times its own size, so that it never costs more than that share of what
/// is appended.
const INTERVAL_SIZE_FACTOR: u64 = 8;

/// What the two files say.
#[derive(Debug, Default)]
pub(crate) struct LoadedCheckpoints {
    pub(crate) newest: Option<Checkpoint>,
    /// Files that are there and can't be used, and why.
    pub(crate) corrupt: Vec<Error>,
    /// Where a scan from each file would begin; 0 if it is of no use.
    pub(crate) scan_bases: [u64; 2],
}

/// Reads those files that are there; damage costs a longer scan, a newer version or a failing disk is an error.
pub(crate) fn load(
    storage: &dyn Storage,
    mode: ReadMode,
    listing: &DirectoryListing,
) -> Result<LoadedCheckpoints> {
    let mut found = LoadedCheckpoints::default();
    for (name, scan_base) in names::CHECKPOINTS.into_iter().zip(&mut found.scan_bases) {
        if !listing.checkpoints.iter().any(|held| held == name) {
            continue;
        }
        let bytes = read_file(storage, mode, name)?;
        match Checkpoint::decode(&bytes).map_err(|e| e.in_file(name)) {
            Ok(read) => {
                *scan_base = read.head.scan_base;
                let newer = |held: &Checkpoint| held.head.generation < read.head.generation;
                if found.newest.as_ref().is_none_or(newer) {
                    found.newest = Some(read);
                }
            }
            Err(error) if error.is_corruption() => found.corrupt.push(error),
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Up to where checkpoints say that everything is durable, if that is after `known`. They are read whole only then.
pub(crate) fn durable_after(storage: &dyn Storage, mode: ReadMode, known: u64) -> Result<Option<u64>> {
    let mut durable = None;
    for name in names::CHECKPOINTS {
        let Some(file) = file_ops::find(storage, name)? else { continue };
        let mut header = [0; checkpoint::HEADER_BYTES];
        file_ops::read(file.as_ref(), name, &mut header, 0)?;
        if checkpoint::unchecked_next_seq(&header).saturating_sub(1) <= known {
            continue;
        }
        // One that is damaged, or of a newer version, says nothing here.
        let read = Checkpoint::decode(&read_table(file.as_ref(), name, mode)?);
        durable = durable.max(read.ok().map(|read| read.head.next_seq - 1));
    }
    Ok(durable)
}

/// A whole file, mapped where that is possible and wanted.
fn read_file(storage: &dyn Storage, mode: ReadMode, name: &str) -> Result<Bytes> {
    read_table(file_ops::open(storage, name)?.as_ref(), name, mode)
}

/// Writes checkpoints, one at a time.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    writing: OrderedMutex<()>,
    files: OrderedMutex<CheckpointFiles>,
}

/// What the two checkpoint files hold.
#[derive(Debug, Default)]
pub(crate) struct CheckpointFiles {
    pub(crate) generation: u64,
    /// Where a scan from each would begin; 0 while it does not exist or is of no use.
    pub(crate) scan_bases: [u64; 2],
}

/// What a checkpoint is about, taken under the lock of the write state.
struct PendingCheckpoint {
    head: CheckpointHeader,
    rollbacks: u64,
    changed: Arc<StreamStates>,
    table: StreamTable,
    producers: FrozenProducers,
    /// Told when all of it is committed.
    barrier: Ticket,
    covered: TriggerState,
}

impl Checkpointer {
    pub(crate) fn new(files: CheckpointFiles) -> Self {
        Checkpointer {
            writing: OrderedMutex::new(lock_order::CHECKPOINT, ()),
            files: OrderedMutex::new(lock_order::CHECKPOINT_FILES, files),
        }
    }

    /// Generation of the newest checkpoint; 0 before the first.
    pub(crate) fn generation(&self) -> u64 {
        self.files.lock().generation
    }

    /// Both checkpoints begin their scan here or after.
    pub(crate) fn min_scan_base(&self) -> u64 {
        self.files.lock().scan_bases.into_iter().min().unwrap_or(0)
    }

    /// Until the guard goes, no checkpoint is being written; one that was begun is complete.
    pub(crate) fn lock(&self) -> DeferMutexGuard<'_, ()> {
        deferred::lock(&self.writing)
    }

    /// Writes a checkpoint of everything appended so far, once it is committed and synced.
    /// `clean` says that nothing will ever be written after it in the same segment.
    ///
    /// # Errors
    /// The I/O error reported by the operating system; the older checkpoints stay as they are.
    pub(crate) fn write(&self, log: &LogInner, clean: bool) -> Result<()> {
        let _one_at_a_time = deferred::lock(&self.writing);
        for _ in 0..MAX_ATTEMPTS {
            let Some(taken) = take(log, clean)? else { return Ok(()) };
            let (next_seq, covered, setbacks) = (taken.head.next_seq, taken.covered, taken.rollbacks);
            let written = self.write_pending(log, taken);
            let mut state = log.appender.lock();
            if let Ok(Some(written)) = written {
                log.checkpoint_trigger.finish(written.file_bytes);
                log.metadata.set_hints(written.streams.clone(), next_seq);
                state.sequencer.streams.install(written.streams);
                state.sequencer.producers.install(written.producers);
                return Ok(());
            }
            state.sequencer.streams.thaw();
            state.sequencer.producers.thaw();
            log.checkpoint_trigger.abort(covered);
            match written {
                // The error belongs to an append that this checkpoint waited for.
                Err(error)
                    if log.reserve.can_recover_from(&error) && state.sequencer.rollbacks != setbacks => {}
                written => drop(written?),
            }
        }
        let found = format!(
            "expected a moment without failed appends, forks and purges, found none in {MAX_ATTEMPTS}; try again"
        );
        Err(Error::io("write", names::CHECKPOINTS[0], io::Error::other(found)))
    }

    /// `None` if what was taken is not true any more: uncommitted numbers were taken back meanwhile, or a stream was
    /// forked and purged.
    fn write_pending(&self, log: &LogInner, taken: PendingCheckpoint) -> Result<Option<Checkpoint>> {
        let PendingCheckpoint { mut head, rollbacks: setbacks, changed, table, producers, barrier, .. } =
            taken;
        commit(log, &barrier, head.clean)?;
        // Before the sync: nothing of it may be on the disk before the records it is about.
        let mut controls = log.metadata.read().encode();
        producers.encode_into(&mut controls);
        if !log.syncs_each_group() {
            // A fork is known a moment before its own group is there to be synced.
            let barrier = lock(log, head.clean)?.stage_barrier();
            commit(log, &barrier, head.clean)?;
        }
        log.sync_all()?;
        // Bases of all segments up to the one in which the scan begins.
        let segments = log.segments();
        let bases = segments.iter().map(|segment| segment.base()).filter(|base| *base <= head.scan_base);
        let bases: Vec<u64> = bases.collect();
        let mut files = self.files.lock();
        head.generation = files.generation + 1;
        let streams = merge(&changed, &table).into_iter();
        let bytes = checkpoint::encode(&head, &bases, streams, &controls);
        let slot = (head.generation % 2) as usize;
        let name = names::CHECKPOINTS[slot];
        let bytes = Bytes::from(bytes);
        if log.appender.lock().sequencer.rollbacks != setbacks || Checkpoint::decode(&bytes).is_err() {
            return Ok(None);
        }
        log.reserve.set_checkpoint_bytes(bytes.len() as u64);
        log.reserve.with_fallback(|| atomic_file::write(log.storage(), name, &bytes))?;
        // The next sync of the directory would succeed and prove nothing, for a new segment too.
        file_ops::sync_directory(log.storage()).map_err(|e| log.appender.poison(log, e))?;
        files.generation = head.generation;
        files.scan_bases[slot] = head.scan_base;
        let written = read_file(log.storage(), log.context.read_mode, name)?;
        Ok(Some(Checkpoint::decode(&written).map_err(|e| e.in_file(name))?))
    }
}

/// For a barrier. Once the log is stopped, no thread may be left to commit it, but for the one that closes the log.
fn lock(log: &LogInner, clean: bool) -> Result<WriteGuard<'_>> {
    let state = log.appender.lock_owned()?;
    if !clean {
        state.check_running()?;
    }
    Ok(state)
}

/// Blocks until `barrier` is committed. A `clean` checkpoint is written after the committer has exited.
fn commit(log: &LogInner, barrier: &Ticket, clean: bool) -> Result<()> {
    log.appender.request_commit(log, if clean { Caller::Close(barrier) } else { Caller::Wait(barrier) });
    barrier.wait()
}

/// `None` if there is nothing to do: another checkpoint is being written.
fn take(log: &LogInner, clean: bool) -> Result<Option<PendingCheckpoint>> {
    let mut state = lock(log, clean)?;
    let Some((changed, table)) = state.sequencer.streams.freeze() else { return Ok(None) };
    let spot = state.target.position.map(|spot| (spot.base, spot.position));
    let (scan_base, scan_position) = spot.unwrap_or_else(|| log.segments.end());
    let head = CheckpointHeader {
        log_id: log.context.writer_log_id(),
        generation: 0,
        next_seq: state.sequencer.next_seq,
        scan_base,
        scan_position,
        last_micros: state.sequencer.last_micros,
        clean,
    };
    let covered = log.checkpoint_trigger.begin();
    let producers = state.sequencer.producers.freeze();
    let (setbacks, barrier) = (state.sequencer.rollbacks, state.stage_barrier());
    Ok(Some(PendingCheckpoint { head, rollbacks: setbacks, changed, table, producers, barrier, covered }))
}

/// Counts the bytes since the last checkpoint: what recovery would scan.
#[derive(Debug)]
pub(crate) struct CheckpointTrigger {
    least: u64,
    since: AtomicU64,
    due: AtomicU64,
    /// Something is to be stored that no frame says.
    requested: AtomicBool,
}

/// What a checkpoint that was begun will cover.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TriggerState {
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
            requested: AtomicBool::new(false),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.since.load(Ordering::Relaxed)
    }

    pub(crate) fn is_due(&self) -> bool {
        self.bytes() >= self.due.load(Ordering::Relaxed) || self.is_requested() && self.is_worthwhile(0)
    }

    /// Whether only a checkpoint can store what was changed.
    pub(crate) fn is_requested(&self) -> bool {
        self.requested.load(Ordering::Relaxed)
    }

    /// Whether two checkpoints that free so many bytes are worth it before they are due.
    pub(crate) fn is_worthwhile(&self, freed: u64) -> bool {
        let due = self.due.load(Ordering::Relaxed);
        due == self.least || freed / 4 >= due
    }

    /// What was changed just now needs a checkpoint: soon, unless it is a large one.
    pub(crate) fn request(&self) {
        self.requested.store(true, Ordering::Relaxed);
    }

    /// Bytes were written. True if the checkpoint is due.
    pub(crate) fn add(&self, bytes: u64) -> bool {
        self.since.fetch_add(bytes, Ordering::Relaxed) + bytes >= self.due.load(Ordering::Relaxed)
    }

    /// A checkpoint is begun.
    pub(crate) fn begin(&self) -> TriggerState {
        let asked = self.requested.swap(false, Ordering::Relaxed);
        TriggerState { bytes: self.since.swap(0, Ordering::Relaxed), asked }
    }

    /// It was written, and has so many bytes.
    pub(crate) fn finish(&self, size: u64) {
        self.due.store(self.least.max(size.saturating_mul(INTERVAL_SIZE_FACTOR)), Ordering::Relaxed);
    }

    /// It was not written: it is due again.
    pub(crate) fn abort(&self, covered: TriggerState) {
        self.since.fetch_add(covered.bytes, Ordering::Relaxed);
        self.requested.fetch_or(covered.asked, Ordering::Relaxed);
    }
}
