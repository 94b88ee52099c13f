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
//! | `Overtaken` | a file went away while this looked at it | look again, at most [`MAX_REFRESH_ATTEMPTS`] times |
//!
//! *Closed before the place* happens after a failed write: frames were seen that the writer took back, and
//! then it closed the log before them.

use std::io;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::checkpoint::Checkpoint;
use crate::format::segment_header::SegmentHeader;
use crate::log::inner::LogInner;
use crate::log::maintenance::checkpoint;
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::streams::Streams;
use crate::log::recovery::listing::{CompactedRanges, DirectoryListing};
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::{Replay, Scan, ScanStart};
use crate::segment::scan::read_header;
use crate::segment::{FileEnd, Segment, names};
use crate::storage::file_ops;

/// How often a writer may overtake one look: each time it has written two checkpoints meanwhile.
pub(crate) const MAX_REFRESH_ATTEMPTS: u32 = 10;

/// A scan, and where it began.
type CompletedScan = (ScanStart, Replay);

/// Where a look at the directory stands: see the table of this module. `Overtaken` is the error of a file
/// that is not there.
enum State {
    Tailing,
    Rejoining { base: u64 },
    StoppedShort(Result<CompletedScan>),
    Freed,
    Leaping(Box<Checkpoint>),
    Beginning,
    Shown(Result<CompletedScan>),
}

/// A look at what another process writes.
pub(crate) struct Follower<'a> {
    pub(crate) log: &'a LogInner,
}

impl Follower<'_> {
    /// Looks for what was committed since `place`, and moves it. True if anything was.
    pub(crate) fn refresh(&self, place: &mut ScanStart, mode: ScanMode) -> Result<bool> {
        let mut looks = 0;
        loop {
            looks += 1;
            match self.look(place, mode) {
                // Overtaken: the writer frees segments meanwhile.
                Err(error) if error.is_not_found() && looks < MAX_REFRESH_ATTEMPTS => {}
                outcome => return outcome,
            }
        }
    }

    fn look(&self, place: &mut ScanStart, mode: ScanMode) -> Result<bool> {
        let (start, replay) = self.witnessed_from(*place, mode)?;
        let end = &replay.end;
        let ends = visible_ends(&replay, end.durable.max(end.committed));
        let Some(last) = ends.last() else { return Ok(false) };
        self.learn(&replay, last.end_seq);
        self.show(&ends);
        let more = last.end_seq > self.log.watermarks.committed() + 1;
        place.clean = start.clean && last.base == start.base && !more;
        (place.base, place.position, place.next_seq) = (last.base, last.end.position, last.end_seq);
        (place.durable, place.last_micros) = (end.durable.min(last.end_seq - 1), end.last_micros);
        self.log.watermarks.set(last.end_seq - 1, place.durable);
        self.log.appender.lock().sequencer.next_seq = last.end_seq;
        Ok(more)
    }

    /// As [`scan_from`](Self::scan_from). Where no frame witnesses the last ones, a checkpoint may: a segment that is
    /// full has no room for a witness, and a writer may be killed after a checkpoint.
    fn witnessed_from(&self, place: ScanStart, mode: ScanMode) -> Result<CompletedScan> {
        let seen = self.scan_from(place, mode)?;
        let end = &seen.1.end;
        let known = end.durable.max(end.committed);
        if known + 1 >= end.next_seq {
            return Ok(seen);
        }
        let context = &self.log.context;
        let Some(durable) = checkpoint::durable_after(self.log.storage(), context.read_mode, known)? else {
            return Ok(seen);
        };
        // Before that checkpoint, a recovery may have written other frames in their place.
        let (start, mut replay) = self.scan_from(place, mode)?;
        replay.end.durable = replay.end.durable.max(durable.min(replay.end.next_seq - 1));
        Ok((start, replay))
    }

    /// Runs the state machine from `place` to a scan that can be shown.
    fn scan_from(&self, place: ScanStart, mode: ScanMode) -> Result<CompletedScan> {
        let mut listing = DirectoryListing::read(self.log.storage())?;
        self.pass_superseded(&mut listing, place)?;
        let mut state = self.first_state(&listing, place)?;
        loop {
            let scan = |listing: &DirectoryListing, start: ScanStart| {
                let replay = Scan::new(&self.log.context, &listing.segments, None, mode, start).run(start)?;
                Ok::<_, Error>((start, replay))
            };
            state = match state {
                State::Tailing => match scan(&listing, place) {
                    // A segment was freed or compacted since the listing. Checkpoints lie after it.
                    Err(error) if error.is_not_found() => State::Freed,
                    seen => ended(seen, &listing),
                },
                State::Rejoining { base } => {
                    let start =
                        ScanStart { base, position: DATA_START, next_seq: base, clean: false, ..place };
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
                    listing = DirectoryListing::read(self.log.storage())?;
                    let start = self.leap(&mut listing, &newest)?;
                    State::Shown(scan(&listing, start))
                }
                State::Beginning => State::Shown(scan(&listing, ScanStart::FIRST)),
                State::Shown(seen) => return seen,
            };
        }
    }

    fn first_state(&self, listing: &DirectoryListing, place: ScanStart) -> Result<State> {
        if listing.is_missing(place.base) {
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
    fn pass_superseded(&self, listing: &mut DirectoryListing, place: ScanStart) -> Result<()> {
        let known = self.log.segments();
        let is_known = |base: &u64| known.binary_search_by_key(base, |held| held.base()).is_ok();
        let state = self.log.metadata.read();
        let before = listing.segments.iter().take_while(|base| **base < place.base);
        if before.into_iter().all(|base| is_known(base) || state.is_freed(*base)) {
            return Ok(());
        }
        let compacted = CompactedRanges::read(self.log.context.files(), &listing.segments)?;
        listing.segments.retain(|base| is_known(base) || !compacted.supersedes(*base, &state));
        Ok(())
    }

    /// The first segment that holds frames written again by a recovery, of which some may be known here from
    /// another file.
    fn rewritten_before(&self, listing: &DirectoryListing, place: ScanStart) -> Option<u64> {
        let segments = self.log.segments();
        let new = |base: &u64| {
            let known = segments.iter().any(|held| held.base() == *base);
            *base > place.base || (*base < place.base && !known && !self.log.metadata.read().is_freed(*base))
        };
        listing.segments.iter().copied().find(|base| *base < place.next_seq && new(base))
    }

    /// The header of the file in which the place is by now, if that is another one than was read.
    fn replaced(&self, place: ScanStart) -> Result<Option<SegmentHeader>> {
        let segments = self.log.segments();
        let Some(held) = segments.iter().find(|held| held.base() == place.base) else { return Ok(None) };
        let name = names::segment(place.base);
        let file = file_ops::open(self.log.storage(), &name)?;
        let header = read_header(file.as_ref(), &name)?;
        Ok(held.salt().is_some_and(|held| held != header.salt).then_some(header))
    }

    /// Lists the directory again: segments before the place may have become a part of others.
    pub(crate) fn reload_segments(&self) -> Result<()> {
        let listing = DirectoryListing::read(self.log.storage())?;
        let before = self.log.segments();
        let Some((last, sealed)) = before.split_last() else { return Ok(()) };
        let state = self.log.metadata.read();
        let there =
            listing.segments.iter().copied().filter(|base| *base < last.base() && !state.is_freed(*base));
        let there: Vec<u64> = there.collect();
        let ends = there.iter().skip(1).copied().chain([last.base()]);
        let now = there.iter().zip(ends).map(|(base, next)| {
            let end = state.segment_end(*base, next);
            let same = sealed.iter().find(|held| held.base() == *base && held.end_seq() == end);
            same.cloned().unwrap_or_else(|| Arc::new(Segment::sealed(&self.log.context, *base, end)))
        });
        let now = now.chain([Arc::clone(last)]).collect();
        drop(state);
        self.log.segments.replace(now);
        Ok(())
    }

    /// The newest checkpoint, if it leads on from what was `reached`. It knows what the freed segments said.
    fn checkpoint_after(
        &self,
        listing: &DirectoryListing,
        reached: u64,
        place: ScanStart,
    ) -> Result<Option<Box<Checkpoint>>> {
        let loaded = checkpoint::load(self.log.storage(), self.log.context.read_mode, listing)?;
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
    fn leap(&self, listing: &mut DirectoryListing, newest: &Checkpoint) -> Result<ScanStart> {
        let start = ScanStart::from_checkpoint(newest);
        let mut known = ControlState::default();
        newest.controls.iter().for_each(|control| known.apply(control));
        listing.exclude_superseded(self.log.context.files(), Some(newest), &known)?;
        if listing.is_missing(start.base) {
            let overtaken = io::Error::new(io::ErrorKind::NotFound, "freed while a follower looked for it");
            return Err(Error::io("find", names::segment(start.base), overtaken));
        }
        // All of it is replaced: a checkpoint says where a cursor stands, not that it was set back or dropped.
        let log = self.log;
        let mut state = log.metadata.write();
        *state = known;
        let list = listing.sealed_before(&log.context, &state, start.base);
        let before = log.segments.replace(list);
        before.iter().filter(|held| state.is_freed(held.base())).for_each(|held| held.set_freed());
        drop(state);
        log.metadata.bump_purge_epoch();
        log.metadata.set_hints(newest.streams.clone(), start.next_seq);
        self.log.appender.lock().sequencer.streams = Streams::new(newest.streams.clone());
        Ok(start)
    }

    /// Applies the control records that are visible now.
    fn learn(&self, replay: &Replay, end_seq: u64) {
        let visible = replay.controls.partition_point(|(seq, _)| *seq < end_seq);
        self.log.metadata.apply(replay.controls.get(..visible).unwrap_or_default());
    }

    /// Extends the list of segments to what is visible now.
    fn show(&self, ends: &[VisibleEnd]) {
        let mut list: Vec<Arc<Segment>> = self.log.segments().to_vec();
        for end in ends {
            // One whose file was never looked at gives way too: it is opened by its name, as this one will be.
            list.retain(|held| held.base() != end.base || held.salt() == Some(end.end.salt));
            if let Some(held) = list.iter().find(|held| held.base() == end.base) {
                held.set_end(end.end_seq, Some(end.end));
            } else {
                let segment = Segment::sealed(&self.log.context, end.base, end.end_seq);
                segment.set_end(end.end_seq, Some(end.end));
                list.push(Arc::new(segment));
            }
        }
        let state = self.log.metadata.read();
        list.iter().filter(|held| state.is_freed(held.base())).for_each(|freed| freed.set_freed());
        list.retain(|held| !held.is_freed());
        list.sort_by_key(|segment| segment.base());
        // A segment ends where the next one begins, whatever was seen in it before; also where that one
        // is known only now to have been there, and freed.
        for (held, next) in list.iter().zip(list.iter().skip(1)) {
            let end = state.segment_end(held.base(), next.base());
            if held.end_seq() > end {
                held.set_end(end, None);
            }
        }
        drop(state);
        self.log.segments.replace(list);
    }
}

/// Where a scan from the place leads: it is shown, unless later segments are there that it did not reach.
fn ended(seen: Result<CompletedScan>, listing: &DirectoryListing) -> State {
    let short = match &seen {
        Ok((_, replay)) => listing.segments.last().is_some_and(|last| *last > replay.end.next_seq),
        Err(error) => error.is_corruption(),
    };
    if short { State::StoppedShort(seen) } else { State::Shown(seen) }
}

/// How far a scanned segment is visible.
struct VisibleEnd {
    base: u64,
    end_seq: u64,
    end: FileEnd,
}

/// The scanned segments up to what is visible.
fn visible_ends(replay: &Replay, visible: u64) -> Vec<VisibleEnd> {
    let hidden = replay.end.unsynced.iter().find(|frame| frame.next_seq - 1 > visible);
    let mut ends = Vec::new();
    for scanned in &replay.segments {
        let (end_seq, end_position) = match hidden {
            Some(frame) if frame.base < scanned.base => break,
            Some(frame) if frame.base == scanned.base => (frame.first_seq, frame.position),
            _ => (scanned.end_seq, scanned.end_position),
        };
        let end = FileEnd { salt: scanned.salt, position: end_position };
        ends.push(VisibleEnd { base: scanned.base, end_seq, end });
    }
    ends
}
