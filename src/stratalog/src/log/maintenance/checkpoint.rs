//! Loading, writing and scheduling of checkpoints.
//!
//! A checkpoint stores the log's metadata and the position at which recovery starts scanning. It is written
//! only after the records it covers are durable. Successive checkpoints alternate between two files, so
//! recovery can fall back to the older one if the newer one is corrupt.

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
use crate::log::write::group_commit::WriteGuard;
use crate::options::ReadMode;
use crate::segment::names;
use crate::segment::scan::read_table;
use crate::storage::{Storage, atomic_file, file_ops};
use crate::sync::OrderedMutex;
use crate::telemetry::{self, Timer, event};

/// Maximum number of attempts to write a checkpoint that concurrent changes keep invalidating.
const MAX_ATTEMPTS: usize = 16;

/// The result of reading both checkpoint files.
#[derive(Debug, Default)]
pub(crate) struct LoadedCheckpoints {
    pub(crate) newest: Option<Checkpoint>,
    /// One error for each corrupt file.
    pub(crate) corrupt: Vec<Error>,
    /// The base of the segment in which each checkpoint's scan starts, or 0 if it is missing or corrupt.
    pub(crate) scan_bases: [u64; 2],
}

/// Loads the checkpoints in `listing`.
///
/// A corrupt file is skipped, which only lengthens the scan. An I/O error or unsupported version is fatal.
pub(crate) fn load(
    storage: &dyn Storage,
    mode: ReadMode,
    listing: &DirectoryListing,
) -> Result<LoadedCheckpoints> {
    let mut loaded = LoadedCheckpoints::default();
    for (name, scan_base) in names::CHECKPOINTS.into_iter().zip(&mut loaded.scan_bases) {
        if !listing.checkpoints.iter().any(|listed| listed == name) {
            continue;
        }
        let bytes = read_file(storage, mode, name)?;
        match Checkpoint::decode(&bytes).map_err(|e| e.in_file(name)) {
            Ok(checkpoint) => {
                *scan_base = checkpoint.header.scan_base;
                let is_older = |other: &Checkpoint| other.header.generation < checkpoint.header.generation;
                if loaded.newest.as_ref().is_none_or(is_older) {
                    loaded.newest = Some(checkpoint);
                }
            }
            Err(error) if error.is_corruption() => loaded.corrupt.push(error),
            Err(error) => return Err(error),
        }
    }
    Ok(loaded)
}

/// Returns the highest SeqId that a checkpoint proves durable, if it is greater than `known_durable`.
///
/// A checkpoint is read in full only if its header claims a SeqId above `known_durable`.
pub(crate) fn durable_after(
    storage: &dyn Storage,
    mode: ReadMode,
    known_durable: u64,
) -> Result<Option<u64>> {
    let mut durable = None;
    for name in names::CHECKPOINTS {
        let Some(file) = file_ops::find(storage, name)? else { continue };
        let mut header = [0; checkpoint::HEADER_BYTES];
        file_ops::read(file.as_ref(), name, &mut header, 0)?;
        if checkpoint::unchecked_position(&header).1.saturating_sub(1) <= known_durable {
            continue;
        }
        // A checkpoint that cannot be decoded proves nothing.
        let decoded = Checkpoint::decode(&read_table(file.as_ref(), name, mode)?);
        durable = durable.max(decoded.ok().map(|checkpoint| checkpoint.header.next_seq - 1));
    }
    Ok(durable)
}

/// Returns the generation and the next SeqId that the newest checkpoint claims, reading only the headers.
pub(crate) fn peek_newest(storage: &dyn Storage) -> Result<(u64, u64)> {
    let mut newest = (0, 0);
    for name in names::CHECKPOINTS {
        let Some(file) = file_ops::find(storage, name)? else { continue };
        let mut header = [0; checkpoint::HEADER_BYTES];
        file_ops::read(file.as_ref(), name, &mut header, 0)?;
        newest = newest.max(checkpoint::unchecked_position(&header));
    }
    Ok(newest)
}

/// Reads an entire file, memory-mapping it if `mode` and the storage allow.
fn read_file(storage: &dyn Storage, mode: ReadMode, name: &str) -> Result<Bytes> {
    read_table(file_ops::open(storage, name)?.as_ref(), name, mode)
}

/// Writes checkpoints, one at a time.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    write_lock: OrderedMutex<()>,
    files: OrderedMutex<CheckpointFiles>,
}

/// The state of the two checkpoint files.
#[derive(Debug, Default)]
pub(crate) struct CheckpointFiles {
    pub(crate) generation: u64,
    /// See [`LoadedCheckpoints::scan_bases`].
    pub(crate) scan_bases: [u64; 2],
}

/// The state to be checkpointed, captured under the write lock.
struct PendingCheckpoint {
    header: CheckpointHeader,
    rollbacks: u64,
    dirty_streams: Arc<StreamStates>,
    table: StreamTable,
    producers: FrozenProducers,
    /// Completes once all the captured appends are committed.
    barrier: Ticket,
    /// The bytes appended since the previous checkpoint.
    appended_bytes: u64,
}

impl Checkpointer {
    pub(crate) fn new(files: CheckpointFiles) -> Self {
        Checkpointer {
            write_lock: OrderedMutex::new(lock_order::CHECKPOINT, ()),
            files: OrderedMutex::new(lock_order::CHECKPOINT_FILES, files),
        }
    }

    /// Returns the generation of the newest checkpoint, or 0 if there is none.
    pub(crate) fn generation(&self) -> u64 {
        self.files.lock().generation
    }

    /// Returns the base of the oldest segment that recovery may have to scan, whichever checkpoint it uses.
    pub(crate) fn min_scan_base(&self) -> u64 {
        self.files.lock().scan_bases.into_iter().min().unwrap_or(0)
    }

    /// Waits for any checkpoint in progress and blocks new ones until the guard is dropped.
    pub(crate) fn lock(&self) -> DeferMutexGuard<'_, ()> {
        deferred::lock(&self.write_lock)
    }

    /// Writes up to two checkpoints so that recovery never has to scan the segment at `base`.
    pub(crate) fn advance_past(&self, log: &LogInner, base: u64) -> Result<()> {
        for _ in names::CHECKPOINTS {
            if self.min_scan_base() <= base {
                self.write(log, false)?;
            }
        }
        Ok(())
    }

    /// Writes a checkpoint of everything appended so far, once it is committed and synced.
    ///
    /// `clean` marks a clean shutdown, after which nothing more is written to the active segment. A failure
    /// leaves the existing checkpoints intact.
    pub(crate) fn write(&self, log: &LogInner, clean: bool) -> Result<()> {
        let _guard = deferred::lock(&self.write_lock);
        let timer = Timer::start();
        for _ in 0..MAX_ATTEMPTS {
            let Some(pending) = capture(log, clean)? else { return Ok(()) };
            let (next_seq, appended_bytes, rollbacks) =
                (pending.header.next_seq, pending.appended_bytes, pending.rollbacks);
            let result = self.write_pending(log, pending);
            let mut state = log.appender.lock();
            if let Ok(Some(checkpoint)) = result {
                log.signals.checkpoint.finish(checkpoint.file_bytes);
                log.metadata.set_hints(checkpoint.streams.clone(), next_seq);
                state.sequencer.streams.install(checkpoint.streams);
                state.sequencer.producers.install(checkpoint.producers);
                drop(state);
                telemetry::checkpoint_seconds(timer.seconds());
                event!(DEBUG, "wrote a checkpoint", log = log.storage().name(), next_seq_id = next_seq);
                return Ok(());
            }
            state.sequencer.streams.thaw();
            state.sequencer.producers.thaw();
            log.signals.checkpoint.add(appended_bytes);
            match result {
                // An append that this checkpoint waited for was rolled back, so retry without it.
                Err(error)
                    if log.reserve.can_recover_from(&error) && state.sequencer.rollbacks != rollbacks => {}
                result => drop(result?),
            }
        }
        let message = format!(
            "all {MAX_ATTEMPTS} attempts were invalidated by failed appends, forks or purges; try again"
        );
        Err(Error::io("write", names::CHECKPOINTS[0], io::Error::other(message)))
    }

    /// Writes `pending` to the older file. Returns `None` if it has become stale, either because appends were
    /// rolled back or because a stream was forked and then purged.
    fn write_pending(&self, log: &LogInner, pending: PendingCheckpoint) -> Result<Option<Checkpoint>> {
        let PendingCheckpoint { mut header, rollbacks, dirty_streams, table, producers, barrier, .. } =
            pending;
        commit(log, &barrier, header.clean)?;
        // Encode before syncing, so that the checkpoint never refers to records that are not yet durable.
        let mut controls = log.metadata.read().encode();
        producers.encode_into(&mut controls);
        if !log.appender.syncs_each_group() {
            // A fork appears in the metadata just before its group can be synced, so wait for that group.
            let barrier = lock_for_barrier(log, header.clean)?.stage_barrier();
            commit(log, &barrier, header.clean)?;
        }
        log.appender.sync_all()?;
        let segments = log.segments();
        let bases = segments.iter().map(|segment| segment.base()).filter(|base| *base <= header.scan_base);
        let bases: Vec<u64> = bases.collect();
        let mut files = self.files.lock();
        header.generation = files.generation + 1;
        let streams = merge(&dirty_streams, &table).into_iter();
        let bytes = checkpoint::encode(&header, &bases, streams, &controls);
        let slot = (header.generation % 2) as usize;
        let name = names::CHECKPOINTS[slot];
        let bytes = Bytes::from(bytes);
        if log.appender.lock().sequencer.rollbacks != rollbacks || Checkpoint::decode(&bytes).is_err() {
            return Ok(None);
        }
        log.reserve.set_checkpoint_bytes(bytes.len() as u64);
        log.reserve.with_fallback(|| atomic_file::write(log.storage(), name, &bytes))?;
        // Poison the log on failure, because later directory syncs could succeed without persisting anything.
        file_ops::sync_directory(log.storage()).map_err(|e| log.appender.poison(e))?;
        files.generation = header.generation;
        files.scan_bases[slot] = header.scan_base;
        let contents = read_file(log.storage(), log.context.read_mode, name)?;
        Ok(Some(Checkpoint::decode(&contents).map_err(|e| e.in_file(name))?))
    }
}

/// Locks the write state in order to stage a barrier.
///
/// Once the log has stopped, only the closing thread (`clean`) can commit a barrier, so others get an error.
fn lock_for_barrier(log: &LogInner, clean: bool) -> Result<WriteGuard<'_>> {
    let state = log.appender.lock_for_maintenance()?;
    if !clean {
        state.check_running()?;
    }
    Ok(state)
}

/// Blocks until `barrier` is committed. A `clean` checkpoint is written after the committer has exited.
fn commit(log: &LogInner, barrier: &Ticket, clean: bool) -> Result<()> {
    if clean { log.appender.commit_unassisted(barrier) } else { log.appender.wait(barrier) }
}

/// Captures the current state. Returns `None` if another checkpoint is in progress.
fn capture(log: &LogInner, clean: bool) -> Result<Option<PendingCheckpoint>> {
    let mut state = lock_for_barrier(log, clean)?;
    let Some((dirty_streams, table)) = state.sequencer.streams.freeze() else { return Ok(None) };
    let next = state.target.position.map(|next| (next.base, next.position));
    let (scan_base, scan_position) = next.unwrap_or_else(|| log.segments.end());
    let header = CheckpointHeader {
        log_id: log.context.writer_log_id(),
        generation: 0,
        next_seq: state.sequencer.next_seq,
        scan_base,
        scan_position,
        last_micros: state.sequencer.last_micros,
        clean,
    };
    let appended_bytes = log.signals.checkpoint.begin();
    let producers = state.sequencer.producers.freeze();
    let (rollbacks, barrier) = (state.sequencer.rollbacks, state.stage_barrier());
    Ok(Some(PendingCheckpoint {
        header,
        rollbacks,
        dirty_streams,
        table,
        producers,
        barrier,
        appended_bytes,
    }))
}
