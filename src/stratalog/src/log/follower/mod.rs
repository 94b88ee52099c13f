//! A log opened for reading only, beside its writer.
//!
//! A follower keeps its *place*: the segment, position and SeqId up to which it has read. Each look at the
//! directory begins there and passes through these states:
//!
//! | state | what holds | next |
//! |---|---|---|
//! | `Tailing` | the place's segment is there, and its file is the one that was read | scan from the place: `Shown`, or `StoppedShort`; `Freed` if a file goes meanwhile |
//! | `Rejoining` | a writer recovered and wrote frames before the place again, in another file | scan from the start of that file: `Shown`, or `StoppedShort` |
//! | `StoppedShort` | the scan ended, and later segments are there | `Leaping`; without a newer checkpoint `Shown` as far as it came |
//! | `Freed` | the place's segment is gone, or was compacted, and later ones are there | `Leaping`; without a newer checkpoint `Beginning` |
//! | `Leaping` | the newest checkpoint lies after all that was reached, or the log was closed before the place | scan from the checkpoint: `Shown` |
//! | `Beginning` | no checkpoint, and the first segment is there | scan from SeqId 1: `Shown` |
//! | `Overtaken` | a file went away while this looked at it | look again, at most [`LOOKS`] times |
//!
//! *Closed before the place* happens after a failed write: frames were seen that the writer took back, and
//! then it closed the log before them.

mod visible;

use std::io;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::checkpoint::Checkpoint;
use crate::format::segment_header::SegmentHeader;
use crate::log::append::appender::Appender;
use crate::log::core::LogCore;
use crate::log::maintenance::checkpoint;
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::streams::Streams;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::scan::{Replay, Scan, ScanMode, Start};
use crate::log::recovery::superseded::Compacted;
use crate::segment::scan::read_header;
use crate::segment::{Segment, names};
use crate::storage::named;
use visible::ends;

/// How often a writer may overtake one look: each time it has written two checkpoints meanwhile.
pub(crate) const LOOKS: u32 = 10;

/// A scan, and where it began.
type Seen = (Start, Replay);

/// Where a look at the directory stands: see the table of this module. `Overtaken` is the error of a file
/// that is not there.
enum State {
    Tailing,
    Rejoining { base: u64 },
    StoppedShort(Result<Seen>),
    Freed,
    Leaping(Box<Checkpoint>),
    Beginning,
    Shown(Result<Seen>),
}

/// A look at what another process writes.
pub(crate) struct Follower<'a> {
    pub(crate) core: &'a LogCore,
    pub(crate) appender: &'a Appender,
}

impl Follower<'_> {
    /// Looks for what was committed since `place`, and moves it. True if anything was.
    pub(crate) fn refresh(&self, place: &mut Start, mode: ScanMode) -> Result<bool> {
        let mut looks = 0;
        loop {
            looks += 1;
            match self.look(place, mode) {
                // Overtaken: the writer frees segments meanwhile.
                Err(error) if error.is_not_found() && looks < LOOKS => {}
                outcome => return outcome,
            }
        }
    }

    fn look(&self, place: &mut Start, mode: ScanMode) -> Result<bool> {
        let (start, replay) = self.witnessed_from(*place, mode)?;
        let end = &replay.end;
        let ends = ends(&replay, end.durable.max(end.committed));
        let Some(last) = ends.last() else { return Ok(false) };
        self.learn(&replay, last.end_seq);
        self.show(&ends);
        let more = last.end_seq > self.core.watermarks.committed() + 1;
        place.clean = start.clean && last.base == start.base && !more;
        (place.base, place.position, place.next_seq) = (last.base, last.end.position, last.end_seq);
        (place.durable, place.last_micros) = (end.durable.min(last.end_seq - 1), end.last_micros);
        self.core.watermarks.followed(last.end_seq - 1, place.durable);
        self.appender.lock().numbers.next_seq = last.end_seq;
        Ok(more)
    }

    /// As [`scan_from`](Self::scan_from). Where no frame witnesses the last ones, a checkpoint may: a segment that is
    /// full has no room for a witness, and a writer may be killed after a checkpoint.
    fn witnessed_from(&self, place: Start, mode: ScanMode) -> Result<Seen> {
        let seen = self.scan_from(place, mode)?;
        let end = &seen.1.end;
        let known = end.durable.max(end.committed);
        if known + 1 >= end.next_seq {
            return Ok(seen);
        }
        let context = &self.core.context;
        let Some(durable) = checkpoint::durable_after(self.core.storage(), context.read_mode, known)? else {
            return Ok(seen);
        };
        // Before that checkpoint, a recovery may have written other frames in their place.
        let (start, mut replay) = self.scan_from(place, mode)?;
        replay.end.durable = replay.end.durable.max(durable.min(replay.end.next_seq - 1));
        Ok((start, replay))
    }

    /// Runs the state machine from `place` to a scan that can be shown.
    fn scan_from(&self, place: Start, mode: ScanMode) -> Result<Seen> {
        let mut listing = DirectoryListing::of(self.core.storage())?;
        self.pass_superseded(&mut listing, place)?;
        let mut state = self.first_state(&listing, place)?;
        loop {
            let scan = |listing: &DirectoryListing, start: Start| {
                let replay =
                    Scan::new(&self.core.context, &listing.segments, None, mode, start).run(start)?;
                Ok::<_, Error>((start, replay))
            };
            state = match state {
                State::Tailing => match scan(&listing, place) {
                    // A segment was freed or compacted since the listing. Checkpoints lie after it.
                    Err(error) if error.is_not_found() => State::Freed,
                    seen => ended(seen, &listing),
                },
                State::Rejoining { base } => {
                    let start = Start { base, position: DATA_START, next_seq: base, clean: false, ..place };
                    ended(scan(&listing, start), &listing)
                }
                State::StoppedShort(seen) => {
                    let reached = seen.as_ref().map_or(place.next_seq, |(_, replay)| replay.end.next_seq);
                    match self.checkpoint_after(&listing, reached, place)? {
                        Some(newest) => State::Leaping(newest),
                        None => State::Shown(seen),
                    }
                }
                State::Freed => match self.checkpoint_after(&listing, 0, place)? {
                    Some(newest) => State::Leaping(newest),
                    None => State::Beginning,
                },
                State::Leaping(newest) => {
                    listing = DirectoryListing::of(self.core.storage())?;
                    let start = self.leap(&mut listing, &newest)?;
                    State::Shown(scan(&listing, start))
                }
                State::Beginning => State::Shown(scan(&listing, Start::FIRST)),
                State::Shown(seen) => return seen,
            };
        }
    }

    fn first_state(&self, listing: &DirectoryListing, place: Start) -> Result<State> {
        if listing.lacks(place.base) {
            return Ok(State::Freed);
        }
        let replaced = self.replaced(place)?;
        if replaced.is_some_and(|header| header.compacted) {
            // What stood there before the place is known; what stood after it, checkpoints know.
            return Ok(State::Freed);
        }
        let base = self.rewritten_before(listing, place).or(replaced.map(|header| header.base));
        Ok(base.map_or(State::Tailing, |base| State::Rejoining { base }))
    }

    /// A file that appears before the place was written by a recovery, or left by a compaction that a crash cut off.
    fn pass_superseded(&self, listing: &mut DirectoryListing, place: Start) -> Result<()> {
        let known = self.core.snapshot();
        let is_known = |base: &u64| known.binary_search_by_key(base, |held| held.base()).is_ok();
        let state = self.core.metadata.read();
        let before = listing.segments.iter().take_while(|base| **base < place.base);
        if before.into_iter().all(|base| is_known(base) || state.is_freed(*base)) {
            return Ok(());
        }
        let compacted = Compacted::read(self.core.context.files(), &listing.segments)?;
        listing.segments.retain(|base| is_known(base) || !compacted.supersede(*base, &state));
        Ok(())
    }

    /// The first segment that holds frames written again by a recovery, of which some may be known here from
    /// another file.
    fn rewritten_before(&self, listing: &DirectoryListing, place: Start) -> Option<u64> {
        let segments = self.core.snapshot();
        let new = |base: &u64| {
            let known = segments.iter().any(|held| held.base() == *base);
            *base > place.base || (*base < place.base && !known && !self.core.metadata.read().is_freed(*base))
        };
        listing.segments.iter().copied().find(|base| *base < place.next_seq && new(base))
    }

    /// The header of the file in which the place is by now, if that is another one than was read.
    fn replaced(&self, place: Start) -> Result<Option<SegmentHeader>> {
        let segments = self.core.snapshot();
        let Some(held) = segments.iter().find(|held| held.base() == place.base) else { return Ok(None) };
        let name = names::segment(place.base);
        let file = named::open(self.core.storage(), &name)?;
        let header = read_header(file.as_ref(), &name)?;
        Ok(held.salt().is_some_and(|held| held != header.salt).then_some(header))
    }

    /// Lists the directory again: segments before the place may have become a part of others.
    pub(crate) fn list_again(&self) -> Result<()> {
        let listing = DirectoryListing::of(self.core.storage())?;
        let before = self.core.snapshot();
        let Some((last, sealed)) = before.split_last() else { return Ok(()) };
        let state = self.core.metadata.read();
        let there =
            listing.segments.iter().copied().filter(|base| *base < last.base() && !state.is_freed(*base));
        let there: Vec<u64> = there.collect();
        let ends = there.iter().skip(1).copied().chain([last.base()]);
        let now = there.iter().zip(ends).map(|(base, next)| {
            let end = state.end_of(*base, next);
            let same = sealed.iter().find(|held| held.base() == *base && held.end_seq() == end);
            same.cloned().unwrap_or_else(|| Arc::new(Segment::sealed(&self.core.context, *base, end)))
        });
        let now = now.chain([Arc::clone(last)]).collect();
        drop(state);
        self.core.segments.replace(now);
        Ok(())
    }

    /// The newest checkpoint, if it leads on from what was `reached`. It knows what the freed segments said.
    fn checkpoint_after(
        &self,
        listing: &DirectoryListing,
        reached: u64,
        place: Start,
    ) -> Result<Option<Box<Checkpoint>>> {
        let loaded = checkpoint::load(self.core.storage(), self.core.context.read_mode, listing)?;
        let Some(newest) = loaded.newest else {
            return listing.check_present([1].into_iter()).map(|()| None);
        };
        let head = &newest.head;
        let closed_before_place = head.clean
            && (place.durable + 1..place.next_seq).contains(&head.next_seq)
            && listing.segments.last() == Some(&head.scan_base);
        Ok((head.next_seq > reached || closed_before_place).then(|| Box::new(newest)))
    }

    /// Takes over all that a checkpoint says, and returns where it says to go on.
    fn leap(&self, listing: &mut DirectoryListing, newest: &Checkpoint) -> Result<Start> {
        let start = Start::at(newest);
        let mut known = ControlState::default();
        newest.controls.iter().for_each(|control| known.apply(control));
        listing.set_superseded_apart(self.core.context.files(), Some(newest), &known)?;
        if listing.lacks(start.base) {
            let overtaken = io::Error::new(io::ErrorKind::NotFound, "freed while a follower looked for it");
            return Err(Error::io("find", names::segment(start.base), overtaken));
        }
        // All of it is replaced: a checkpoint says where a cursor stands, not that it was set back or dropped.
        let core = self.core;
        let mut state = core.metadata.write();
        *state = known;
        let list = listing.sealed_before(&core.context, &state, start.base);
        let before = core.segments.replace(list);
        before.iter().filter(|held| state.is_freed(held.base())).for_each(|held| held.set_freed());
        drop(state);
        core.metadata.purged_more();
        core.metadata.set_hints(newest.streams.clone(), start.next_seq);
        self.appender.lock().numbers.streams = Streams::new(newest.streams.clone());
        Ok(start)
    }
}

/// Where a scan from the place leads: it is shown, unless later segments are there that it did not reach.
fn ended(seen: Result<Seen>, listing: &DirectoryListing) -> State {
    let short = match &seen {
        Ok((_, replay)) => listing.segments.last().is_some_and(|last| *last > replay.end.next_seq),
        Err(error) => error.is_corruption(),
    };
    if short { State::StoppedShort(seen) } else { State::Shown(seen) }
}
