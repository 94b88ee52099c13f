//! What the log compacts by itself, in short turns. Between them it holds no lock, and other maintenance goes on.
//!
//! | turn | what is done |
//! |---|---|
//! | a round begins | the purge points are noted, and segments in which nothing is left are freed |
//! | look | a few segments are examined. What was found of one counts until the next purge |
//! | choose | the round has looked at all: those that are worth it, with their small neighbours |
//! | copy | a piece of one of them, synced; after the last one the new segment gets its place |
//!
//! The pause after a turn is so many times its length: appends lose no more than that share.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::choose::{Examined, groups};
use super::copy::{Copied, Copy, Kept};
use super::schedule::Schedule;
use super::{Compaction, Compactor, OfPurged, Work, sources};
use crate::error::{Error, Result};
use crate::log::state::LogState;
use crate::options::CompactOptions;
use crate::segment::Segment;
use crate::storage::Storage;
use crate::sync::Instant;

/// Read in a turn. Appends feel the sync after it: fewer and larger ones cost them less in all.
const PIECE: u64 = 2 << 20;
/// For so long segments are examined in a turn.
const LOOK: Duration = Duration::from_millis(1);
/// After so long without a purge of it, a segment that purges were passing through is taken for one that stays.
const PASSING: Duration = Duration::from_secs(60);

/// Where the log's own compaction stands.
#[derive(Debug, Default)]
pub(super) struct Background {
    /// What there was of purged streams when segments were examined.
    kept: Option<Kept>,
    /// Sealed segments by their first SeqId.
    examined: BTreeMap<u64, Examined>,
    /// Those that purges pass through, with the live bytes of each, and since when it has so many.
    passing: BTreeMap<u64, (u64, Instant)>,
    /// A round goes on with the segment that begins here, or after it.
    round: Option<u64>,
    groups: VecDeque<Vec<Examined>>,
    copying: Option<Copying>,
    /// Left as they are, by their first SeqId.
    damaged: BTreeMap<u64, Error>,
}

#[derive(Debug)]
struct Copying {
    group: Vec<Examined>,
    segments: Vec<Arc<Segment>>,
    copy: Copy,
}

impl Background {
    pub(super) fn is_copying(&self) -> bool {
        self.copying.is_some()
    }

    /// Another compaction begins, or the log is closed: what was begun goes, and nothing that was examined counts.
    /// False if nothing was begun.
    pub(super) fn give_up(&mut self, storage: &dyn Storage) -> bool {
        let Background { round, groups, copying, damaged, .. } = std::mem::take(self);
        self.damaged = damaged;
        let is_begun = round.is_some() || !groups.is_empty() || copying.is_some();
        if let Some(copying) = copying {
            copying.copy.give_up(storage);
        }
        is_begun
    }
}

impl Compactor {
    /// Compacts what the options say; `in_turns`: if a turn is due, and that one.
    ///
    /// # Errors
    /// Those of the system. What could not be done is tried again.
    pub(crate) fn run(&self, log: &LogState, in_turns: bool) -> Result<()> {
        let core = &log.core;
        if core.options.compaction.is_none()
            || (in_turns && self.schedule.due_in(core) != Some(Duration::ZERO))
        {
            return Ok(());
        }
        let look = if in_turns { LOOK } else { Duration::MAX };
        let mut may_begin = true;
        while self.turn(log, may_begin, look)? && !in_turns {
            may_begin = false;
        }
        Ok(())
    }

    /// One turn, in which segments are examined for so long. True if something is left to be done. `may_begin`: a round
    /// may.
    fn turn(&self, log: &LogState, may_begin: bool, look: Duration) -> Result<bool> {
        log.appender.check_running()?;
        let begun = Instant::now();
        let outcome = match self.try_exclude() {
            Some(mut work) => {
                let turn = Turn {
                    compaction: log.compaction(&|| Ok(())),
                    options: log.core.options.compaction.as_ref(),
                    schedule: &self.schedule,
                    until: begun.checked_add(look),
                };
                turn.take(&mut work, may_begin)
            }
            // Another one is under way, and does more.
            None => Ok(false),
        };
        self.schedule.took(begun, &outcome, log.core.watermarks.committed());
        outcome
    }

    /// The thread that takes turns ends.
    pub(crate) fn give_up(&self, storage: &dyn Storage) {
        if let Some(mut work) = self.try_exclude() {
            work.background.give_up(storage);
        }
    }
}

/// Those that purges don't pass through. The next purges free the others whole: a log whose consumers purge what they
/// have taken would else write every record twice.
fn without_passing(examined: &[Examined], passing: &mut BTreeMap<u64, (u64, Instant)>) -> Vec<Examined> {
    let now = Instant::now();
    let known = std::mem::take(passing);
    let (mut chosen, passed) =
        examined.iter().copied().partition::<Vec<_>, _>(|one| !one.is_passed_through());
    for one in passed {
        let same = known.get(&one.source.base).filter(|(live_bytes, _)| *live_bytes == one.live_bytes);
        let since = same.map_or(now, |(_, since)| *since);
        passing.insert(one.source.base, (one.live_bytes, since));
        if now.saturating_duration_since(since) >= PASSING {
            chosen.push(one);
        }
    }
    chosen.sort_unstable_by_key(|one| one.source.base);
    chosen
}

struct Turn<'a> {
    compaction: Compaction<'a>,
    options: Option<&'a CompactOptions>,
    schedule: &'a Schedule,
    /// Examining segments ends then.
    until: Option<Instant>,
}

impl Turn<'_> {
    fn take(&self, work: &mut Work, may_begin: bool) -> Result<bool> {
        let background = &mut work.background;
        if let Some(copying) = background.copying.take() {
            self.go_on(copying, work)?;
        } else if let Some(group) = background.groups.pop_front() {
            background.copying = self.begin_copy(group)?;
        } else if let Some(from) = background.round.take() {
            background.round = self.examine(background, from)?;
            if background.round.is_none() {
                self.choose(background);
            }
        } else if may_begin && self.schedule.is_asked() {
            self.begin_round(work)?;
        } else {
            self.schedule.set_damage(background.damaged.values().next());
            return Ok(false);
        }
        Ok(true)
    }

    fn begin_round(&self, work: &mut Work) -> Result<()> {
        let compaction = &self.compaction;
        compaction.remove_joined(&mut work.unremoved)?;
        if !compaction.core.metadata.read().any_purged() {
            return Ok(());
        }
        compaction.free_dead()?;
        let wanted: OfPurged = compaction.core.metadata.read().all_wanted().collect();
        let background = &mut work.background;
        if !matches!(&background.kept, Some(Kept::Wanted(known)) if *known == wanted) {
            background.examined.clear();
            background.kept = Some(Kept::Wanted(wanted));
        }
        background.round = Some(0);
        Ok(())
    }

    /// Examines segments from SeqId `from` on, until the time for it is over. Returns where to go on.
    fn examine(&self, background: &mut Background, from: u64) -> Result<Option<u64>> {
        let Some(Kept::Wanted(wanted)) = &background.kept else { return Ok(None) };
        let core = self.compaction.core;
        let segments = core.snapshot();
        let Some((_, sealed)) = segments.split_last() else { return Ok(None) };
        let first = sealed.partition_point(|segment| segment.base() < from);
        for segment in sealed.iter().skip(first) {
            let base = segment.base();
            let is_known = |one: &Examined| one.source.end == segment.end_seq();
            if background.damaged.contains_key(&base) || background.examined.get(&base).is_some_and(is_known)
            {
                continue;
            }
            if base > from && self.until.is_some_and(|until| Instant::now() >= until) {
                return Ok(Some(base));
            }
            match Examined::of(core.storage(), segment, wanted) {
                Ok(found) => drop(background.examined.insert(base, found)),
                Err(error) if error.is_corruption() => drop(background.damaged.insert(base, error)),
                // Freed meanwhile.
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    fn choose(&self, background: &mut Background) {
        let (core, Some(options)) = (self.compaction.core, self.options) else { return };
        background.examined.retain(|_, one| self.compaction.segments_of(&[*one]).is_some());
        let examined: Vec<Examined> = background.examined.values().copied().collect();
        let chosen = without_passing(&examined, &mut background.passing);
        background.groups = groups(&chosen, options, core.options.segment_bytes).into();
        self.schedule.count(|stats| stats.dead_bytes = examined.iter().map(Examined::wasted_bytes).sum());
    }

    /// `None` if it is not worth the checkpoints that it needs, or not there any more.
    fn begin_copy(&self, group: Vec<Examined>) -> Result<Option<Copying>> {
        let Compaction { core, checkpointer, .. } = self.compaction;
        if core.reserve.is_low() {
            // A slow copy would tie up the headroom. `Compactor::reclaim_now` does the work instead.
            return Ok(None);
        }
        let Some(segments) = self.compaction.segments_of(&group) else { return Ok(None) };
        let Some(last) = segments.last().map(|last| last.base()) else { return Ok(None) };
        let wasted = group.iter().map(Examined::wasted_bytes).sum();
        if checkpointer.passed() <= last && core.checkpoint_trigger.is_worth(wasted) {
            self.compaction.pass(last)?;
        }
        if checkpointer.passed() <= last {
            return Ok(None);
        }
        self.compaction.make_purges_known()?;
        match Copy::begin(core.context.files(), &sources(&segments)) {
            Ok(copy) => Ok(Some(Copying { group, segments, copy })),
            // Freed meanwhile.
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn go_on(&self, copying: Copying, work: &mut Work) -> Result<()> {
        let Copying { group, segments, copy } = copying;
        let Work { unremoved, background } = work;
        let Some(kept) = &background.kept else { return Ok(()) };
        let (files, mut read) = (self.compaction.core.context.files(), 0);
        let copied = copy.go_on(files, kept, PIECE, &mut read);
        self.schedule.count(|stats| stats.read_bytes += read);
        let file = match copied {
            Ok(Copied::Whole(file)) => file,
            Ok(Copied::Unfinished(copy)) => {
                background.copying = Some(Copying { group, segments, copy });
                return Ok(());
            }
            // Freed meanwhile.
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) if error.is_corruption() => {
                match &group[..] {
                    [one] => drop(background.damaged.insert(one.source.base, error)),
                    // Damage to one does not keep the others as they are.
                    _ => group.iter().rev().for_each(|one| background.groups.push_front(vec![*one])),
                }
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        background.examined.retain(|base, _| group.iter().all(|one| one.source.base != *base));
        if self.compaction.put_in_place(&segments, file, unremoved)? {
            let left = segments.first().map_or(Ok(0), |first| self.compaction.file_bytes(first))?;
            self.schedule.count(|stats| {
                let sum = |bytes: fn(&Examined) -> u64| group.iter().map(bytes).sum::<u64>();
                stats.rewritten += group.len() as u64;
                stats.joined += group.len() as u64 - 1;
                stats.freed_bytes += sum(Examined::file_bytes).saturating_sub(left);
                stats.dead_bytes = stats.dead_bytes.saturating_sub(sum(Examined::wasted_bytes));
            });
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
