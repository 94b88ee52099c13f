//! Segments without their dead records.
//!
//! Crash order:
//!
//! 1. Both checkpoints lie after the segments, so that no scan needs them, and what says that the records are purged
//!    is durable. Cut off here: nothing has changed.
//! 2. What is left of neighbours goes into a new file, which is synced. Cut off here: it is debris.
//! 3. The file gets the name of the first of them, and that is durable. Cut off here: the old one or the new one has
//!    the name, and the others are there.
//! 4. The others are removed. Cut off here: see [`superseded`](crate::log::recovery::superseded).
//!
//! Readers that stand in an old file read on in it. One that comes to a file that is gone looks its place up again.
//!
//! The log's own compactions go in short [turns](background), and hold no lock between them.

pub(crate) mod background;
mod call;
pub(crate) mod choose;
pub(crate) mod copy;
mod low_space;
pub(crate) mod report;
pub(crate) mod schedule;
pub(crate) mod small;
pub(crate) mod thread;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use crate::error::{Error, Result};
use crate::format::control::Control;
use crate::log::append::appender::Appender;
use crate::log::calls::{self, CommittingGuard};
use crate::log::core::LogCore;
use crate::log::lock_order;
use crate::log::maintenance::checkpoint::Checkpointer;
use crate::log::maintenance::chunked_sync::Syncer;
use crate::log::maintenance::reclaim::Reclaimer;
use crate::options::CompactOptions;
use crate::segment::{Segment, Wanted, names};
use crate::storage::atomic_file::AtomicFile;
use crate::storage::{Storage, named};
use crate::sync::OrderedMutex;
use crate::sync::thread::ThreadId;
use background::Background;
use choose::{Examined, groups};
use copy::{Kept, Source, copy};
use report::CompactReport;
use schedule::Schedule;

/// One compaction at a time.
#[derive(Debug)]
pub(crate) struct Compactor {
    work: OrderedMutex<Work>,
    pub(crate) schedule: Schedule,
    /// The thread that closes the log.
    pub(crate) closer: OnceLock<ThreadId>,
}

/// What compactions have left to do.
#[derive(Debug, Default)]
pub(crate) struct Work {
    /// Segments that are in a compacted one, and whose files could not be removed yet.
    unremoved: Vec<u64>,
    background: Background,
}

impl Compactor {
    pub(crate) fn new(any_purged: bool) -> Self {
        let work = OrderedMutex::new(lock_order::COMPACTING, Work::default());
        Compactor { work, schedule: Schedule::new(any_purged), closer: OnceLock::new() }
    }

    /// Until the guard goes, nothing is compacted. What the log had begun by itself is given up.
    pub(crate) fn exclude(&self, storage: &dyn Storage) -> CommittingGuard<'_, Work> {
        let mut work = calls::lock(&self.work);
        if work.background.give_up(storage) {
            self.schedule.ask_again();
        }
        work
    }

    /// As [`exclude`](Self::exclude), without a wait for a compaction under way, and with what the log had begun.
    pub(crate) fn try_exclude(&self) -> Option<CommittingGuard<'_, Work>> {
        self.work.try_lock().map(calls::may_commit)
    }
}

/// The parts of the log that a compaction works with.
pub(crate) struct Compaction<'a> {
    pub(crate) core: &'a LogCore,
    pub(crate) appender: &'a Appender,
    pub(crate) syncer: &'a Syncer,
    pub(crate) checkpointer: &'a Checkpointer,
    pub(crate) reclaimer: &'a Reclaimer,
    /// Asked between pieces. An error ends the compaction.
    pub(crate) may_go_on: &'a dyn Fn() -> Result<()>,
}

/// What there is of purged streams.
type OfPurged = HashMap<[u8; 16], Wanted>;

/// What is to be rewritten, and what of it stays.
pub(crate) struct Chosen {
    groups: Vec<Vec<Examined>>,
    kept: Kept,
}

impl Compaction<'_> {
    /// Chooses what has a dead share of at least so much, the last segment included, and sees to it that it may be
    /// rewritten.
    pub(crate) fn choose(
        &self,
        work: &mut Work,
        options: &CompactOptions,
        report: &mut CompactReport,
    ) -> Result<Chosen> {
        self.remove_joined(&mut work.unremoved)?;
        self.seal_last(options)?;
        report.freed += self.free_dead()?;
        let wanted: OfPurged = self.core.metadata.read().all_wanted().collect();
        let segments = self.core.snapshot();
        let (_, sealed) =
            segments.split_last().map_or((None, &[][..]), |(last, sealed)| (Some(last), sealed));
        let mut examined = Vec::new();
        for segment in sealed {
            match Examined::of(self.core.storage(), segment, &wanted) {
                Ok(found) => examined.push(found),
                // Freed meanwhile.
                Err(error) if error.is_not_found() => {}
                Err(error) => self.leave_damaged(error, report)?,
            }
        }
        let groups = groups(&examined, options, self.core.options.segment_bytes);
        if let Some(last) = groups.last().and_then(|group| group.last()) {
            self.pass(last.source.base)?;
            self.make_purges_known()?;
        }
        Ok(Chosen { groups, kept: Kept::Wanted(wanted) })
    }

    /// Rewrites what was chosen. Commits nothing: it may take long, and what is called after a commit would wait.
    /// False if segments changed since, so that it has to be chosen again.
    pub(crate) fn rewrite_all(
        &self,
        work: &mut Work,
        chosen: &Chosen,
        report: &mut CompactReport,
    ) -> Result<bool> {
        let mut whole = true;
        for group in &chosen.groups {
            whole &= self.rewrite(group, &chosen.kept, &mut work.unremoved, report)?;
        }
        Ok(whole)
    }

    fn rewrite(
        &self,
        group: &[Examined],
        kept: &Kept,
        unremoved: &mut Vec<u64>,
        report: &mut CompactReport,
    ) -> Result<bool> {
        let Some(segments) = self.segments_of(group) else { return Ok(false) };
        match self.core.reserve.with_fallback(|| self.join(&segments, kept, unremoved)) {
            Ok(true) => {
                report.rewritten += group.len() as u64;
                report.joined += group.len() as u64 - 1;
                Ok(true)
            }
            Ok(false) => Ok(false),
            // Damage to one does not keep the others as they are.
            Err(error) if error.is_corruption() && group.len() > 1 => {
                let mut whole = true;
                for one in group.chunks(1) {
                    whole &= self.rewrite(one, kept, unremoved, report)?;
                }
                Ok(whole)
            }
            Err(error) => self.leave_damaged(error, report).map(|()| true),
        }
    }

    /// The segments that were examined, if all of them are still there.
    fn segments_of(&self, group: &[Examined]) -> Option<Vec<Arc<Segment>>> {
        let held = self.core.snapshot();
        let find = |one: &Examined| {
            let at = held.binary_search_by_key(&one.source.base, |segment| segment.base()).ok()?;
            held.get(at).filter(|segment| segment.end_seq() == one.source.end).cloned()
        };
        group.iter().map(find).collect()
    }

    fn leave_damaged(&self, error: Error, report: &mut CompactReport) -> Result<()> {
        if !error.is_corruption() {
            return Err(error);
        }
        let damage = error.to_string();
        if !report.damaged.contains(&damage) {
            report.damaged.push(damage);
        }
        Ok(())
    }

    /// Joins the newest small segments, if there are enough of them. Everything in them is kept. Where sessions
    /// were killed before their first checkpoint, `may_checkpoint` lets it write those that are needed.
    pub(crate) fn join_small(&self, work: &mut Work, may_checkpoint: bool) -> Result<()> {
        if work.background.is_copying() {
            // Of what is being copied nothing changes. The next sealed segment asks again.
            return Ok(());
        }
        self.remove_joined(&mut work.unremoved)?;
        let segments = self.core.snapshot();
        let passed = self.checkpointer.passed();
        let passed = segments.partition_point(|segment| segment.base() < passed);
        let (sealed, waiting) = segments.split_at(passed);
        if may_checkpoint && waiting.len() > small::TOGETHER {
            let sealed = segments.get(..segments.len() - 1).unwrap_or_default();
            if let Some(last) = self.small_run(sealed)?.and_then(|run| run.last()) {
                self.pass(last.base())?;
                return self.join_small(work, false);
            }
        }
        let Some(run) = self.small_run(sealed)? else { return Ok(()) };
        match self.join(run, &Kept::All, &mut work.unremoved) {
            // A read and `verify` report it.
            Err(error) if error.is_corruption() => Ok(()),
            joined => joined.map(drop),
        }
    }

    /// The newest of the sealed segments, if they are worth joining.
    fn small_run<'s>(&self, sealed: &'s [Arc<Segment>]) -> Result<Option<&'s [Arc<Segment>]>> {
        let size = |k: usize| sealed.get(k).map_or(Ok(u64::MAX), |segment| self.file_bytes(segment));
        match small::worth_joining(&sources(sealed), self.core.options.segment_bytes, size) {
            // Freed meanwhile. The next sealed segment asks again.
            Err(error) if error.is_not_found() => Ok(None),
            found => Ok(found?.and_then(|run| sealed.get(run))),
        }
    }

    /// Nothing of the last segment can be rewritten: frames are appended to it, or a scan begins there. If it has
    /// something dead, the next frame begins another one.
    fn seal_last(&self, options: &CompactOptions) -> Result<()> {
        let segments = self.core.snapshot();
        let wanted: OfPurged = self.core.metadata.read().all_wanted().collect();
        let Some(last) = segments.last().filter(|last| !last.is_empty() && !wanted.is_empty()) else {
            return Ok(());
        };
        match Examined::of(self.core.storage(), last, &wanted) {
            Ok(found) if found.is_worth_sealing(options) => self.say_again(true),
            Ok(_) | Err(Error::Corrupt(_)) => Ok(()),
            // Freed meanwhile: another one is the last.
            Err(error) if error.is_not_found() => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// What is purged is so durably, and readers in other processes know it before a record is missing.
    fn make_purges_known(&self) -> Result<()> {
        if self.core.syncs_each_group() {
            self.say_again(false)?;
        }
        self.syncer.sync_all(self.core, self.appender)?;
        self.appender.check_running()
    }

    /// Says of one stream again that it is purged, which changes nothing.
    fn say_again(&self, in_next_segment: bool) -> Result<()> {
        let known = self.core.metadata.read().all_purged().next();
        let Some((stream, upto)) = known else { return Ok(()) };
        self.appender.control_in(self.core, Control::Purge { stream, upto }, in_next_segment).map(drop)
    }

    /// Returns how many segments went.
    pub(crate) fn free_dead(&self) -> Result<u64> {
        let before = self.core.snapshot();
        self.reclaimer.free_dead(self.core, self.appender, self.syncer, self.checkpointer)?;
        Ok(before.iter().filter(|segment| segment.is_freed()).count() as u64)
    }

    /// Writes checkpoints until both lie after the segment `base`.
    fn pass(&self, base: u64) -> Result<()> {
        for _ in 0..2 {
            if self.checkpointer.passed() <= base {
                self.checkpointer.write(self.core, self.appender, self.syncer, false)?;
            }
        }
        Ok(())
    }

    /// Writes neighbours as one segment, and puts it in their place. False if they changed meanwhile.
    fn join(&self, segments: &[Arc<Segment>], kept: &Kept, unremoved: &mut Vec<u64>) -> Result<bool> {
        if segments.last().is_none_or(|last| self.checkpointer.passed() <= last.base()) {
            return Ok(false);
        }
        // A closed log makes no file.
        self.check_lock()?;
        let file = match copy(self.core.context.files(), &sources(segments), kept, self.may_go_on) {
            // Freed meanwhile.
            Err(error) if error.is_not_found() => return Ok(false),
            file => file?,
        };
        self.put_in_place(segments, file, unremoved)
    }

    /// Puts the new file in the place of the segments that it was made of. False if they changed meanwhile.
    fn put_in_place(
        &self,
        segments: &[Arc<Segment>],
        file: AtomicFile<'_>,
        unremoved: &mut Vec<u64>,
    ) -> Result<bool> {
        let (Some(first), Some(last)) = (segments.first(), segments.last()) else { return Ok(false) };
        let joined = Arc::new(Segment::sealed(&self.core.context, first.base(), last.end_seq()));
        if !self.replace(segments, &joined, file)? {
            return Ok(false);
        }
        unremoved.extend(segments.iter().skip(1).map(|segment| segment.base()));
        self.remove_joined(unremoved)?;
        joined.store_index()?;
        Ok(true)
    }

    fn file_bytes(&self, segment: &Segment) -> Result<u64> {
        named::size(named::open(self.core.storage(), segment.name())?.as_ref(), segment.name())
    }

    /// Gives the new file its name, durably, and puts it on the list.
    fn replace(
        &self,
        segments: &[Arc<Segment>],
        joined: &Arc<Segment>,
        file: AtomicFile<'_>,
    ) -> Result<bool> {
        let _none_is_freed = self.reclaimer.exclude();
        self.check_lock()?;
        let held = self.core.snapshot();
        // One that was called freed may be on the list still. What gets its name is taken for freed too.
        let is_held = |segment: &Arc<Segment>| {
            !self.core.metadata.read().is_freed(segment.base())
                && held.iter().any(|held| Arc::ptr_eq(held, segment))
        };
        if !segments.iter().all(is_held) {
            return Ok(false);
        }
        file.commit_synced()?;
        // The next sync of the directory would succeed and prove nothing.
        named::sync_directory(self.core.storage()).map_err(|e| self.appender.poison(self.core, e))?;
        self.core.segments.join(segments, joined);
        segments.iter().for_each(|segment| segment.set_replaced());
        Ok(true)
    }

    /// The directory is still ours, also while the log is being closed.
    fn check_lock(&self) -> Result<()> {
        match &self.appender.lock_owned()?.stopped {
            Some(error @ Error::Poisoned(_)) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Removes the files of segments that are in a compacted one, oldest first. The index goes before its segment.
    fn remove_joined(&self, unremoved: &mut Vec<u64>) -> Result<()> {
        while let Some(base) = unremoved.first().copied() {
            named::remove(self.core.storage(), &names::index(base))?;
            named::remove(self.core.storage(), &names::segment(base))?;
            unremoved.remove(0);
        }
        Ok(())
    }
}

fn sources(segments: &[Arc<Segment>]) -> Vec<Source> {
    segments.iter().map(|segment| Source { base: segment.base(), end: segment.end_seq() }).collect()
}
