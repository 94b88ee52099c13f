//! Sequential readers over the whole log or a single stream.
//!
//! A [`Reader`] moves from segment to segment and follows purges. Within a segment, a [`SegmentPosition`]
//! finds the next frame, and a [`frame::CurrentFrame`] its records. If a stream's log offsets are not
//! consecutive, [`gap`] decides why.

mod frame;
mod gap;
mod position;
mod with_forks;

use std::cmp::Reverse;
use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use gap::{Cause, Evidence, Gap};
use position::SegmentPosition;
pub use with_forks::WithForks;

use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::control::Point;
use crate::format::frame::Kind;
use crate::format::{ALIGNMENT, DATA_START, FormatError};
use crate::ids::{LogOffset, SeqId, StreamId, StreamName};
use crate::log::metadata::control_state::StreamPart;
use crate::log::read::locate::locate;
use crate::log::read::lookup::read_record;
use crate::log::read::source::RecordSource;
use crate::log::read::{Record, RecordRef};
use crate::segment::{Frame, Segment, View};
use crate::sync::Instant;

/// Reads committed records in order, optionally waiting for new ones.
///
/// A reader does not queue records, so falling behind uses no extra memory. However, a reader that is idle
/// before the end of the log can prevent the disk space of purged segments from being reclaimed.
///
/// # Missing records
///
/// A reader whose range has a start never omits a record silently. It returns [`Error::Purged`] if records at
/// or after its position have been purged, and [`Error::Gone`] or [`Error::Corrupt`] if they were lost. If
/// the range also has an end, the purged records may lie beyond it. Call [`skip_purged`](Self::skip_purged)
/// to accept purges.
///
/// A range without a start begins at the oldest remaining record. A reader of one stream then still reports a
/// purge that overtakes it, whereas a reader of the whole log skips all purged records.
///
/// After most errors, the reader skips the affected records, so calling it again returns the remaining ones.
/// After [`Error::Io`], it keeps its position and retries the read. A loop that ignores errors should stop
/// on I/O errors, because they may be permanent.
///
/// # Examples
///
/// ```
/// # use stratalog::{Log, SeqId, StreamId};
/// # let dir = tempfile::tempdir()?;
/// # let log = Log::open(dir.path())?;
/// # log.stream(StreamId::from_u128(1)).append(["hello"])?;
/// for record in log.reader(SeqId(1)..)? {
///     println!("{}", record?.seq_id);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Reader {
    source: Arc<RecordSource>,
    scope: Scope,
    /// The stream, as errors identify it.
    name: Option<StreamName>,
    /// The next SeqId to return. For a stream reader, this is a lower bound.
    next_seq: u64,
    /// The exclusive end of the range.
    end_seq: u64,
    segments: Arc<Vec<Arc<Segment>>>,
    location: Option<SegmentPosition>,
    /// An error to return before the first record.
    first_error: Option<Error>,
    /// The log's purge epoch when the reader last checked for purges.
    purge_epoch: u64,
    purge_cache: PurgeCache,
    /// Purges up to this SeqId have been reported, or are not to be reported.
    accepted_purges: u64,
    /// Whether a log reader also returns purged records that a fork still contains.
    include_inherited: bool,
    finished: bool,
}

/// The records that a reader returns.
enum Scope {
    Log,
    Stream(StreamScope),
}

/// A stream reader's position in its stream.
struct StreamScope {
    id: StreamId,
    /// The stream whose frames contain the next record. For a fork, this may be an ancestor.
    part: StreamPart,
    next_log_offset: u64,
    end_log_offset: u64,
    /// Whether `next_log_offset` is exact. A reader that starts at a SeqId learns it from its first record.
    offset_known: bool,
    /// The value of `next_log_offset` when the reader last [searched](Reader::search_segments) for a record.
    searched: u64,
    evidence: Evidence,
}

impl Scope {
    /// Returns the stream if the reader may have passed corrupt frames of it.
    fn suspected_stream(&self) -> Option<StreamId> {
        let Scope::Stream(stream) = self else { return None };
        stream.evidence.suspects_corruption().then_some(stream.id)
    }

    /// Returns the number of records in `frame` that precede the reader's position.
    fn records_to_skip(&self, frame: &Frame, next_seq: u64) -> u64 {
        let by_seq = next_seq.saturating_sub(frame.header.first_seq);
        match self {
            Scope::Log => by_seq,
            Scope::Stream(StreamScope { next_log_offset, .. }) => {
                by_seq.max(next_log_offset.saturating_sub(frame.header.first_log_offset))
            }
        }
    }
}

impl Reader {
    pub(crate) fn for_log(source: Arc<RecordSource>, range: &impl RangeBounds<SeqId>) -> Self {
        let (next, end) = bounds(range, |seq| seq.0);
        let accepted_purges = if range.start_bound() == Bound::Unbounded { u64::MAX } else { 0 };
        Reader { accepted_purges, ..Self::new(source, Scope::Log, next, end) }.start_after_purge(true)
    }

    pub(crate) fn for_stream(
        source: Arc<RecordSource>,
        id: StreamId,
        range: &impl RangeBounds<LogOffset>,
    ) -> Self {
        let (next, end) = bounds(range, |offset| offset.0);
        let part = source.metadata.part(id, next);
        let scope = Scope::Stream(StreamScope {
            id,
            part,
            next_log_offset: next,
            end_log_offset: end,
            offset_known: true,
            searched: 0,
            evidence: Evidence::default(),
        });
        let first = source.metadata.first_seq_hint(&part.stream);
        Self::new(source, scope, first, u64::MAX).start_after_purge(range.start_bound() != Bound::Unbounded)
    }

    pub(crate) fn for_stream_by_seq(
        source: Arc<RecordSource>,
        id: StreamId,
        range: &impl RangeBounds<SeqId>,
    ) -> Self {
        let (next, end) = bounds(range, |seq| seq.0);
        let part = source.metadata.part_by_seq(id, next);
        let scope = Scope::Stream(StreamScope {
            id,
            part,
            next_log_offset: 1,
            end_log_offset: u64::MAX,
            offset_known: false,
            searched: 0,
            evidence: Evidence::default(),
        });
        let first = source.metadata.first_seq_hint(&part.stream);
        let reader =
            Self::new(source, scope, next, end).start_after_purge(range.start_bound() != Bound::Unbounded);
        // The hint does not cover inherited records that were purged, so it is applied after that check.
        reader.skip_to(first)
    }

    pub(crate) fn named(self, name: &StreamName) -> Self {
        Reader { name: Some(name.clone()), ..self }
    }

    fn new(source: Arc<RecordSource>, scope: Scope, next_seq: u64, end_seq: u64) -> Self {
        let segments = source.store.segments();
        Reader {
            source,
            scope,
            name: None,
            next_seq,
            end_seq,
            segments,
            location: None,
            first_error: None,
            purge_epoch: 0,
            purge_cache: PurgeCache::default(),
            accepted_purges: 0,
            include_inherited: false,
            finished: next_seq >= end_seq,
        }
    }

    /// Makes the reader skip purged records instead of returning [`Error::Purged`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Log, SeqId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// log.stream("drafts").append(["hello"])?;
    /// log.stream("orders").append(["created"])?;
    /// log.stream("drafts").delete()?;
    ///
    /// assert!(log.reader(SeqId(1)..)?.next_record().is_err());
    /// assert_eq!(log.reader(SeqId(1)..)?.skip_purged().next_record()?.unwrap().payload, "created");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn skip_purged(self) -> Self {
        Reader { accepted_purges: u64::MAX, first_error: None, ..self }
    }

    /// Converts a reader of the whole log into one that also returns the records inherited by [forks].
    ///
    /// Each record is returned once for every stream that contains it, even if the stream it was appended to
    /// has been purged or deleted. The copies are adjacent and have the same SeqId. A reader of a single
    /// stream already returns inherited records and is unaffected.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Log, LogOffset, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// let draft = StreamId::named("draft");
    /// let published = StreamId::named("published");
    /// log.stream(draft).append(["hello"])?;
    /// log.stream(draft).fork(published, LogOffset(1))?;
    /// assert_eq!(log.reader(..)?.with_forks().count(), 2);
    /// log.stream(draft).delete()?;
    /// assert_eq!(log.reader(..)?.with_forks().count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// [forks]: crate::Stream::fork
    #[must_use]
    pub fn with_forks(mut self) -> WithForks {
        self.include_inherited = true;
        WithForks::new(self)
    }

    /// Returns the next record, or `None` at the end of the range or of the committed records.
    ///
    /// # Errors
    /// * [`Error::Corrupt`] if records are corrupt. The reader continues after them.
    /// * [`Error::Purged`] if records [were purged](Reader#missing-records). The reader continues with the
    ///   remaining ones.
    /// * [`Error::Gone`] if records have been removed, for example by a repair.
    /// * [`Error::Io`] if a read fails. The next call retries it.
    pub fn next_record(&mut self) -> Result<Option<Record>> {
        Ok(self.next_ref()?.map(|record| record.to_record()))
    }

    /// Like [`next_record`](Self::next_record), but borrows the record until the next call.
    ///
    /// This avoids reference counting, which makes it the fastest way to read small records.
    ///
    /// # Examples
    ///
    /// ```
    /// # use stratalog::{Log, StreamId};
    /// # let dir = tempfile::tempdir()?;
    /// # let log = Log::open(dir.path())?;
    /// # log.stream(StreamId::from_u128(1)).append(["hello"])?;
    /// let mut reader = log.reader(..)?;
    /// let mut matches = Vec::new();
    /// let mut bytes = 0;
    /// while let Some(record) = reader.next_ref()? {
    ///     bytes += record.payload.len();
    ///     if record.payload.starts_with(b"hello") {
    ///         matches.push(record.to_record());
    ///     }
    /// }
    /// assert_eq!((matches.len(), bytes), (1, 5));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// See [`next_record`](Self::next_record).
    #[inline]
    pub fn next_ref(&mut self) -> Result<Option<RecordRef<'_>>> {
        let has_record = self.is_up_to_date() && self.try_consume()
            || self.advance().map_err(|error| self.name.iter().fold(error, Error::named))?;
        Ok(if has_record { self.current_record() } else { None })
    }

    /// Returns the next record, waiting up to `timeout` (or indefinitely) for one to be committed.
    ///
    /// Returns `None` on timeout or at the end of the range.
    ///
    /// # Errors
    /// In addition to the errors of [`next_record`](Self::next_record), returns [`Error::Closed`] if the log
    /// is closed while waiting, and [`Error::WrongProcess`] in a forked child process, which would never be woken.
    pub fn wait_record(&mut self, timeout: Option<Duration>) -> Result<Option<Record>> {
        self.source.appender.check_process()?;
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            // Load the watermark before reading, so that a concurrent commit is not missed.
            let committed = self.source.store.watermarks.committed();
            if let Some(record) = self.next_record()? {
                return Ok(Some(record));
            }
            let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if self.finished || remaining == Some(Duration::ZERO) {
                return Ok(None);
            }
            self.source.wait_for_commit(committed, remaining)?;
        }
    }

    /// Returns the SeqId and log offset of the next record, if any, without verifying its payload.
    pub(crate) fn peek_position(&mut self) -> Result<Option<(u64, u64)>> {
        loop {
            if let Some(next) = self.location.as_ref().and_then(|location| location.current.next_position()) {
                return Ok(Some(next));
            }
            self.check_purges()?;
            if self.finished || !self.next_frame()? {
                return Ok(None);
            }
        }
    }

    /// Returns `true` once the end of a bounded range has been reached. An unbounded reader never finishes.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Advances to the next record. Returns `false` if there is none.
    fn advance(&mut self) -> Result<bool> {
        self.check_purges()?;
        while !self.finished {
            if self.advance_in_frame()? {
                return Ok(true);
            }
            if self.finished || !self.next_frame()? {
                break;
            }
        }
        Ok(false)
    }

    /// Returns the record that the reader last advanced to.
    #[inline]
    fn current_record(&self) -> Option<RecordRef<'_>> {
        self.location.as_ref().map(|location| location.current.record(&location.view))
    }

    /// Loads the next frame, or returns `false` if there is none. The caller must check for purges first.
    #[inline(always)]
    fn next_frame(&mut self) -> Result<bool> {
        // Fast path: the next frame is in the current segment.
        if self.location.as_ref().is_some_and(SegmentPosition::is_in_progress)
            && self.next_frame_in_segment()?
        {
            return Ok(true);
        }
        self.next_frame_slow()
    }

    #[cold]
    fn next_frame_slow(&mut self) -> Result<bool> {
        loop {
            self.check_purges()?;
            if self.finished {
                return Ok(false);
            }
            let Some(index) = self.locate_segment()? else { return Ok(false) };
            // Load these before searching. The search then sees everything that they describe, and if the
            // segment already has a successor, it cannot grow afterwards.
            let suspected = self.scope.suspected_stream();
            let committed = suspected.and_then(|id| self.source.committed_stream(id));
            let visible = self.source.store.watermarks.committed();
            let has_next = self.segments.get(index + 1).is_some();
            if !self.open_segment()? {
                continue;
            }
            let has_frame = self.next_frame_in_segment()?;
            if has_frame || self.finished {
                return Ok(has_frame);
            }
            if has_next {
                // A stream that had records in this segment probably has some in the next one.
                let had_records = self.location.as_ref().is_some_and(|location| location.started);
                let next = if had_records { index + 1 } else { self.search_segments(index + 1) };
                let next = self.segments.get(next).cloned();
                let view = self.new_view();
                self.location = next.map(|segment| SegmentPosition::new(segment, view));
                continue;
            }
            let segments = self.source.store.segments();
            if !self.release_segments_if_at_tail(&segments) {
                self.segments = segments;
                // Indexes into the old list are stale, because earlier segments may have been freed.
                if self.reposition_if_replaced() || self.has_successor() {
                    continue;
                }
            }
            if self.scope.suspected_stream() == suspected {
                self.check_tail(visible, committed)?;
                self.finished |= self.location.as_ref().is_some_and(|at| at.segment.base() >= self.end_seq);
                return Ok(false);
            }
        }
    }

    /// Returns the index of the first segment, from `first` on, that may have the next record.
    ///
    /// If a stream's next record is unreadable, the reader has to visit every segment to find out why.
    fn search_segments(&mut self, first: usize) -> usize {
        let Scope::Stream(stream) = &mut self.scope else { return first };
        if first + 1 >= self.segments.len()
            || stream.searched == stream.next_log_offset
            || stream.evidence.suspects_corruption()
        {
            return first;
        }
        // The state is newer than the list, so any later record is in the last segment or after it.
        let state = self.source.committed_stream(stream.id).unwrap_or(StreamState::EMPTY);
        let seq = if stream.next_log_offset >= state.next_log_offset
            || !stream.offset_known && self.next_seq > state.last_seq
        {
            u64::MAX
        } else {
            // A reader that starts at a SeqId usually resumes after a record of its stream.
            let previous =
                (!stream.offset_known).then(|| read_record(&self.source, SeqId(self.next_seq - 1)));
            let log_offset = match previous {
                Some(Ok(Some(record))) if record.stream == stream.id => record.log_offset.0 + 1,
                _ => stream.next_log_offset,
            };
            // The search may fail on a segment that the reader does not need.
            locate(&self.source, stream.id, log_offset).ok().flatten().map_or(0, |found| found.seq())
        };
        stream.searched = stream.next_log_offset;
        self.segments.partition_point(|segment| segment.base() <= seq).max(first + 1) - 1
    }

    /// Loads the next frame of the current segment. Returns `false` if there is none.
    #[inline]
    fn next_frame_in_segment(&mut self) -> Result<bool> {
        match &self.scope {
            Scope::Log => self.next_log_frame(),
            Scope::Stream(_) => self.next_stream_frame(),
        }
    }

    #[inline(always)]
    fn next_log_frame(&mut self) -> Result<bool> {
        loop {
            let Some(SegmentPosition { open: Some(open), view, position, started, current, .. }) =
                &mut self.location
            else {
                return Ok(false);
            };
            let expected_seq = self.next_seq.max(open.base());
            if expected_seq >= open.end_seq().min(self.end_seq) {
                self.finished = expected_seq >= self.end_seq;
                return Ok(false);
            }
            let Some(frame_position) = *position else {
                self.seek(expected_seq)?;
                continue;
            };
            current.clear();
            let decoded = open.load_frame(view, frame_position, &mut current.frame)?;
            let header = &current.frame.header;
            if decoded.is_err() || header.first_seq > expected_seq {
                if decoded.is_err() || !open.is_compacted_gap(expected_seq, &current.frame) {
                    return self.skip_corruption(expected_seq, frame_position, decoded.err());
                }
                self.next_seq = header.first_seq.min(open.end_seq());
                if self.next_seq == open.end_seq() {
                    return Ok(false);
                }
            }
            (*position, *started) = (Some(frame_position + header.frame_bytes()), true);
            let next = header.next_seq();
            if header.kind != Kind::Batch || next <= expected_seq {
                self.next_seq = self.next_seq.max(next);
            } else if !self.skip_purged_in_frame() {
                self.begin_frame();
                return Ok(true);
            }
        }
    }

    /// Seeks to the frame that contains `expected_seq`. If it is damaged, moves to the next valid frame instead.
    #[cold]
    fn seek(&mut self, expected_seq: u64) -> Result<()> {
        let Some(SegmentPosition { open: Some(open), view, position, .. }) = &mut self.location else {
            return Ok(());
        };
        match open.seek_frame(view, expected_seq) {
            Ok(frame) => *position = Some(frame.position),
            Err(error @ Error::Io { .. }) => return Err(error),
            Err(error) => {
                let next_valid = open.next_valid_frame(view, DATA_START, expected_seq + 1)?;
                self.next_seq = next_valid.as_ref().map_or(open.end_seq(), |frame| frame.header.first_seq);
                *position = Some(next_valid.map_or(DATA_START, |frame| frame.position));
                return Err(error);
            }
        }
        Ok(())
    }

    /// Moves to the next valid frame and reports that `expected_seq` was not at `frame_position`. If that
    /// frame starts at `expected_seq`, no records are skipped.
    #[cold]
    fn skip_corruption(
        &mut self,
        expected_seq: u64,
        frame_position: u64,
        corruption: Option<FormatError>,
    ) -> Result<bool> {
        let Some(SegmentPosition { open: Some(open), view, position, current, .. }) = &mut self.location
        else {
            return Ok(false);
        };
        let next_valid = match &corruption {
            None => Some(current.frame),
            Some(_) => open.next_valid_frame(view, frame_position + ALIGNMENT, expected_seq)?,
        };
        // Stay within this segment's SeqIds, even if the frame header is wrong.
        let end = open.end_seq();
        self.next_seq =
            next_valid.as_ref().map_or(end, |frame| frame.header.first_seq.clamp(expected_seq, end));
        self.finished = self.next_seq >= self.end_seq;
        *position = Some(next_valid.as_ref().map_or(frame_position, |frame| frame.position));
        Err(open.missing_seq_error(expected_seq, frame_position, corruption, next_valid.as_ref()))
    }

    #[inline(always)]
    fn begin_frame(&mut self) {
        if let Some(SegmentPosition { view, current, .. }) = &mut self.location {
            current.begin(view, &self.scope, self.next_seq, self.end_seq);
        }
    }

    fn next_stream_frame(&mut self) -> Result<bool> {
        let Scope::Stream(stream) = &mut self.scope else { return Ok(false) };
        let Some(location) = self.location.as_mut().filter(|location| !location.unreadable) else {
            return Ok(false);
        };
        let metadata = &self.source.metadata;
        // Only the stream's next frame shows whether records before the end have been lost.
        if location.segment.base() >= self.end_seq
            && !stream.evidence.may_have_lost(metadata, self.next_seq..self.end_seq)
        {
            self.finished = true;
            return Ok(false);
        }
        if !location.load_stream_frame(stream, metadata)? {
            return Ok(false);
        }
        let header = &location.current.frame.header;
        if header.first_log_offset > stream.next_log_offset && stream.next_log_offset < stream.end_log_offset
        {
            let gap = Gap::before_frame(self.next_seq, header);
            match gap.classify(&self.source, stream, self.end_seq) {
                Ok(Cause::NothingMissing) => {}
                cause => return self.stop_at_gap(cause),
            }
        }
        stream.evidence.corruption = None;
        stream.evidence.saw_rewritten = location.open.as_ref().is_some_and(|open| open.header.rewritten);
        location.started = true;
        // Inherited records are returned with the fork's stream ID.
        location.current.frame.header.stream = stream.id;
        self.begin_frame();
        Ok(true)
    }

    /// Acts on the gap before the frame that was just loaded. The next call loads that frame again.
    #[cold]
    fn stop_at_gap(&mut self, cause: Result<Cause>) -> Result<bool> {
        let (Scope::Stream(stream), Some(location)) = (&mut self.scope, &mut self.location) else {
            return Ok(false);
        };
        let position = location.unload_stream_frame();
        let cause = cause?;
        let corruption = stream.evidence.corruption.take();
        match cause {
            Cause::NothingMissing | Cause::Purged => self.pass_purge_point().map_or(Ok(true), Err),
            Cause::LostBeyondRange => {
                self.finished = true;
                Ok(false)
            }
            Cause::Lost => {
                let header = &location.current.frame.header;
                let found = header.first_log_offset;
                let passed = self.next_seq..header.first_seq;
                let expected =
                    LogOffset(if stream.offset_known { stream.next_log_offset } else { found - 1 });
                stream.next_log_offset = found;
                // The records may have been lost earlier, in a segment that has since been freed.
                let was_removed = stream.evidence.may_have_removed(&self.source.metadata, passed.clone());
                Err(match corruption {
                    Some(corruption) => corruption,
                    None if was_removed => {
                        Error::Gone { first: SeqId(passed.start), next: SeqId(passed.end) }
                    }
                    None => Error::log_offset_mismatch(
                        location.segment.name(),
                        position,
                        stream.id,
                        expected,
                        LogOffset(found),
                    ),
                })
            }
        }
    }

    /// Repositions the reader if its segment has been replaced in the list, and returns `true` if so.
    ///
    /// A failed write or recovery can replace an empty segment with another that has the same base, and
    /// compaction can merge a segment into its predecessor.
    fn reposition_if_replaced(&mut self) -> bool {
        let Some(location) = &self.location else { return false };
        let base = location.segment.base();
        let index = self.segments.partition_point(|segment| segment.base() < base);
        let previous = index.checked_sub(1).and_then(|previous| self.segments.get(previous));
        if previous.is_some_and(|merged| merged.end_seq() > base) {
            self.location = None;
            return true;
        }
        let Some(replacement) =
            self.segments.get(index).filter(|replacement| !Arc::ptr_eq(replacement, &location.segment))
        else {
            return false;
        };
        self.location = Some(SegmentPosition::new(Arc::clone(replacement), self.new_view()));
        true
    }

    /// Returns `true` if the reader is in the last segment of `newest`, and if so releases the others.
    ///
    /// A reader can wait at the tail indefinitely and must not keep freed segments alive while it does.
    fn release_segments_if_at_tail(&mut self, newest: &[Arc<Segment>]) -> bool {
        let Some(location) = &self.location else { return false };
        let at_tail = newest.last().is_some_and(|last| Arc::ptr_eq(last, &location.segment));
        if at_tail && self.segments.len() > 1 {
            self.segments = Arc::new(vec![Arc::clone(&location.segment)]);
        }
        at_tail
    }

    /// Returns `true` if another segment follows the current one.
    fn has_successor(&self) -> bool {
        let base = self.location.as_ref().map_or(0, |location| location.segment.base());
        self.segments.last().is_some_and(|last| last.base() > base)
    }

    /// Opens the current segment's file, or marks it as unreadable so that it is skipped. Returns `false` if
    /// the reader has to look up its segment again.
    fn open_segment(&mut self) -> Result<bool> {
        let Some(location) = self.location.as_mut().filter(|location| !location.unreadable) else {
            return Ok(true);
        };
        let first = match self.scope {
            Scope::Log => self.next_seq.max(location.segment.base()),
            Scope::Stream(_) => location.segment.base(),
        };
        if !location.segment.has_records_from(first) {
            return Ok(true);
        }
        let open = location.open.take().map_or_else(|| self.source.open(&location.segment), Ok);
        match open {
            Ok(open) => {
                if let Scope::Stream(stream) = &mut self.scope {
                    stream.evidence.saw_rewritten |= open.header.rewritten;
                }
                let open = location.open.insert(open);
                Ok(!self.source.load_purges_of(open)?)
            }
            Err(error @ (Error::Corrupt(_) | Error::UnsupportedVersion { .. })) => {
                location.unreadable = true;
                if let Scope::Stream(stream) = &mut self.scope {
                    stream.evidence.corruption.get_or_insert(error);
                    return Ok(true);
                }
                self.next_seq = self.next_seq.max(location.segment.end_seq());
                self.finished = self.next_seq >= self.end_seq;
                Err(error)
            }
            Err(error) if error.is_not_found() && self.source.is_freed(&location.segment)? => {
                location.unreadable = true;
                if let Scope::Log = self.scope {
                    self.next_seq = self.next_seq.max(location.segment.end_seq());
                }
                Ok(true)
            }
            // Compaction merged the segment into its predecessor.
            Err(error) if error.is_not_found() && self.source.is_replaced(&location.segment)? => {
                self.location = None;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Fails if a stream reader has reached the end of the log without finding all of the stream's records.
    ///
    /// `visible` is the committed watermark from before the search. If the reader suspects corruption, which may
    /// also affect records appended since the last checkpoint, `committed` is the stream's state from that time.
    fn check_tail(&mut self, visible: u64, committed: Option<StreamState>) -> Result<()> {
        let Scope::Stream(stream) = &mut self.scope else { return Ok(()) };
        // A reader that does not know its log offset cannot tell whether a corrupt frame was one of its own.
        let is_blind = stream.evidence.corruption.is_some() && !stream.offset_known;
        let state = committed.or_else(|| self.source.metadata.hint(stream.id).0).filter(|_| !is_blind);
        let cause = match state {
            Some(state) => {
                Gap::at_tail(self.next_seq, visible, state).classify(&self.source, stream, self.end_seq)
            }
            None if is_blind => {
                Gap::unbounded(self.next_seq, visible).classify(&self.source, stream, self.end_seq)
            }
            None => Ok(Cause::NothingMissing),
        }?;
        let corruption = stream.evidence.corruption.take();
        match cause {
            Cause::NothingMissing => return Ok(()),
            Cause::Purged => return self.pass_purge_point().map_or(Ok(()), Err),
            Cause::LostBeyondRange => {
                self.finished = true;
                return Ok(());
            }
            Cause::Lost => {}
        }
        let Some(state) = state else { return corruption.map_or(Ok(()), Err) };
        let id = stream.id;
        let first_missing = LogOffset(stream.next_log_offset);
        stream.next_log_offset = state.next_log_offset;
        self.finished |= stream.next_log_offset >= stream.end_log_offset;
        corruption.map_or(Ok(()), Err)?;
        self.next_seq = self.next_seq.max(state.last_seq + 1);
        // A point read of the last record produces a more specific error. A fork may have inherited it.
        let newest = LogOffset(state.next_log_offset - 1);
        let inherited = self.source.metadata.inherited(id).filter(|(_, last)| last.log_offset == newest.0);
        let result = read_record(&self.source, SeqId(inherited.map_or(state.last_seq, |(_, last)| last.seq)));
        match result {
            // Of the lost SeqIds, only the stream's own end is a position in it.
            Err(Error::Gone { first, .. }) => {
                return Err(Error::Gone { first, next: SeqId(state.last_seq + 1) });
            }
            // The reader has passed the lost records, so an error that invites a retry would hide them.
            Ok(_) | Err(Error::Io { .. }) => {}
            Err(error) => return Err(error),
        }
        let last = self.segments.last().map_or_else(String::new, |segment| segment.name().to_owned());
        let expected =
            format!("log offset {first_missing} of stream {id}, which ends at log offset {newest}");
        Err(Error::corrupt(last, 0, expected, "the end of the log"))
    }

    fn new_view(&self) -> View {
        match self.scope {
            Scope::Log => View::sequential(),
            Scope::Stream(_) => View::random_access(),
        }
    }

    /// Returns the index of the current segment, first seeking to `next_seq` if the reader has no position.
    fn locate_segment(&mut self) -> Result<Option<usize>> {
        if self.location.is_none() {
            self.segments = self.source.store.segments();
            let next_seq = self.next_seq;
            let mut index = self.segments.partition_point(|segment| segment.base() <= next_seq);
            if let Scope::Stream(StreamScope { offset_known: true, .. }) = self.scope {
                index = self.search_segments(index.saturating_sub(1)) + 1;
            }
            // SeqIds before the first segment have been purged, so start at that segment.
            let Some(mut segment) = self.segments.get(index.saturating_sub(1)) else { return Ok(None) };
            if index > 0
                && !segment.has_records_from(next_seq)
                && let Some(next) = self.segments.get(index)
            {
                // `next_seq` is in a freed range between two segments.
                segment = next;
            }
            let mut location = SegmentPosition::new(Arc::clone(segment), self.new_view());
            if next_seq > segment.base() {
                if !segment.has_records_from(next_seq) && matches!(self.scope, Scope::Log) {
                    return Ok(None);
                }
                location.position = None;
                if let Scope::Stream(StreamScope { offset_known: false, .. }) = self.scope
                    && segment.has_records_from(next_seq)
                    && let Ok(open) = self.source.open(segment)
                {
                    if let Ok(frame) = open.seek_frame(&mut location.view, next_seq) {
                        location.visited_upto = frame.position - 1;
                    }
                    location.open = Some(open);
                }
            }
            self.location = Some(location);
        }
        let base = self.location.as_ref().map_or(0, |location| location.segment.base());
        Ok(Some(self.segments.partition_point(|segment| segment.base() < base)))
    }

    /// Moves a new reader past the purge point. If that skips an explicit start, the first read reports it.
    fn start_after_purge(mut self, explicit_start: bool) -> Self {
        self.first_error = self.refresh_metadata().filter(|_| explicit_start);
        self
    }

    /// Skips to a SeqId that is known not to come after the first record.
    fn skip_to(self, seq: u64) -> Self {
        Reader { next_seq: self.next_seq.max(seq), finished: self.finished || seq >= self.end_seq, ..self }
    }

    /// Returns `true` if there has been no purge since the last check and no error is pending.
    #[inline]
    fn is_up_to_date(&self) -> bool {
        self.source.metadata.purge_epoch() == self.purge_epoch && self.first_error.is_none()
    }

    /// Returns an error, and skips ahead, if a purge has overtaken the reader.
    #[inline]
    fn check_purges(&mut self) -> Result<()> {
        if self.is_up_to_date() { Ok(()) } else { self.check_purges_slow() }
    }

    #[cold]
    fn check_purges_slow(&mut self) -> Result<()> {
        self.first_error.take().map_or(Ok(()), Err)?;
        if self.finished { Ok(()) } else { self.pass_purge_point().map_or(Ok(()), Err) }
    }

    /// Skips purged records, and returns an error if any of them were in the remaining range.
    fn pass_purge_point(&mut self) -> Option<Error> {
        if self.is_at_end() { None } else { self.refresh_metadata() }
    }

    /// Returns whether a stream reader has reached the end of its range.
    fn is_at_end(&self) -> bool {
        match &self.scope {
            Scope::Log => false,
            Scope::Stream(StreamScope { next_log_offset, end_log_offset, .. }) => {
                self.next_seq >= self.end_seq || next_log_offset >= end_log_offset
            }
        }
    }

    /// Applies the purges and forks that happened since the last check.
    fn refresh_metadata(&mut self) -> Option<Error> {
        // Load the epoch first, so that a concurrent purge triggers another check.
        self.purge_epoch = self.source.metadata.purge_epoch();
        let purged = self.apply_purge_point();
        self.apply_fork();
        purged
    }

    /// Rewinds to the inherited records if the stream was empty and has since become a fork.
    fn apply_fork(&mut self) {
        let Scope::Stream(StreamScope { id, part, next_log_offset, offset_known, .. }) = &mut self.scope
        else {
            return;
        };
        if part.stream != *id {
            return;
        }
        let metadata = &self.source.metadata;
        *part = match *offset_known {
            true => metadata.part(*id, *next_log_offset),
            false => metadata.part_by_seq(*id, self.next_seq),
        };
        if part.stream != *id {
            let first_seq = metadata.first_seq_hint(&part.stream);
            self.next_seq = if *offset_known { first_seq } else { self.next_seq.max(first_seq) };
            self.location = None;
        }
    }

    fn apply_purge_point(&mut self) -> Option<Error> {
        let Scope::Stream(StreamScope {
            id, next_log_offset, end_log_offset, offset_known, evidence, ..
        }) = &mut self.scope
        else {
            self.purge_cache =
                PurgeCache { any_purged: self.source.metadata.read().any_purged(), last: None };
            return self.purged_ahead_error();
        };
        let Point { seq, log_offset } = self.source.metadata.purge_point(*id);
        // Compare SeqIds until the reader knows its log offset.
        let is_overtaken = if *offset_known { log_offset >= *next_log_offset } else { seq >= self.next_seq };
        if log_offset == 0 || !is_overtaken {
            return None;
        }
        let stream = *id;
        evidence.corruption = None;
        *next_log_offset = log_offset + 1;
        self.next_seq = self.next_seq.max(seq + 1);
        self.finished = *next_log_offset >= *end_log_offset || self.next_seq >= self.end_seq;
        // The current frame may still have live records.
        if let Some(SegmentPosition { view, current, .. }) = &mut self.location {
            current.skip(view, &self.scope, self.next_seq);
        }
        let upto = Point { seq, log_offset };
        (self.accepted_purges < u64::MAX).then(|| self.source.metadata.purged_error(stream, upto))
    }

    /// Returns an error if any stream has purged records that a log reader has yet to reach.
    fn purged_ahead_error(&mut self) -> Option<Error> {
        let first = self.next_seq.max(self.accepted_purges.saturating_add(1));
        if first >= self.end_seq {
            return None;
        }
        let metadata = &self.source.metadata;
        let mut candidates = metadata.read().purged.since(first);
        candidates.sort_unstable_by_key(|(stream, upto)| Reverse((upto.seq, *stream)));
        let (stream, upto) = candidates.into_iter().find(|(stream, upto)| {
            // A fork and a stream that skipped log offsets start with a purge point before their own records.
            let state = self.source.appender.stream(*stream);
            let first_seq = state.map_or_else(|| metadata.first_seq_hint(stream), |state| state.first_seq);
            let has_own = first_seq < upto.seq || (first_seq == upto.seq && upto.log_offset == 1);
            has_own && first_seq < self.end_seq && metadata.inherited(*stream).is_none()
        })?;
        self.accepted_purges = upto.seq;
        Some(metadata.purged_error(stream, upto))
    }

    /// Moves a log reader past the purged records of the current frame. Returns `true` if none remain.
    #[inline]
    fn skip_purged_in_frame(&mut self) -> bool {
        self.purge_cache.any_purged && self.skip_purged_in_frame_slow()
    }

    fn skip_purged_in_frame_slow(&mut self) -> bool {
        let Some(location) = &self.location else { return false };
        let header = &location.current.frame.header;
        let upto = match self.purge_cache.last.filter(|(last, _)| *last == header.stream) {
            Some((_, upto)) => upto,
            None => self.source.metadata.purge_point(header.stream),
        };
        self.purge_cache.last = Some((header.stream, upto));
        if upto.seq >= header.first_seq {
            let first_live = if self.include_inherited {
                self.source
                    .metadata
                    .read()
                    .live_ranges(&header.stream)
                    .first_live_in(header)
                    .unwrap_or(u64::MAX)
            } else {
                upto.seq + 1
            };
            self.next_seq = self.next_seq.max(header.next_seq().min(first_live));
        }
        self.next_seq >= header.next_seq()
    }

    /// Advances to the next record of the current frame, if there is one and its checksum is valid.
    #[inline]
    fn try_consume(&mut self) -> bool {
        let Some(SegmentPosition { view, current, .. }) = &mut self.location else { return false };
        if !current.try_consume(view) {
            return false;
        }
        self.update_position();
        true
    }

    /// Updates the reader's position after a record of the current frame has been consumed.
    #[inline]
    fn update_position(&mut self) {
        let Some(SegmentPosition { current, .. }) = &self.location else { return };
        let header = &current.frame.header;
        self.next_seq = header.first_seq + current.next as u64;
        if let Scope::Stream(StreamScope { next_log_offset, offset_known, .. }) = &mut self.scope {
            *next_log_offset = header.first_log_offset + current.next as u64;
            *offset_known = true;
        }
        self.finished = current.ends_range && current.next == current.stop;
    }

    /// Advances within the current frame. Returns `false` if it has no more records in the range.
    #[inline]
    fn advance_in_frame(&mut self) -> Result<bool> {
        if self.try_consume() { Ok(true) } else { self.advance_in_frame_slow() }
    }

    /// Handles the slow path, in which the frame is exhausted or its next record is corrupt.
    fn advance_in_frame_slow(&mut self) -> Result<bool> {
        let Some(SegmentPosition { segment, view, current, .. }) = &mut self.location else {
            return Ok(false);
        };
        let Some(entry) = current.entry(view) else {
            self.finished |= current.ends_range;
            return Ok(false);
        };
        let result = view.record(&current.frame, entry, current.start).map(|_| true);
        let result = result.map_err(|error| error.in_file(segment.name(), current.frame.position));
        current.consume(entry);
        self.update_position();
        result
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

/// Converts a range of one-based positions to an inclusive start and an exclusive end.
pub(crate) fn bounds<T>(range: &impl RangeBounds<T>, number: impl Fn(&T) -> u64) -> (u64, u64) {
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

/// The purge state cached by a log reader. It is valid for one purge epoch.
#[derive(Debug, Default)]
struct PurgeCache {
    any_purged: bool,
    /// The stream of the previous frame and its purge point.
    last: Option<(StreamId, Point)>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::frame::FrameHeader;
    use crate::log::Log;
    use crate::log::files::segment_writer::SegmentWriter;
    use crate::options::ReadMode;
    use crate::segment::scan::{BadBlocks, Scanner};
    use crate::storage::{MemoryStorage, file_ops};
    use crate::{Batch, Options};

    const STREAM: StreamId = StreamId::from_u128(1);

    fn read_all(records: impl Iterator<Item = crate::Result<Record>>) -> Vec<Record> {
        records.map(|record| record.unwrap()).collect()
    }

    /// Replaces the segment's file with one that has the same frames at different positions.
    fn replace_file(log: &Log, segment: &Segment) {
        let old = segment.open_uncached().unwrap();
        let header = crate::format::segment_header::SegmentHeader { salt: old.salt() ^ 1, ..old.header };
        let storage = log.engine.store.storage();
        let file = file_ops::open(storage, old.name()).unwrap();
        let mut scanner = Scanner::new(file.as_ref(), old.name(), old.salt(), BadBlocks::Fail).unwrap();
        let mut writer = SegmentWriter::create(storage, &header, 0).unwrap();
        for _ in 0..3 {
            writer.write_empty(&FrameHeader::witness(segment.base(), 0)).unwrap();
        }
        let mut position = DATA_START;
        while let Ok(frame) = scanner.frame_at(position).unwrap() {
            writer.copy_frame(&frame, scanner.frame_content(position, &frame).unwrap()).unwrap();
            position += frame.frame_bytes();
        }
        writer.finish().unwrap();
        segment.evict();
    }

    #[test]
    fn reader_continues_in_replaced_file() {
        for read_mode in [ReadMode::Mapped, ReadMode::Positioned] {
            let options = Options::new().segment_bytes(64 << 10).read_mode(read_mode);
            let log = options.open_storage(Arc::new(MemoryStorage::new())).unwrap();
            for n in 0..300_u32 {
                let batch = Batch::one(&n.to_le_bytes().repeat(200));
                log.stream(StreamId::from_u128(u128::from(n % 2))).append(&batch).unwrap();
            }
            let all_records = read_all(log.reader(..).unwrap());
            let stream = read_all(log.stream(STREAM).read(..).unwrap());
            let segments = log.engine.store.segments();
            assert!(segments.len() > 3);

            // Advance each reader to the middle of the second segment.
            let second = segments[1].base();
            let seq_id = SeqId(second + 5);
            let log_offset = LogOffset(second / 2 + 5);
            let readers = [
                (log.reader(..), second + 10),
                (log.reader(seq_id..), 10),
                (log.stream(STREAM).read(..), second / 2 + 10),
                (log.stream(STREAM).read_offsets(log_offset..), 10),
                (log.stream(STREAM).read(seq_id..), 10),
            ];
            let readers = readers.map(|(reader, records)| {
                let mut reader = reader.unwrap();
                let read = read_all(reader.by_ref().take(records as usize));
                (reader, read)
            });
            for segment in &segments[..segments.len() - 1] {
                segment.store_index().unwrap();
                replace_file(&log, segment);
            }
            for (reader, mut read) in readers {
                assert!(read.last().unwrap().seq_id < SeqId(segments[2].base()));
                read.extend(read_all(reader));
                let expected = if read[0].stream == read[1].stream { &stream } else { &all_records };
                assert_eq!(read, expected[expected.len() - read.len()..], "{read_mode:?}");
            }

            // New readers see all records in the new files.
            assert_eq!(read_all(log.reader(..).unwrap()), all_records);
            assert_eq!(read_all(log.stream(STREAM).read(..).unwrap()), stream);
            for record in &all_records {
                assert_eq!(log.record(record.seq_id).unwrap().as_ref(), Some(record));
            }
        }
    }
}
