//! Numbers that go on further up, in a log or stream that continues another one.
//!
//! The SeqIds in between count as freed. What comes next begins a segment, and the first record of that segment
//! names them. So recovery finds both or neither: a segment after a gap that nothing explains is not reached.
//!
//! A stream is begun in the same frame. Its log_offsets up to there count as purged, and as those of records that
//! had freed SeqIds. For the rest of the log, nothing is new about it.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::control::{Control, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::append::appender::{Appender, WriteGuard};
use crate::log::append::numbers::{Change, Stamp};
use crate::log::append::outcome::Ticket;
use crate::log::append::staging::WriteState;
use crate::log::core::LogCore;
use crate::log::state::LogState;
use crate::segment::Segment;

/// All of them are written in one frame with the new place.
const MAX_CURSORS: usize = 65_536;

impl Log {
    /// Lets SeqIds go on at `next`: for a log that continues another one. The next record gets that SeqId, or a
    /// later one if the log writes a control record first. Those in between are never given out. If `next` is due
    /// already, nothing happens.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] if `next` was given out already or skips past [`LogOffset::MAX_START`]; and as
    /// [`append`](Log::append).
    pub fn continue_at(&self, next: SeqId) -> Result<()> {
        let state = self.state().appender.lock_running()?;
        check_due("SeqId", state.numbers.next_seq, next.0)?;
        drop(state);
        self.skip(|state| {
            let due = state.numbers.next_seq;
            // The record that says so takes the last one before `next`, if one is left for it.
            let end = next.0.saturating_sub(1).max(due + 1);
            Ok((next.0 > due).then_some(Gap { end, begun: None }))
        })
    }

    /// Lets the log_offsets of a stream go on at `next`: for a collection that moves here from another system. The
    /// stream's next record gets exactly that log_offset. The stream must hold no record: a new one, or one of which
    /// all is purged. Its cursors then stand before `next`. If `next` is due already, nothing happens.
    ///
    /// No log_offset is above its SeqId, so SeqIds go on at `next` too if they were lower. A subscription that waits
    /// for the stream's next record meanwhile stops with [`Error::Purged`]; subscribe again.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] if `next` was given out already in this stream or skips past
    /// [`LogOffset::MAX_START`]; [`Error::Invalid`] if the stream holds
    /// records; [`Error::Limit`] if it has over 65,536 cursors; and as [`append`](Log::append).
    pub fn continue_stream_at(&self, stream: StreamId, next: LogOffset) -> Result<()> {
        self.state().appender.check_running()?;
        let metadata = &self.state().core.metadata;
        let _excluded = (metadata.keep_cursors(), metadata.exclude_cursors_and_purges());
        self.skip(|state| {
            let due = state.numbers.streams.next_log_offset(stream.as_bytes());
            check_due("log_offset", due, next.0)?;
            let purged = metadata.purged(stream).log_offset;
            if next.0 > due && purged + 1 < due {
                return Err(Error::Invalid(format!(
                    "log_offset {next}: expected a stream without records, found those from log_offset {} on in \
                     stream {stream}; purge or delete them first",
                    purged + 1
                )));
            }
            let cursors = metadata.read().cursors_of(stream.as_bytes()).count();
            if cursors > MAX_CURSORS {
                let (size, limit) = (cursors as u64, MAX_CURSORS as u64);
                return Err(Error::Limit { what: "cursors of the stream", size, limit });
            }
            let end = next.0.max(state.numbers.next_seq + 1);
            Ok((next.0 > due).then_some(Gap { end, begun: Some((stream, next.0)) }))
        })
    }

    fn skip(&self, plan: impl Fn(&WriteState) -> Result<Option<Gap>>) -> Result<()> {
        let log = self.state();
        log.appender.check_running()?;
        let is_due = || plan(&log.appender.lock()).map(|gap| gap.is_none());
        loop {
            if is_due()? {
                // What was given out last may be taken back.
                log.appender.complete_staged(&log.core)?;
                log.appender.check_running()?;
                if is_due()? {
                    // An earlier call may have failed after it had passed them over.
                    return log.sync_all();
                }
            }
            log.prepare_gap()?;
            // A checkpoint of before must not know of what comes so much later.
            let no_checkpoint = log.checkpointer.exclude();
            let written = log.appender.skip(&log.core, &plan)?;
            drop(no_checkpoint);
            if written {
                // From here on, damage to the record that explains the gap costs nothing.
                return log.checkpoint(false);
            }
        }
    }
}

impl LogState {
    /// A gap follows a record, and a checkpoint.
    fn prepare_gap(&self) -> Result<()> {
        if is_empty(&self.core.snapshot()) {
            // Without a segment before it that holds something, the one after it is not reached. This record is
            // true, and changes nothing.
            let none = Control::Drop { stream: [0; 16], name: "none".to_owned() };
            self.appender.control(&self.core, none)?;
        }
        // Freed SeqIds are in a checkpoint, or a checkpoint is missing.
        if self.checkpointer.generation() == 0 { self.checkpoint(false) } else { Ok(()) }
    }
}

/// Whether the last segment holds nothing.
fn is_empty(segments: &[Arc<Segment>]) -> bool {
    segments.last().is_none_or(|last| last.end_seq() == last.base())
}

/// Checks that `next` is `due` or a permitted jump ahead. The limit is absolute, so repeated jumps cannot add up.
fn check_due(what: &'static str, due: u64, next: u64) -> Result<()> {
    let most = due.max(LogOffset::MAX_START.0);
    match (due..=most).contains(&next) {
        true => Ok(()),
        false => {
            let expected = format_args!("{due}, which is due, to {most}");
            Err(Error::out_of_range(what, expected, next))
        }
    }
}

/// SeqIds from the one that is due to before `end` are passed over.
struct Gap {
    end: u64,
    /// A stream, and the log_offset with which it goes on.
    begun: Option<(StreamId, u64)>,
}

impl Appender {
    /// Writes what is planned under the lock, and blocks until it is committed. False if there is nothing to write.
    fn skip(&self, core: &LogCore, plan: impl Fn(&WriteState) -> Result<Option<Gap>>) -> Result<bool> {
        let mut state = self.lock_running()?;
        let Some(gap) = plan(&state)? else { return Ok(false) };
        if is_empty(&core.snapshot()) {
            // Another thread has begun a segment, and its write failed.
            return Ok(false);
        }
        let controls = controls(core, &state, &gap);
        self.will_need_witness(&mut state);
        let ticket =
            state.stage_after(&gap, controls, Stamp::now(core), || core.storage().random() as u32)?;
        self.commit(core, &ticket, state).map(|()| true)
    }
}

/// What the first frame after the gap says.
fn controls(core: &LogCore, state: &WriteGuard<'_>, gap: &Gap) -> Vec<Control> {
    let mut controls = vec![Control::Freed { first: state.numbers.next_seq, end: gap.end }];
    if let Some((stream, next)) = gap.begun {
        let to = Point { seq: gap.end - 1, log_offset: next - 1 };
        let id = *stream.as_bytes();
        let metadata = core.metadata.read();
        let cursors = metadata.cursors_of(&id);
        controls.extend(cursors.map(|(name, _)| Control::Advance { stream: id, name: name.to_owned(), to }));
        controls.push(Control::Purge { stream: id, upto: to });
    }
    controls
}

impl WriteState {
    /// Puts the control records into the group, as the first frame of a segment that begins after the gap.
    fn stage_after(
        &mut self,
        gap: &Gap,
        controls: Vec<Control>,
        stamp: Stamp,
        random: impl FnOnce() -> u32,
    ) -> Result<Ticket> {
        let first = self.numbers.next_seq;
        let last = gap.end.saturating_add(controls.len() as u64).saturating_sub(1);
        if last > SeqId::MAX.0 {
            return Err(Error::Exhausted);
        }
        self.numbers.next_seq = gap.end;
        self.place.spot = None;
        let stream = gap.begun.map_or([0; 16], |(stream, _)| *stream.as_bytes());
        let ticket = self.stage_controls(stream, controls, stamp, random);
        if let Some(roll) = self.group.rolls.last_mut() {
            roll.before = first;
        }
        if let Some((_, next)) = gap.begun {
            let before = self.numbers.streams.find(&stream);
            self.numbers.uncommitted.push_back(Change { first_seq: gap.end, stream, before, producer: None });
            self.numbers.streams.continue_at(&stream, next, gap.end - 1);
        }
        Ok(ticket)
    }
}
