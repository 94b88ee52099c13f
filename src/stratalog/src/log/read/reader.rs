//! Reading in order: the whole log, or one stream.

use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::control::Point;
use crate::format::frame::{Kind, RecordEntry, padded};
use crate::format::{DATA_START, FormatError};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::inner::LogInner;
use crate::log::metadata::control_state::StreamPart;
use crate::log::read::{Record, RecordRef, is_freed, read_record};
use crate::segment::{Frame, OpenSegment, Segment, StreamFrames, View};
use crate::sync::Instant;

/// The frames of one stream lie anywhere, and the processor knows nothing of the next ones: each is fetched
/// while this many before it are read.
const FRAMES_AHEAD: usize = 3;

/// Reads committed records in order, and waits at the tail if asked to.
///
/// It holds a position, the segment it reads and no queue: a slow reader costs no memory. But one that
/// stands still before the end keeps the files of what is purged meanwhile. After an
/// error it stands after the records that the error is about, so that reading on gets all the
/// others; but where a call of the system failed ([`Error::Io`]) it stays, and tries again. A caller that
/// reads on after errors stops at those, as a disk that is gone fails every time.
///
/// ```
/// # use stratalog::{Batch, Log, SeqId, StreamId};
/// # let dir = tempfile::tempdir()?;
/// # let log = Log::open(dir.path())?;
/// # log.append(StreamId::from_u128(1), &Batch::one(b"hello"))?;
/// for record in log.reader(SeqId(1)..)? {
///     println!("{}", record?.seq_id);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Reader {
    log: Arc<LogInner>,
    scope: Scope,
    /// The next SeqId wanted; in a stream, a lower bound.
    next_seq: u64,
    /// The first SeqId not wanted.
    end_seq: u64,
    segments: Arc<Vec<Arc<Segment>>>,
    at: Option<SegmentPosition>,
    /// One stream: damage that may have hit the record wanted next. The next good frame tells.
    damage: Option<Error>,
    /// What is to be said before anything is read.
    first_error: Option<Error>,
    /// Counts the purges of the log as they were when this was looked up last.
    purges: u64,
    /// Whole log: what was purged by then.
    purged: PurgeCache,
    /// Whole log: also return purged records that a fork still contains.
    include_inherited: bool,
    finished: bool,
}

enum Scope {
    Log,
    Stream {
        id: StreamId,
        /// In whose frames the next record stands: a fork has some in those of other streams.
        part: StreamPart,
        next_log_offset: u64,
        end_log_offset: u64,
        /// False before the first record and after damage, when a gap says nothing new.
        in_order: bool,
        /// A segment that was rewritten without some of its records came since the last record.
        thinned: bool,
    },
}

impl Scope {
    /// How many of the frame's records come before the one that is wanted next.
    fn skipped(&self, frame: &Frame, next_seq: u64) -> u64 {
        let by_seq = next_seq.saturating_sub(frame.header.first_seq);
        match self {
            Scope::Log => by_seq,
            Scope::Stream { next_log_offset, .. } => {
                by_seq.max(next_log_offset.saturating_sub(frame.header.first_log_offset))
            }
        }
    }
}

/// Where in the list of segments.
struct SegmentPosition {
    segment: Arc<Segment>,
    /// Its file as it was when the reader came. Every position here is one in this file, whatever becomes of the
    /// segment meanwhile.
    open: Option<Arc<OpenSegment>>,
    view: View,
    /// Whole log: the next frame. `None`: look for the frame that holds `next_seq`.
    position: Option<u64>,
    /// One stream: its next frames, and the last one taken.
    frames: StreamFrames,
    after: u64,
    /// The file is no segment of this log: nothing can be read from it.
    lost: bool,
    /// Frames of it were read: its file is good.
    begun: bool,
    /// The frame read last.
    current: CurrentFrame,
}

impl Reader {
    pub(crate) fn for_log(log: Arc<LogInner>, range: &impl RangeBounds<SeqId>) -> Self {
        let (next, end) = bounds(range, |seq| seq.0);
        Self::new(log, Scope::Log, next, end).after_purge(false)
    }

    pub(crate) fn for_stream(log: Arc<LogInner>, id: StreamId, range: &impl RangeBounds<LogOffset>) -> Self {
        let (next, end) = bounds(range, |offset| offset.0);
        let part = log.metadata.part(id, next);
        let scope = Scope::Stream {
            id,
            part,
            next_log_offset: next,
            end_log_offset: end,
            in_order: true,
            thinned: false,
        };
        let first = log.metadata.first_seq_hint(&part.stream);
        Self::new(log, scope, first, u64::MAX).after_purge(range.start_bound() != Bound::Unbounded)
    }

    pub(crate) fn for_stream_by_seq(
        log: Arc<LogInner>,
        id: StreamId,
        range: &impl RangeBounds<SeqId>,
    ) -> Self {
        let (next, end) = bounds(range, |seq| seq.0);
        let part = log.metadata.part_by_seq(id, next);
        let scope = Scope::Stream {
            id,
            part,
            next_log_offset: 1,
            end_log_offset: u64::MAX,
            in_order: false,
            thinned: false,
        };
        let first = log.metadata.first_seq_hint(&part.stream).max(next);
        Self::new(log, scope, first, end).after_purge(range.start_bound() != Bound::Unbounded)
    }

    fn new(log: Arc<LogInner>, scope: Scope, next_seq: u64, end_seq: u64) -> Self {
        let segments = log.segments();
        Reader {
            log,
            scope,
            next_seq,
            end_seq,
            segments,
            at: None,
            damage: None,
            first_error: None,
            purges: 0,
            purged: PurgeCache::default(),
            include_inherited: false,
            finished: next_seq >= end_seq,
        }
    }

    /// Converts a reader of the whole log into one that also returns the records inherited by [forks].
    ///
    /// Each record is returned once for every stream that contains it, even if the stream it was appended to has
    /// been purged or deleted. The copies are adjacent and have the same SeqId. A reader of a single stream already
    /// returns inherited records and is unaffected.
    ///
    /// ```
    /// # use stratalog::{Batch, Log, LogOffset, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// let (draft, published) = (StreamId::named("draft"), StreamId::named("published"));
    /// log.append(draft, &Batch::one(b"hello"))?;
    /// log.fork(draft, published, LogOffset(1))?;
    /// assert_eq!(log.reader(..)?.with_forks().count(), 2);
    /// log.delete_stream(draft)?;
    /// assert_eq!(log.reader(..)?.with_forks().count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// [forks]: crate::Log::fork
    #[must_use]
    pub fn with_forks(mut self) -> WithForks {
        self.include_inherited = true;
        WithForks::new(self)
    }

    /// The next record, or `None` if nothing more is committed, or the range is at its end.
    ///
    /// # Errors
    /// [`Error::Corrupt`] for damaged records, which the reader has then passed; [`Error::Purged`] if
    /// the range was said to begin at or below the stream's purge point, or the stream was purged
    /// beyond the reader's place: it then stands after the point. [`Error::Gone`]; [`Error::Io`].
    pub fn next_record(&mut self) -> Result<Option<Record>> {
        Ok(self.next_ref()?.map(|record| record.to_record()))
    }

    /// As [`next_record`](Self::next_record), but the record is borrowed until the next call: the
    /// cheapest way through a log of small records, as nothing is counted for each of them.
    ///
    /// ```
    /// # use stratalog::{Batch, Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # log.append(StreamId::from_u128(1), &Batch::one(b"hello"))?;
    /// let (mut reader, mut kept, mut bytes) = (log.reader(..)?, Vec::new(), 0);
    /// while let Some(record) = reader.next_ref()? {
    ///     bytes += record.payload.len();
    ///     if record.payload.starts_with(b"hello") {
    ///         kept.push(record.to_record());
    ///     }
    /// }
    /// assert_eq!((kept.len(), bytes), (1, 5));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As [`next_record`](Self::next_record).
    #[inline]
    pub fn next_ref(&mut self) -> Result<Option<RecordRef<'_>>> {
        let taken = self.is_undisturbed() && self.take_good() || self.advance()?;
        Ok(if taken { self.taken() } else { None })
    }

    /// As [`next_record`](Self::next_record), but waits at the tail: for ever, or up to `timeout`.
    /// `None` then means that the time or the range is over.
    ///
    /// # Errors
    /// As [`next_record`](Self::next_record), and [`Error::Closed`] if the log is closed meanwhile;
    /// [`Error::Forked`] in a forked child, which nobody would wake.
    pub fn wait_record(&mut self, timeout: Option<Duration>) -> Result<Option<Record>> {
        self.log.appender.check_process()?;
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            // Before the look: what is committed after it ends the wait.
            let seen = self.log.watermarks.committed();
            if let Some(record) = self.next_record()? {
                return Ok(Some(record));
            }
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if self.finished || left == Some(Duration::ZERO) {
                return Ok(None);
            }
            self.log.wait_for_commit(seen, left)?;
        }
    }

    /// SeqId and log_offset of the next record, damaged or not; `None` at the tail.
    pub(crate) fn peek_position(&mut self) -> Result<Option<(u64, u64)>> {
        loop {
            if let Some(next) = self.at.as_ref().and_then(|at| at.current.next_numbers()) {
                return Ok(Some(next));
            }
            self.check_purges()?;
            if self.finished || !self.next_frame()? {
                return Ok(None);
            }
        }
    }

    /// True once the end of the range was reached; at the tail of an open range it stays false.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Takes the next record; false if there is none.
    fn advance(&mut self) -> Result<bool> {
        self.check_purges()?;
        while !self.finished {
            if self.next_of_frame()? {
                return Ok(true);
            }
            if self.finished || !self.next_frame()? {
                break;
            }
        }
        Ok(false)
    }

    /// The record that was taken last, if the reader still stands at it.
    #[inline]
    fn taken(&self) -> Option<RecordRef<'_>> {
        self.at.as_ref().map(|at| at.current.taken(&at.view))
    }

    /// Finds the next frame; false at the tail. Purges were looked up.
    #[inline(always)]
    fn next_frame(&mut self) -> Result<bool> {
        // In the middle of a segment the others need not be looked at.
        if self.at.as_ref().is_some_and(SegmentPosition::is_within) && self.search()? {
            return Ok(true);
        }
        self.next_frame_anywhere()
    }

    #[cold]
    fn next_frame_anywhere(&mut self) -> Result<bool> {
        loop {
            self.check_purges()?;
            if self.finished {
                return Ok(false);
            }
            let Some(k) = self.place()? else { return Ok(false) };
            // Both looked up before the segment is searched: what is committed by now must be found,
            // and only a segment with a successor is whole.
            let visible = self.log.watermarks.committed();
            let has_next = self.segments.get(k + 1).is_some();
            if !self.check_file()? {
                continue;
            }
            let found = self.search()?;
            if found || self.finished {
                return Ok(found);
            }
            if has_next {
                let next = self.segments.get(k + 1).cloned();
                let view = self.view();
                self.at = next.map(|segment| SegmentPosition::begin(segment, view));
                continue;
            }
            let newer = self.log.segments();
            if self.stands_in_last_of(&newer) {
                return self.missing_end(visible).map_or(Ok(false), Err);
            }
            self.segments = newer;
            // Counted in the new list: segments before this one may have been freed.
            if !self.rejoin() && !self.has_successor() {
                return self.missing_end(visible).map_or(Ok(false), Err);
            }
        }
    }

    /// The next frame of the segment at hand; false if it has none.
    #[inline]
    fn search(&mut self) -> Result<bool> {
        match &self.scope {
            Scope::Log => self.next_log_frame(),
            Scope::Stream { .. } => self.next_stream_frame(),
        }
    }

    #[inline(always)]
    fn next_log_frame(&mut self) -> Result<bool> {
        loop {
            let Some(SegmentPosition { open: Some(open), view, position, begun, current, .. }) = &mut self.at
            else {
                return Ok(false);
            };
            let due = self.next_seq.max(open.base());
            if due >= open.end_seq() {
                return Ok(false);
            }
            let Some(place) = *position else {
                self.find_due(due)?;
                continue;
            };
            current.clear();
            let damage = open.load_frame(view, place, &mut current.frame)?;
            let header = &current.frame.header;
            if damage.is_err() || header.first_seq > due {
                if damage.is_err() || !open.is_compacted_gap(due, &current.frame) {
                    return self.pass_damage(due, place, damage.err());
                }
                self.next_seq = header.first_seq.min(open.end_seq());
                if self.next_seq == open.end_seq() {
                    return Ok(false);
                }
            }
            (*position, *begun) = (Some(place + header.frame_bytes()), true);
            let next = header.next_seq();
            if header.kind != Kind::Batch || next <= due {
                self.next_seq = self.next_seq.max(next);
            } else if !self.hides_frame() {
                self.begin_frame();
                return Ok(true);
            }
        }
    }

    /// Finds the frame that holds SeqId `due`. Where it is damaged, what follows comes next.
    #[cold]
    fn find_due(&mut self, due: u64) -> Result<()> {
        let Some(SegmentPosition { open: Some(open), view, position, .. }) = &mut self.at else {
            return Ok(());
        };
        match open.seek_frame(view, due) {
            Ok(frame) => *position = Some(frame.position),
            Err(error) => {
                let later = open.next_valid_frame(view, DATA_START, due + 1)?;
                self.next_seq = later.as_ref().map_or(open.end_seq(), |frame| frame.header.first_seq);
                *position = Some(later.map_or(DATA_START, |frame| frame.position));
                return Err(error);
            }
        }
        Ok(())
    }

    /// At `place` is not the frame of SeqId `due`. After damage the next good one may be: then no record
    /// was hit.
    #[cold]
    fn pass_damage(&mut self, due: u64, place: u64, damage: Option<FormatError>) -> Result<bool> {
        let Some(SegmentPosition { open: Some(open), view, position, current, .. }) = &mut self.at else {
            return Ok(false);
        };
        let later = match &damage {
            None => Some(current.frame),
            Some(_) => open.next_valid_frame(view, place + 8, due)?,
        };
        // Never beyond this segment, whatever a frame claims.
        let end = open.end_seq();
        self.next_seq = later.as_ref().map_or(end, |frame| frame.header.first_seq.clamp(due, end));
        self.finished = self.next_seq >= self.end_seq;
        *position = Some(later.as_ref().map_or(place, |frame| frame.position));
        Err(open.missing_seq_error(due, place, damage, later.as_ref()))
    }

    #[inline(always)]
    fn begin_frame(&mut self) {
        if let Some(SegmentPosition { view, current, .. }) = &mut self.at {
            current.begin(view, &self.scope, self.next_seq, self.end_seq);
        }
    }

    fn next_stream_frame(&mut self) -> Result<bool> {
        let Scope::Stream { id, part, next_log_offset, end_log_offset, in_order, thinned } = &mut self.scope
        else {
            return Ok(false);
        };
        let Some(at) = self.at.as_mut().filter(|at| !at.lost) else { return Ok(false) };
        if at.segment.base() >= self.end_seq {
            self.finished = true;
            return Ok(false);
        }
        let Some(open) = &at.open else { return Ok(false) };
        let metadata = &self.log.metadata;
        loop {
            let mut unfetched = FRAMES_AHEAD - 1;
            if *next_log_offset > part.upto.log_offset {
                *part = metadata.part(*id, *next_log_offset);
                at.frames.clear();
            }
            if at.frames.is_empty() {
                at.frames = open.stream_frames(&part.stream, *next_log_offset, at.after)?;
                unfetched = 0;
            }
            let Some(position) = at.frames.front().copied() else {
                if part.upto.seq >= open.end_seq() {
                    return Ok(false);
                }
                *part = metadata.part(*id, part.upto.log_offset + 1);
                continue;
            };
            let before = at.after;
            at.current.clear();
            let loaded = open.load_frame(&mut at.view, position, &mut at.current.frame)?;
            at.frames.pop_front();
            at.after = position;
            for ahead in (unfetched..FRAMES_AHEAD).filter_map(|k| at.frames.get(k)) {
                at.view.prefetch_frame(*ahead, at.current.frame.header.frame_bytes());
            }
            if let Err(invalid) = loaded {
                self.damage.get_or_insert_with(|| invalid.in_file(at.segment.name(), position));
                continue;
            }
            let header = &at.current.frame.header;
            if !header.is_batch_of(&part.stream) {
                self.damage.get_or_insert_with(|| open.index_mismatch_error(position, &part.stream));
                continue;
            }
            let first = header.first_log_offset;
            if first > part.upto.log_offset {
                // The other stream has it since the fork.
                *part = metadata.part(*id, part.upto.log_offset + 1);
                (at.after, at.frames) = (before, StreamFrames::new());
                continue;
            }
            if first + u64::from(header.count) <= *next_log_offset {
                continue;
            }
            let damage = self.damage.take();
            let gap = first > *next_log_offset && *next_log_offset < *end_log_offset;
            if gap && (*in_order || damage.is_some()) {
                if self.log.metadata.purge_point(*id).log_offset >= *next_log_offset {
                    at.frames.push_front(position);
                    at.after = position - 1;
                    return self.pass_purged().map_or(Ok(true), Err);
                }
                // They were lost before, and what was left of their segment was purged.
                let freed = self.log.metadata.read().any_freed_in(self.next_seq, header.first_seq);
                let due = std::mem::replace(next_log_offset, first);
                at.frames.push_front(position);
                at.after = position - 1;
                return Err(if let Some(damage) = damage {
                    damage
                } else if *thinned || freed {
                    Error::Gone { first: SeqId(self.next_seq), next: SeqId(header.first_seq) }
                } else {
                    Error::stream_offset(at.segment.name(), position, *id, LogOffset(due), LogOffset(first))
                });
            }
            *thinned = open.header.rewritten;
            at.begun = true;
            // One of another stream is read as a record of this one.
            at.current.frame.header.stream = *id;
            self.begin_frame();
            return Ok(true);
        }
    }

    /// A segment that was empty may have been replaced by one of the same base, after a failed
    /// write or by a recovery: what is read next stands in that one. Or it became a part of the one before it,
    /// together with later ones. True if it was replaced.
    fn rejoin(&mut self) -> bool {
        let Some(at) = &self.at else { return false };
        let base = at.segment.base();
        let k = self.segments.partition_point(|segment| segment.base() < base);
        let before = k.checked_sub(1).and_then(|before| self.segments.get(before));
        if before.is_some_and(|joined| joined.end_seq() > base) {
            self.at = None;
            return true;
        }
        let Some(held) = self.segments.get(k).filter(|held| !Arc::ptr_eq(held, &at.segment)) else {
            return false;
        };
        self.at = Some(SegmentPosition::begin(Arc::clone(held), self.view()));
        true
    }

    /// Whether the reader stands in the last segment there is. It then lets go of all the others: a reader
    /// may wait there for long, and what is freed meanwhile goes once no reader has it.
    fn stands_in_last_of(&mut self, newest: &[Arc<Segment>]) -> bool {
        let Some(at) = &self.at else { return false };
        let last = newest.last().is_some_and(|last| Arc::ptr_eq(last, &at.segment));
        if last && self.segments.len() > 1 {
            self.segments = Arc::new(vec![Arc::clone(&at.segment)]);
        }
        last
    }

    /// Whether a segment comes after the one the reader stands in.
    fn has_successor(&self) -> bool {
        let base = self.at.as_ref().map_or(0, |at| at.segment.base());
        self.segments.last().is_some_and(|last| last.base() > base)
    }

    /// Opens the segment's file. If it is not what its name says, the reader passes it at
    /// once, as any other damage. False if its place has to be looked up again.
    fn check_file(&mut self) -> Result<bool> {
        let Some(at) = self.at.as_mut().filter(|at| !at.lost) else { return Ok(true) };
        let first = match self.scope {
            Scope::Log => self.next_seq.max(at.segment.base()),
            Scope::Stream { .. } => at.segment.base(),
        };
        if !at.segment.has_records_from(first) {
            return Ok(true);
        }
        let open = at.open.take().map_or_else(|| at.segment.open(), Ok);
        match open {
            Ok(open) => {
                if let Scope::Stream { thinned, .. } = &mut self.scope {
                    *thinned |= open.header.rewritten;
                }
                at.open = Some(open);
                Ok(true)
            }
            Err(error @ (Error::Corrupt(_) | Error::UnsupportedVersion { .. })) => {
                at.lost = true;
                if let Scope::Stream { .. } = self.scope {
                    self.damage.get_or_insert(error);
                    return Ok(true);
                }
                self.next_seq = self.next_seq.max(at.segment.end_seq());
                self.finished = self.next_seq >= self.end_seq;
                Err(error)
            }
            Err(error) if error.is_not_found() && is_freed(&self.log, &at.segment)? => {
                at.lost = true;
                if let Scope::Log = self.scope {
                    self.next_seq = self.next_seq.max(at.segment.end_seq());
                }
                Ok(true)
            }
            // It became a part of the one before it.
            Err(error) if error.is_not_found() && self.log.is_replaced(&at.segment)? => {
                self.at = None;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// A stream that ends before the log_offset that it had reached at the last checkpoint: its
    /// last frames are damaged, or cut out. `visible` was committed before the search for them.
    fn missing_end(&mut self, visible: u64) -> Option<Error> {
        let Scope::Stream { id, next_log_offset, end_log_offset, in_order, .. } = &mut self.scope else {
            return None;
        };
        let damage = self.damage.take();
        if damage.is_some() && !*in_order {
            return damage;
        }
        let known = match &damage {
            None => self.log.metadata.hint(*id).0?,
            // What was appended since the checkpoint counts too; without damage it is all there.
            Some(_) => self.log.committed_stream(*id)?,
        };
        if self.log.metadata.purge_point(*id).log_offset >= *next_log_offset && *in_order {
            return self.pass_purged();
        }
        let missing = *next_log_offset < known.next_log_offset.min(*end_log_offset) && *in_order;
        let visible = visible.min(self.end_seq.saturating_sub(1));
        if !missing || visible < known.last_seq {
            return None;
        }
        let (id, due) = (*id, LogOffset(*next_log_offset));
        *next_log_offset = known.next_log_offset;
        self.finished |= *next_log_offset >= *end_log_offset;
        if damage.is_some() {
            return damage;
        }
        self.next_seq = self.next_seq.max(known.last_seq + 1);
        // Reading the stream's last record says what became of it.
        Some(match read_record(&self.log, SeqId(known.last_seq)) {
            Err(error) => error,
            Ok(_) => {
                let newest = LogOffset(known.next_log_offset - 1);
                let last = self.segments.last().map_or_else(String::new, |segment| segment.name().to_owned());
                let expected = format!("log_offset {due} of stream {id}, which has {newest} of them");
                Error::corrupt(last, 0, expected, "the end of the log")
            }
        })
    }

    fn view(&self) -> View {
        match self.scope {
            Scope::Log => View::sequential(),
            Scope::Stream { .. } => View::random_access(),
        }
    }

    /// The number of the segment the reader stands in, which is looked up if it stands nowhere.
    fn place(&mut self) -> Result<Option<usize>> {
        if self.at.is_none() {
            self.segments = self.log.segments();
            let next_seq = self.next_seq;
            let k = self.segments.partition_point(|segment| segment.base() <= next_seq);
            // A SeqId before the first segment was purged; reading begins with what is there.
            let Some(mut segment) = self.segments.get(k.saturating_sub(1)) else { return Ok(None) };
            if k > 0
                && !segment.has_records_from(next_seq)
                && let Some(next) = self.segments.get(k)
            {
                // What lay in between was freed.
                segment = next;
            }
            let mut at = SegmentPosition::begin(Arc::clone(segment), self.view());
            if next_seq > segment.base() {
                if !segment.has_records_from(next_seq) && matches!(self.scope, Scope::Log) {
                    return Ok(None);
                }
                at.position = None;
                if let Scope::Stream { in_order: false, .. } = self.scope
                    && segment.has_records_from(next_seq)
                    && let Ok(open) = segment.open()
                {
                    if let Ok(frame) = open.seek_frame(&mut at.view, next_seq) {
                        at.after = frame.position - 1;
                    }
                    at.open = Some(open);
                }
            }
            self.at = Some(at);
        }
        let base = self.at.as_ref().map_or(0, |at| at.segment.base());
        Ok(Some(self.segments.partition_point(|segment| segment.base() < base)))
    }

    /// Begins after what was purged. If something before was `asked` for, that is said first.
    fn after_purge(mut self, asked: bool) -> Self {
        self.first_error = self.step_over().filter(|_| asked);
        self
    }

    /// Nothing was purged since the last look.
    #[inline]
    fn is_undisturbed(&self) -> bool {
        self.log.metadata.purge_epoch() == self.purges && self.first_error.is_none()
    }

    /// The stream was purged up to the reader's place or beyond: it goes on after that.
    fn check_purges(&mut self) -> Result<()> {
        match self.first_error.take() {
            Some(error) => Err(error),
            None if self.finished || self.is_undisturbed() => Ok(()),
            None => self.pass_purged().map_or(Ok(()), Err),
        }
    }

    /// Moves past what was purged; the error if that passed over anything that was wanted.
    fn pass_purged(&mut self) -> Option<Error> {
        let read = match &self.scope {
            Scope::Log => false,
            Scope::Stream { next_log_offset, end_log_offset, .. } => {
                self.next_seq >= self.end_seq || next_log_offset >= end_log_offset
            }
        };
        if read { None } else { self.step_over() }
    }

    fn step_over(&mut self) -> Option<Error> {
        // Before the look: what is purged after it is looked up again.
        self.purges = self.log.metadata.purge_epoch();
        let purged = self.step_over_purged();
        self.look_for_fork();
        purged
    }

    /// A stream that had nothing may have records from before by now: it was forked to. They come first.
    fn look_for_fork(&mut self) {
        let Scope::Stream { id, part, next_log_offset, in_order, .. } = &mut self.scope else { return };
        if part.stream != *id {
            return;
        }
        let metadata = &self.log.metadata;
        *part = match *in_order {
            true => metadata.part(*id, *next_log_offset),
            false => metadata.part_by_seq(*id, self.next_seq),
        };
        if part.stream != *id {
            let first_seq = metadata.first_seq_hint(&part.stream);
            self.next_seq = if *in_order { first_seq } else { self.next_seq.max(first_seq) };
            self.at = None;
        }
    }

    fn step_over_purged(&mut self) -> Option<Error> {
        let Scope::Stream { id, next_log_offset, end_log_offset, in_order, .. } = &mut self.scope else {
            self.purged = PurgeCache { any: self.log.metadata.read().any_purged(), last: None };
            return None;
        };
        let Point { seq, log_offset } = self.log.metadata.purge_point(*id);
        // Only once it has read a record, or was given a log_offset, does a reader know its own.
        let passed = if *in_order { log_offset >= *next_log_offset } else { seq >= self.next_seq };
        if log_offset == 0 || !passed {
            return None;
        }
        let stream = *id;
        *next_log_offset = log_offset + 1;
        self.next_seq = self.next_seq.max(seq + 1);
        self.finished = *next_log_offset >= *end_log_offset || self.next_seq >= self.end_seq;
        // What is left of the frame at hand is still to be read.
        if let Some(SegmentPosition { view, current, .. }) = &mut self.at {
            current.skip(view, &self.scope, self.next_seq);
        }
        self.damage = None;
        Some(self.log.metadata.purged_error(stream, Point { seq, log_offset }))
    }

    /// Whether the whole-log reader passes over all of the frame it has come to, because its stream was
    /// purged; it begins after the purged part of one that was purged in part.
    #[inline]
    fn hides_frame(&mut self) -> bool {
        self.purged.any && self.is_hidden()
    }

    fn is_hidden(&mut self) -> bool {
        let Some(at) = &self.at else { return false };
        let header = &at.current.frame.header;
        let upto = match self.purged.last.filter(|(last, _)| *last == header.stream) {
            Some((_, upto)) => upto,
            None => self.log.metadata.purge_point(header.stream),
        };
        self.purged.last = Some((header.stream, upto));
        if upto.seq >= header.first_seq {
            let first_live = if self.include_inherited {
                self.log.metadata.read().live_ranges(&header.stream).first_live_in(header).unwrap_or(u64::MAX)
            } else {
                upto.seq + 1
            };
            self.next_seq = self.next_seq.max(header.next_seq().min(first_live));
        }
        self.next_seq >= header.next_seq()
    }

    /// Takes the next record of the frame at hand, if there is one and it is good.
    #[inline]
    fn take_good(&mut self) -> bool {
        let Some(SegmentPosition { view, current, .. }) = &mut self.at else { return false };
        if !current.take_good(view) {
            return false;
        }
        self.took();
        true
    }

    /// The reader has passed the frame's record before `current.next`.
    #[inline]
    fn took(&mut self) {
        let Some(SegmentPosition { current, .. }) = &self.at else { return };
        let header = &current.frame.header;
        self.next_seq = header.first_seq + current.next as u64;
        if let Scope::Stream { next_log_offset, in_order, .. } = &mut self.scope {
            *next_log_offset = header.first_log_offset + current.next as u64;
            *in_order = true;
        }
        self.finished = current.last && current.next == current.stop;
    }

    /// Takes the next record of the frame at hand; false if none of it is wanted any more.
    #[inline]
    fn next_of_frame(&mut self) -> Result<bool> {
        if self.take_good() { Ok(true) } else { self.end_or_damage() }
    }

    /// The frame at hand has no good record next: it is at its end, or one is damaged.
    fn end_or_damage(&mut self) -> Result<bool> {
        let Some(SegmentPosition { segment, view, current, .. }) = &mut self.at else { return Ok(false) };
        let Some(entry) = current.entry(view) else {
            self.finished |= current.last;
            return Ok(false);
        };
        let damaged = view.record(&current.frame, entry, current.start);
        let damaged = damaged.map_err(|invalid| invalid.in_file(segment.name(), current.frame.position));
        current.pass(entry);
        let damaged = damaged.map(|_| true);
        self.took();
        damaged
    }
}

impl SegmentPosition {
    fn begin(segment: Arc<Segment>, view: View) -> Self {
        SegmentPosition {
            segment,
            open: None,
            view,
            position: Some(DATA_START),
            frames: StreamFrames::new(),
            after: 0,
            lost: false,
            begun: false,
            current: CurrentFrame::NONE,
        }
    }

    /// Whether more may come of a segment of which something was read.
    fn is_within(&self) -> bool {
        self.begun && (self.position.is_some() || !self.frames.is_empty())
    }
}

impl Iterator for Reader {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_record().transpose()
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("next_seq", &self.next_seq).finish_non_exhaustive()
    }
}

/// A range of numbers from 1 as its first one and the first one after it.
fn bounds<T>(range: &impl RangeBounds<T>, number: impl Fn(&T) -> u64) -> (u64, u64) {
    let first = match range.start_bound() {
        Bound::Included(n) => number(n),
        Bound::Excluded(n) => number(n).saturating_add(1),
        Bound::Unbounded => 1,
    };
    let end = match range.end_bound() {
        Bound::Included(n) => number(n).saturating_add(1),
        Bound::Excluded(n) => number(n),
        Bound::Unbounded => u64::MAX,
    };
    (first.max(1), end)
}

/// What a whole-log reader knows of the purges up to its last look at their number.
#[derive(Debug, Default)]
struct PurgeCache {
    any: bool,
    /// The stream of the last frame, and up to where it was purged.
    last: Option<(StreamId, Point)>,
}

/// A frame, and how far it was read.
struct CurrentFrame {
    frame: Frame,
    /// The record to be taken next, and the first one that is not: `next < stop` while there is one.
    next: usize,
    stop: usize,
    /// The range ends at `stop`.
    last: bool,
    /// Where in the frame the next record begins.
    start: usize,
    /// Where in the frame the record taken last begins, and its bytes.
    taken: (usize, usize),
}

impl CurrentFrame {
    const NONE: CurrentFrame =
        CurrentFrame { frame: Frame::NONE, next: 0, stop: 0, last: false, start: 0, taken: (0, 0) };

    /// Before another frame is read.
    #[inline]
    fn clear(&mut self) {
        (self.next, self.stop, self.last) = (0, 0, false);
    }

    /// Begins the frame, of which something may be wanted.
    #[inline(always)]
    fn begin(&mut self, view: &View, scope: &Scope, next_seq: u64, end_seq: u64) {
        let header = &self.frame.header;
        let mut end = end_seq.saturating_sub(header.first_seq);
        if let Scope::Stream { end_log_offset, .. } = scope {
            end = end.min(end_log_offset.saturating_sub(header.first_log_offset));
        }
        self.last = end <= u64::from(header.count);
        self.stop = end.min(u64::from(header.count)) as usize;
        (self.next, self.start) = (0, header.head_bytes());
        self.skip(view, scope, next_seq);
    }

    /// Passes over the records before the one that is wanted next.
    #[inline]
    fn skip(&mut self, view: &View, scope: &Scope, next_seq: u64) {
        let skipped = scope.skipped(&self.frame, next_seq).min(self.stop as u64) as usize;
        if skipped > self.next {
            (self.next, self.start) = (skipped, view.record_start(&self.frame, skipped));
        }
    }

    /// Length and checksum of the record to be taken next.
    #[inline]
    fn entry(&self, view: &View) -> Option<RecordEntry> {
        if self.next < self.stop { view.entry(&self.frame, self.next) } else { None }
    }

    #[inline]
    fn pass(&mut self, entry: RecordEntry) {
        self.taken = (self.start, entry.len as usize);
        self.start += padded(entry.len as usize);
        self.next += 1;
    }

    #[inline]
    fn take_good(&mut self, view: &View) -> bool {
        let Some(entry) = self.entry(view) else { return false };
        let good = view.record(&self.frame, entry, self.start).is_ok();
        if good {
            self.pass(entry);
        }
        good
    }

    /// Numbers of the record wanted next, if it is in this frame and in the range.
    fn next_numbers(&self) -> Option<(u64, u64)> {
        let (header, k) = (&self.frame.header, self.next as u64);
        (self.next < self.stop).then(|| (header.first_seq + k, header.first_log_offset + k))
    }

    /// The record that was taken last; it was verified then.
    #[inline]
    fn taken<'v>(&self, view: &'v View) -> RecordRef<'v> {
        let (start, len) = self.taken;
        RecordRef::new(view, &self.frame, self.next.saturating_sub(1), view.slice(&self.frame, start, len))
    }
}

/// A reader that returns each record once for every stream that contains it.
///
/// Created by [`Reader::with_forks`].
#[derive(Debug)]
pub struct WithForks {
    reader: Reader,
    /// Copies of the current record that have not been returned yet, in reverse order.
    pending: Vec<Record>,
}

impl WithForks {
    fn new(reader: Reader) -> Self {
        WithForks { reader, pending: Vec::new() }
    }

    /// Returns the next record, or `None` at the end of the range or of the committed records.
    ///
    /// # Errors
    /// See [`Reader::next_record`].
    pub fn next_record(&mut self) -> Result<Option<Record>> {
        self.next_with(Reader::next_record)
    }

    /// Returns the next record, waiting up to `timeout` (or indefinitely) for one to be committed.
    ///
    /// # Errors
    /// See [`Reader::wait_record`].
    pub fn wait_record(&mut self, timeout: Option<Duration>) -> Result<Option<Record>> {
        let started = Instant::now();
        self.next_with(|reader| {
            reader.wait_record(timeout.map(|timeout| timeout.saturating_sub(started.elapsed())))
        })
    }

    /// Returns `true` once every record of a bounded range has been returned.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.pending.is_empty() && self.reader.is_finished()
    }

    fn next_with(&mut self, read: impl Fn(&mut Reader) -> Result<Option<Record>>) -> Result<Option<Record>> {
        if let Scope::Stream { .. } = self.reader.scope {
            return read(&mut self.reader);
        }
        while self.pending.is_empty() {
            let Some(record) = read(&mut self.reader)? else { return Ok(None) };
            let state = self.reader.log.metadata.read();
            let streams = state.streams_containing(&record.stream, record.log_offset.0);
            let copy = |stream| Record { stream, ..record.clone() };
            self.pending.extend(streams.rev().map(copy));
        }
        Ok(self.pending.pop())
    }
}

impl Iterator for WithForks {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_record().transpose()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::format::frame::{FrameHeader, entries};
    use crate::log::Log;
    use crate::log::files::segment_writer::SegmentWriter;
    use crate::options::ReadMode;
    use crate::segment::scan::Scanner;
    use crate::storage::{MemoryStorage, file_ops};
    use crate::{Batch, Options};

    const STREAM: StreamId = StreamId::from_u128(1);

    fn all(records: impl Iterator<Item = crate::Result<Record>>) -> Vec<Record> {
        records.map(|record| record.unwrap()).collect()
    }

    /// Gives the segment another file with the same frames, each of them further back.
    fn replace_file(log: &Log, segment: &Segment) {
        let old = segment.open_uncached().unwrap();
        let header = crate::format::segment_header::SegmentHeader { salt: old.salt() ^ 1, ..old.header };
        let storage = log.inner().storage();
        let file = file_ops::open(storage, old.name()).unwrap();
        let mut scanner = Scanner::new(file.as_ref(), old.name(), old.salt()).unwrap();
        let mut writer = SegmentWriter::create(storage, &header, 0).unwrap();
        for _ in 0..3 {
            writer.write_frame(&FrameHeader::witness(segment.base(), 0), [].into_iter(), &[]).unwrap();
        }
        let mut position = DATA_START;
        while let Ok(frame) = scanner.frame_at(position).unwrap() {
            let (table, body) = frame.split(scanner.frame_content(position, &frame).unwrap());
            writer.write_frame(&frame, entries(table), body).unwrap();
            position += frame.frame_bytes();
        }
        writer.finish().unwrap();
        segment.evict();
    }

    #[test]
    fn a_reader_goes_on_in_the_file_that_it_began_to_read() {
        for read_mode in [ReadMode::Mapped, ReadMode::Positioned] {
            let options = Options::new().segment_bytes(64 << 10).read_mode(read_mode);
            let log = options.open_storage(Arc::new(MemoryStorage::new())).unwrap();
            for n in 0..300_u32 {
                let batch = Batch::one(&n.to_le_bytes().repeat(200));
                log.append(StreamId::from_u128(u128::from(n % 2)), &batch).unwrap();
            }
            let (whole, stream) = (all(log.reader(..).unwrap()), all(log.stream_reader(STREAM, ..).unwrap()));
            let segments = log.inner().segments();
            assert!(segments.len() > 3);

            // Each of them stands in the middle of the second segment.
            let second = segments[1].base();
            let (seq_id, log_offset) = (SeqId(second + 5), LogOffset(second / 2 + 5));
            let readers = [
                (log.reader(..), second + 10),
                (log.reader(seq_id..), 10),
                (log.stream_reader(STREAM, ..), second / 2 + 10),
                (log.stream_reader(STREAM, log_offset..), 10),
                (log.stream_reader_by_seq_id(STREAM, seq_id..), 10),
            ];
            let begun = readers.map(|(reader, records)| {
                let mut reader = reader.unwrap();
                let read = all(reader.by_ref().take(records as usize));
                (reader, read)
            });
            for segment in &segments[..segments.len() - 1] {
                segment.store_index().unwrap();
                replace_file(&log, segment);
            }
            for (reader, mut read) in begun {
                assert!(read.last().unwrap().seq_id < SeqId(segments[2].base()));
                read.extend(all(reader));
                let expected = if read[0].stream == read[1].stream { &stream } else { &whole };
                assert_eq!(read, expected[expected.len() - read.len()..], "{read_mode:?}");
            }

            // What comes now reads the new files, to their last frame.
            assert_eq!(all(log.reader(..).unwrap()), whole);
            assert_eq!(all(log.stream_reader(STREAM, ..).unwrap()), stream);
            for record in &whole {
                assert_eq!(log.record(record.seq_id).unwrap().as_ref(), Some(record));
            }
        }
    }
}
