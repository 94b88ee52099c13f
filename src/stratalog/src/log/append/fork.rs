//! A stream that begins with the records of another one.
//!
//! One frame says all of it: what the new stream has of the other one, from where on, and where its cursors stand. So
//! a crash leaves the whole fork or none. No record is copied: see [`Forks`](crate::log::metadata::forks::Forks).

use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::control::{Control, Fork, Point};
use crate::ids::{LogOffset, StreamId};
use crate::log::Log;
use crate::log::append::appender::Appender;
use crate::log::append::numbers::{Change, Stamp};
use crate::log::append::outcome::Ticket;
use crate::log::append::staging::WriteState;
use crate::log::core::LogCore;
use crate::log::metadata::cursors::check_cursor_count;

/// All of them are written in one frame.
const MAX_CURSORS: usize = 65_536;
/// A fork of a fork of a fork has records in as many streams' frames, and names each of them.
const MAX_PARTS: usize = 1_000;

impl Log {
    /// Begins the stream `target` with the records of `source` from a log_offset on. They have the same log_offsets,
    /// SeqIds, times and bytes, and none is copied: this costs as much as moving a cursor. From then on each of the two
    /// goes its own way. What one purges or deletes, the other still has.
    ///
    /// Returns the last log_offset that both have. The next record of `target` gets the one after it. What the source
    /// was purged of, the target does not have either: it then begins later than at `from`. If the source never got a
    /// record, neither did the target, and it can be forked to again.
    ///
    /// **Cursors** of the source are copied, all of them: the new stream has the same consumers, each of which has
    /// applied as much of it. One that is missing could cost records, as purges would not wait for it. One too many
    /// only holds space, until it is dropped. A cursor before `from` stands right before `from`.
    ///
    /// **Subscriptions** to `target` that wait for its first record get all of them. One that began before what the
    /// target is purged of stops with [`Error::Purged`]; subscribe again.
    ///
    /// [`reader`](Log::reader) and [`record`](Log::record) find a record in the stream to which it was appended, and
    /// only until that is purged. [`Reader::with_forks`](crate::Reader::with_forks) returns it for each fork as well.
    ///
    /// ```
    /// # use stratalog::{Batch, Log, LogOffset, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// let (draft, published) = (StreamId::named("draft"), StreamId::named("published"));
    /// log.append(draft, &Batch::one(b"hello"))?;
    /// log.fork(draft, published, LogOffset(1))?;
    /// log.append(draft, &Batch::one(b"an afterthought"))?;
    /// assert_eq!(log.stream_reader(published, ..)?.count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::StreamExists`] if `target` ever had a record or has a cursor, `source` itself included;
    /// [`Error::OutOfRange`] if `from` comes after the log_offset that is due in the source; [`Error::Limit`] if the
    /// source has over 65,536 cursors; and as [`append`](Log::append).
    pub fn fork(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
        let log = self.state();
        log.appender.check_running()?;
        let metadata = &log.core.metadata;
        let _excluded = (metadata.keep_cursors(), metadata.exclude_cursors_and_purges());
        let exists = |known: bool| if known { Err(Error::StreamExists { stream: target }) } else { Ok(()) };
        let state = metadata.read();
        let is_reserved = source == target || [source, target].contains(&StreamId::NAMES);
        exists(is_reserved || state.is_known(target.as_bytes()))?;
        drop(state);
        let after = self.place_before(source, from)?;
        let controls = self.said_of_target(source, target, after)?;
        let last = log.appender.fork(&log.core, source, target, controls)?;
        log.appender.lock().numbers.streams.note_grown(target.as_bytes());
        Ok(last)
    }

    /// Whether a stream has records in frames of others.
    pub(crate) fn is_fork(&self, stream: StreamId) -> bool {
        self.state().core.metadata.inherited(stream).is_some()
    }

    /// The last record of a stream that is purged, or that comes before `from`.
    fn place_before(&self, stream: StreamId, from: LogOffset) -> Result<Point> {
        let purged = self.state().core.metadata.purged(stream);
        let last = from.previous();
        if last.0 <= purged.log_offset {
            return Ok(purged);
        }
        if let Some((seq, log_offset)) = self.stream_reader(stream, last..=last)?.next_numbers()? {
            return Ok(Point { seq, log_offset });
        }
        let due = self.stream(stream)?.map_or(LogOffset(1), |known| known.last_log_offset.next());
        Err(Error::out_of_range("from", format_args!("a log_offset up to {due}, which is due"), from))
    }

    /// What the target has of others than its source, what it is purged of, and its cursors.
    fn said_of_target(&self, source: StreamId, target: StreamId, after: Point) -> Result<Vec<Control>> {
        let metadata = &self.state().core.metadata;
        check_cursor_count(metadata)?;
        let state = metadata.read();
        let count = state.cursors_of(source.as_bytes()).count();
        if count > MAX_CURSORS {
            let (size, limit) = (count as u64, MAX_CURSORS as u64);
            return Err(Error::Limit { what: "cursors of the stream", size, limit });
        }
        let parts = state.forks().parts(source.as_bytes());
        if parts.len() >= MAX_PARTS {
            let (size, limit) = (parts.len() as u64 + 1, MAX_PARTS as u64);
            return Err(Error::Limit { what: "forks of forks", size, limit });
        }
        let stream = *target.as_bytes();
        let parts = parts.iter().map(|part| Fork { stream, source: part.stream, upto: part.upto });
        let purged = state.purged(source.as_bytes()).unwrap_or_default();
        let purge = (after.log_offset > 0).then_some(Control::Purge { stream, upto: after });
        let cursors = state.cursors_of(source.as_bytes()).map(|(name, at)| {
            // One that retention passed still says so: its consumer lost records.
            let to = if at < purged { at } else { at.max(after) };
            Control::Advance { stream, name: name.to_owned(), to }
        });
        Ok(parts.map(Control::Fork).chain(purge).chain(cursors).collect())
    }
}

impl Appender {
    /// Writes a fork, and blocks until it is committed. Returns the last log_offset of both.
    fn fork(
        &self,
        core: &LogCore,
        source: StreamId,
        target: StreamId,
        controls: Vec<Control>,
    ) -> Result<LogOffset> {
        let mut state = self.lock_running()?;
        if state.place.volume_full {
            // A fork adds data, so it may not use the reserve.
            drop(state);
            state = self.resume_appends(core, 0)?;
        }
        let stamp = Stamp::now(core);
        let staged = state.stage_fork(source, target, controls, stamp, || core.storage().random() as u32)?;
        let Some((last, ticket)) = staged else { return Ok(LogOffset(0)) };
        self.will_need_witness(&mut state);
        self.commit(core, &ticket, state).map(|()| last)
    }
}

impl WriteState {
    /// Puts a fork into the group: everything that the source has by now. `None` if there is nothing to say.
    fn stage_fork(
        &mut self,
        source: StreamId,
        target: StreamId,
        mut controls: Vec<Control>,
        stamp: Stamp,
        random: impl FnOnce() -> u32,
    ) -> Result<Option<(LogOffset, Ticket)>> {
        let (id, before) = (*target.as_bytes(), self.numbers.streams.find(target.as_bytes()));
        if before.is_some_and(|state| state.next_log_offset > 1) {
            return Err(Error::StreamExists { stream: target });
        }
        let parts = controls.iter().take_while(|control| matches!(control, Control::Fork(_)));
        let (count, last) = (parts.clone().count(), parts.last().map_or(0, |last| last.point().log_offset));
        let own = self.numbers.streams.find(source.as_bytes()).unwrap_or(StreamState::NOTHING);
        let upto = Point { seq: own.last_seq, log_offset: own.next_log_offset - 1 };
        if upto.log_offset > last {
            controls.insert(count, Control::Fork(Fork { stream: id, source: *source.as_bytes(), upto }));
        }
        if controls.is_empty() {
            return Ok(None);
        }
        self.numbers.check(controls.len() as u64, 1)?;
        let first_seq = self.numbers.next_seq;
        if upto.log_offset > 0 {
            self.numbers.uncommitted.push_back(Change { first_seq, stream: id, before, producer: None });
        }
        for (seq, control) in (first_seq..).zip(&controls) {
            if let Control::Fork(part) = control {
                self.numbers.streams.continue_at(&id, part.upto.log_offset + 1, seq);
            }
        }
        let ticket = self.stage_controls(id, controls, stamp, random);
        Ok(Some((LogOffset(upto.log_offset), ticket)))
    }
}
