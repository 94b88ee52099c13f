//! Two checkpoint files, written in turn: one of them is always whole.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::checkpoint::{self, Checkpoint, CheckpointHead, StreamTable};
use crate::log::append::appender::{Appender, WriteGuard};
use crate::log::append::outcome::Ticket;
use crate::log::append::producers::FrozenProducers;
use crate::log::calls::{self, CommittingGuard};
use crate::log::core::LogCore;
use crate::log::lock_order;
use crate::log::maintenance::chunked_sync::Syncer;
use crate::log::maintenance::trigger::Covered;
use crate::log::metadata::streams::{States, merge};
use crate::log::recovery::listing::DirectoryListing;
use crate::options::ReadMode;
use crate::segment::names;
use crate::segment::scan::read_table;
use crate::storage::{Storage, atomic_file, named};
use crate::sync::OrderedMutex;

/// How often a checkpoint is begun again whose content is overtaken.
const ATTEMPTS: usize = 16;

/// What the two files say.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    pub(crate) newest: Option<Checkpoint>,
    /// Files that are there and can't be used, and why.
    pub(crate) damaged: Vec<Error>,
    /// Where a scan from each file would begin; 0 if it is of no use.
    pub(crate) scan_bases: [u64; 2],
}

/// Reads those files that are there; damage costs a longer scan, a newer version or a failing disk is an error.
pub(crate) fn load(storage: &dyn Storage, mode: ReadMode, listing: &DirectoryListing) -> Result<Checkpoints> {
    let mut found = Checkpoints::default();
    for (name, scan_base) in names::CHECKPOINTS.into_iter().zip(&mut found.scan_bases) {
        if !listing.checkpoints.iter().any(|held| held == name) {
            continue;
        }
        let bytes = content(storage, mode, name)?;
        match Checkpoint::decode(&bytes).map_err(|e| e.in_file(name)) {
            Ok(read) => {
                *scan_base = read.head.scan_base;
                let newer = |held: &Checkpoint| held.head.generation < read.head.generation;
                if found.newest.as_ref().is_none_or(newer) {
                    found.newest = Some(read);
                }
            }
            Err(error) if error.is_corruption() => found.damaged.push(error),
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Up to where checkpoints say that everything is durable, if that is after `known`. They are read whole only then.
pub(crate) fn durable_after(storage: &dyn Storage, mode: ReadMode, known: u64) -> Result<Option<u64>> {
    let mut durable = None;
    for name in names::CHECKPOINTS {
        let Some(file) = named::find(storage, name)? else { continue };
        let mut header = [0; checkpoint::HEADER];
        named::read(file.as_ref(), name, &mut header, 0)?;
        if checkpoint::named_next_seq(&header).saturating_sub(1) <= known {
            continue;
        }
        // One that is damaged, or of a newer version, says nothing here.
        let read = Checkpoint::decode(&read_table(file.as_ref(), name, mode)?);
        durable = durable.max(read.ok().map(|read| read.head.next_seq - 1));
    }
    Ok(durable)
}

/// A whole file, mapped where that is possible and wanted.
pub(crate) fn content(storage: &dyn Storage, mode: ReadMode, name: &str) -> Result<Bytes> {
    read_table(named::open(storage, name)?.as_ref(), name, mode)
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
struct Taken {
    head: CheckpointHead,
    setbacks: u64,
    changed: Arc<States>,
    table: StreamTable,
    producers: FrozenProducers,
    /// Told when all of it is committed.
    barrier: Ticket,
    covered: Covered,
}

impl Checkpointer {
    pub(crate) fn new(files: CheckpointFiles) -> Self {
        Checkpointer {
            writing: OrderedMutex::new(lock_order::CHECKPOINTING, ()),
            files: OrderedMutex::new(lock_order::CHECKPOINT_FILES, files),
        }
    }

    /// Generation of the newest checkpoint; 0 before the first.
    pub(crate) fn generation(&self) -> u64 {
        self.files.lock().generation
    }

    /// Both checkpoints begin their scan here or after.
    pub(crate) fn passed(&self) -> u64 {
        self.files.lock().scan_bases.into_iter().min().unwrap_or(0)
    }

    /// Until the guard goes, no checkpoint is being written; one that was begun is complete.
    pub(crate) fn exclude(&self) -> CommittingGuard<'_, ()> {
        calls::lock(&self.writing)
    }

    /// Writes a checkpoint of everything appended so far, once it is committed and synced.
    /// `clean` says that nothing will ever be written after it in the same segment.
    ///
    /// # Errors
    /// The I/O error reported by the operating system; the older checkpoints stay as they are.
    pub(crate) fn write(
        &self,
        core: &LogCore,
        appender: &Appender,
        syncer: &Syncer,
        clean: bool,
    ) -> Result<()> {
        let _one_at_a_time = calls::lock(&self.writing);
        for _ in 0..ATTEMPTS {
            let Some(taken) = take(core, appender, clean)? else { return Ok(()) };
            let (next_seq, covered, setbacks) = (taken.head.next_seq, taken.covered, taken.setbacks);
            let written = self.write_taken(core, appender, syncer, taken);
            let mut state = appender.lock();
            if let Ok(Some(written)) = written {
                core.checkpoint_trigger.written(written.file_bytes);
                core.metadata.set_hints(written.streams.clone(), next_seq);
                state.numbers.streams.install(written.streams);
                state.numbers.producers.install(written.producers);
                return Ok(());
            }
            state.numbers.streams.thaw();
            state.numbers.producers.thaw();
            core.checkpoint_trigger.not_written(covered);
            match written {
                // The error belongs to an append that this checkpoint waited for.
                Err(error) if core.reserve.covers(&error) && state.numbers.setbacks != setbacks => {}
                written => drop(written?),
            }
        }
        let found = format!(
            "expected a moment without failed appends, forks and purges, found none in {ATTEMPTS}; try again"
        );
        Err(Error::io("write", names::CHECKPOINTS[0], io::Error::other(found)))
    }

    /// `None` if what was taken is not true any more: uncommitted numbers were taken back meanwhile, or a stream was
    /// forked and purged.
    fn write_taken(
        &self,
        core: &LogCore,
        appender: &Appender,
        syncer: &Syncer,
        taken: Taken,
    ) -> Result<Option<Checkpoint>> {
        let Taken { mut head, setbacks, changed, table, producers, barrier, .. } = taken;
        commit(core, appender, &barrier, head.clean)?;
        // Before the sync: nothing of it may be on the disk before the records it is about.
        let mut controls = core.metadata.read().encode();
        producers.encode_into(&mut controls);
        if !core.syncs_each_group() {
            // A fork is known a moment before its own group is there to be synced.
            let barrier = lock(appender, head.clean)?.stage_barrier();
            commit(core, appender, &barrier, head.clean)?;
        }
        syncer.sync_all(core, appender)?;
        // Bases of all segments up to the one in which the scan begins.
        let segments = core.snapshot();
        let bases = segments.iter().map(|segment| segment.base()).filter(|base| *base <= head.scan_base);
        let bases: Vec<u64> = bases.collect();
        let mut files = self.files.lock();
        head.generation = files.generation + 1;
        let streams = merge(&changed, &table).into_iter();
        let bytes = checkpoint::encode(&head, &bases, streams, &controls);
        let slot = (head.generation % 2) as usize;
        let name = names::CHECKPOINTS[slot];
        let bytes = Bytes::from(bytes);
        if appender.lock().numbers.setbacks != setbacks || Checkpoint::decode(&bytes).is_err() {
            return Ok(None);
        }
        core.reserve.set_checkpoint_bytes(bytes.len() as u64);
        core.reserve.with_fallback(|| atomic_file::write(core.storage(), name, &bytes))?;
        // The next sync of the directory would succeed and prove nothing, for a new segment too.
        named::sync_directory(core.storage()).map_err(|e| appender.poison(core, e))?;
        files.generation = head.generation;
        files.scan_bases[slot] = head.scan_base;
        let written = content(core.storage(), core.context.read_mode, name)?;
        Ok(Some(Checkpoint::decode(&written).map_err(|e| e.in_file(name))?))
    }
}

/// For a barrier. Once the log is stopped, no thread may be left to commit it, but for the one that closes the log.
fn lock(appender: &Appender, clean: bool) -> Result<WriteGuard<'_>> {
    let state = appender.lock_owned()?;
    if !clean {
        state.check_running()?;
    }
    Ok(state)
}

/// Blocks until a barrier is committed. The thread that closes the log finds no committer any more.
fn commit(core: &LogCore, appender: &Appender, barrier: &Ticket, clean: bool) -> Result<()> {
    if clean {
        appender.commit_here(core, barrier);
    } else {
        appender.lead_if_idle(core, barrier);
    }
    barrier.wait()
}

/// `None` if there is nothing to do: another checkpoint is being written.
fn take(core: &LogCore, appender: &Appender, clean: bool) -> Result<Option<Taken>> {
    let mut state = lock(appender, clean)?;
    let Some((changed, table)) = state.numbers.streams.freeze() else { return Ok(None) };
    let spot = state.place.spot.map(|spot| (spot.base, spot.position));
    let (scan_base, scan_position) = spot.unwrap_or_else(|| core.segments.end());
    let head = CheckpointHead {
        log_id: core.context.own_log_id(),
        generation: 0,
        next_seq: state.numbers.next_seq,
        scan_base,
        scan_position,
        last_micros: state.numbers.last_micros,
        clean,
    };
    let covered = core.checkpoint_trigger.begin();
    let producers = state.numbers.producers.freeze();
    let (setbacks, barrier) = (state.numbers.setbacks, state.stage_barrier());
    Ok(Some(Taken { head, setbacks, changed, table, producers, barrier, covered }))
}
