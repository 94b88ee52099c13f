//! What the log drops by itself: records that are too old, or too many.
//!
//! A round finds them by the indexes of segments and purges them as any caller would, in small groups. Rounds are
//! short, with pauses of twenty times their length: appends don't feel them. What a round leaves is the next one's.
//!
//! Size accounting for [`Retention::max_log_bytes`](crate::Retention::max_log_bytes).
//!
//! A scan adds up live batches from the newest to the oldest until it reaches the limit. In this direction, data
//! that is deleted or unreadable during the scan can only make retention keep more, never less.
//!
//! Size accounting for [`Retention::max_stream_bytes`].
//!
//! Each batch is counted once, from its segment's index. Consecutive batches of a stream are grouped into chunks
//! of at most 1/32 of the limit, which bounds the memory needed per stream.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::control::{Control, Point};
use crate::ids::StreamId;
use crate::log::inner::LogInner;
use crate::log::maintenance::reclaim;
use crate::log::metadata::control_state::StreamPart;
use crate::log::metadata::cursors::Cursor;
use crate::log::metadata::purge::{PurgePoint, purge_record};
use crate::log::read::{first_batch_since, skip_unreadable};
use crate::log::{Log, deferred, lock_order};
use crate::options::{Options, Retention};
use crate::segment::{OpenSegment, Segment};
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Instant, OrderedMutex};

/// A round that takes longer is continued by the next one.
const ROUND_TIME_BUDGET: Duration = Duration::from_millis(20);

/// The pause after a round, by its length.
const PAUSE_FACTOR: u32 = 20;

/// Between two rounds, at least: limits in bytes are checked this often, and an age so many times in its length.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECKS_PER_MAX_AGE: u32 = 64;

/// Purges that are committed together, by one sync. No cursor is made meanwhile.
const PURGES_PER_COMMIT: usize = 256;
const CHUNKS_PER_LIMIT: u64 = 32;

/// What retention dropped since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetentionStats {
    /// Records.
    pub dropped_records: u64,
    /// Of them, records that a cursor had not passed: its consumer lost them.
    pub unconsumed_records: u64,
}

#[derive(Debug)]
pub(crate) struct RetentionEnforcer {
    state: OrderedMutex<State>,
    dropped: AtomicU64,
    unapplied: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    live: Option<StreamSizes>,
    up_to_cursors: ExpiredRecords,
    past_cursors: ExpiredRecords,
    /// Up to here was committed when a round last left nothing to be done.
    committed: Option<u64>,
    /// When the next round is due.
    next: Option<Instant>,
}

impl Default for RetentionEnforcer {
    fn default() -> Self {
        RetentionEnforcer {
            state: OrderedMutex::new(lock_order::RETENTION, State::default()),
            dropped: AtomicU64::new(0),
            unapplied: AtomicU64::new(0),
        }
    }
}

impl RetentionEnforcer {
    pub(crate) fn stats(&self) -> RetentionStats {
        RetentionStats {
            dropped_records: self.dropped.load(Ordering::Relaxed),
            unconsumed_records: self.unapplied.load(Ordering::Relaxed),
        }
    }

    /// How long until a round is due; `None` if everything stays.
    pub(crate) fn next_run_in(&self, options: &Options) -> Option<Duration> {
        pause(options)?;
        let next = self.state.lock().next;
        Some(next.map_or(Duration::ZERO, |next| next.saturating_duration_since(Instant::now())))
    }

    /// Drops what is beyond the limits; `time_sliced`: if a round is due, and as much as fits in one.
    pub(crate) fn run(&self, log: &LogInner, time_sliced: bool) -> Result<()> {
        let options = &log.options;
        let Some(pause) = pause(options) else { return Ok(()) };
        let mut state = deferred::lock(&self.state);
        let begun = Instant::now();
        if time_sliced && state.next.is_some_and(|next| begun < next) {
            return Ok(());
        }
        let should_yield =
            || time_sliced && (begun.elapsed() >= ROUND_TIME_BUDGET || log.maintenance.is_stopped());
        let committed = log.watermarks.committed();
        // Without a commit no more bytes are there, and no cursor has moved.
        let is_new = state.committed != Some(committed);
        let State { live, up_to_cursors, past_cursors, .. } = &mut *state;
        let kinds = [
            (&options.retention_up_to_cursors, up_to_cursors, false),
            (&options.retention_past_cursors, past_cursors, true),
        ];
        let live = live.get_or_insert_with(|| {
            StreamSizes::new(&[options.retention_up_to_cursors, options.retention_past_cursors])
        });
        let (mut whole, mut any) = (Ok(true), false);
        for (retention, beyond, past_cursors) in kinds {
            let dropped = PurgeCounts::default();
            let mut oldest = RetentionRound {
                log,
                past_cursors,
                only: None,
                beyond,
                should_yield: &should_yield,
                dropped,
            };
            let applied = oldest.apply(retention, is_new.then_some(&mut *live));
            self.dropped.fetch_add(oldest.dropped.records, Ordering::Relaxed);
            self.unapplied.fetch_add(oldest.dropped.unapplied, Ordering::Relaxed);
            any |= oldest.dropped.records > 0;
            whole = whole.and_then(|whole| Ok(applied? && whole));
        }
        state.committed = matches!(whole, Ok(true)).then_some(committed);
        let taken = begun.elapsed() * PAUSE_FACTOR;
        state.next = begun.checked_add(if matches!(whole, Ok(false)) { taken } else { taken.max(pause) });
        drop(state);
        // This waits for the disk. Were that a part of the round, a slow disk would put off the next one, and fill up.
        let freed = if any { reclaim::reclaim_space(log) } else { Ok(()) };
        whole.and(freed)
    }
}

/// How often it is looked whether anything is beyond the limits; `None` if there are none.
fn pause(options: &Options) -> Option<Duration> {
    let kinds = [options.retention_up_to_cursors, options.retention_past_cursors];
    let of_age = kinds.iter().filter_map(|kind| kind.max_age).map(|age| age / CHECKS_PER_MAX_AGE);
    let of_bytes = kinds.iter().filter_map(|kind| kind.max_bytes()).map(|_| SIZE_CHECK_INTERVAL);
    of_age.chain(of_bytes).min()
}

/// A cursor that retention passed: its consumer lost records. See [`Log::overrun_cursors`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverrunCursor {
    /// The cursor, where its consumer left it.
    pub cursor: Cursor,
    /// Up to here its stream is purged.
    pub purged: PurgePoint,
    /// Records between the two.
    pub lost_records: u64,
}

/// Implements [`Log::overrun_cursors`].
pub(crate) fn overrun_cursors(log: &Log) -> Vec<OverrunCursor> {
    let passed = |cursor: Cursor| {
        let purged = log.purge_point(cursor.stream).filter(|purged| cursor.seq_id < purged.seq_id)?;
        let lost_records = purged.log_offset.0.saturating_sub(cursor.log_offset.0);
        Some(OverrunCursor { cursor, purged, lost_records })
    };
    log.cursors().into_iter().filter_map(passed).collect()
}

/// Implements [`Log::apply_retention`].
pub(crate) fn apply_retention(log: &Log, retention: &Retention, stream: Option<StreamId>) -> Result<u64> {
    let inner = log.inner();
    inner.appender.check_running()?;
    retention.validate()?;
    if stream.is_some() && retention.max_log_bytes.is_some() {
        return Err(Error::Invalid(
            "max_log_bytes: expected no stream, found one; use max_stream_bytes".to_owned(),
        ));
    }
    let mut oldest = RetentionRound {
        log: inner,
        past_cursors: false,
        only: stream,
        beyond: &mut ExpiredRecords::default(),
        should_yield: &|| false,
        dropped: PurgeCounts::default(),
    };
    oldest.apply(retention, Some(&mut StreamSizes::new(&[*retention])))?;
    let dropped = oldest.dropped.records;
    // An earlier purge may have been interrupted before it freed its space.
    if dropped > 0 || inner.reserve.is_low() {
        reclaim::reclaim_space(inner)?;
    }
    Ok(dropped)
}

/// What is to go.
#[derive(Debug, Default)]
struct ExpiredRecords {
    /// Everything before this SeqId, up to the places below.
    before: u64,
    /// Each stream up to here, once there is time and no cursor before it.
    places: HashMap<StreamId, Point>,
    log_size: LogSize,
}

/// What became of records.
#[derive(Debug, Default, Clone, Copy)]
struct PurgeCounts {
    records: u64,
    /// Of them, those that a cursor had not passed.
    unapplied: u64,
}

/// One look for what is to go.
struct RetentionRound<'a> {
    log: &'a LogInner,
    /// Whatever cursors say. Otherwise no purge passes one.
    past_cursors: bool,
    /// No other stream.
    only: Option<StreamId>,
    beyond: &'a mut ExpiredRecords,
    /// Then the rest is left to the next look.
    should_yield: &'a dyn Fn() -> bool,
    dropped: PurgeCounts,
}

impl RetentionRound<'_> {
    /// Marks everything but the newest `limit` live bytes for purging. Returns `false` if another round is needed.
    fn find_bytes(&mut self, limit: u64) -> Result<bool> {
        let ExpiredRecords { places, log_size, .. } = &mut *self.beyond;
        let is_current = log_size.update(self.log, limit, places, self.should_yield)?;
        let cutoff = log_size.cutoff();
        Ok((cutoff <= self.beyond.before || self.find_before(cutoff)?) && is_current)
    }

    fn looked_at(&self, segment: &Segment) -> bool {
        segment.end_seq() <= self.beyond.before
    }

    /// The stream goes up to a place.
    fn add(&mut self, stream: StreamId, upto: Point) {
        if self.only.is_none_or(|only| only == stream) {
            let place = self.beyond.places.entry(stream).or_default();
            *place = (*place).max(upto);
        }
    }

    /// Everything before SeqId `end` goes. False if a segment is left.
    fn find_before(&mut self, end: u64) -> Result<bool> {
        let segments = self.log.segments();
        for segment in segments.iter().take_while(|segment| segment.base() < end) {
            if self.looked_at(segment) {
                continue;
            }
            self.find_in(segment, end)?;
            if (self.should_yield)() {
                return Ok(self.beyond.before >= end);
            }
        }
        Ok(true)
    }

    /// Everything in a segment before SeqId `end` goes.
    fn find_in(&mut self, segment: &Segment, end: u64) -> Result<()> {
        let end = end.min(segment.end_seq());
        let found = segment.open_uncached().and_then(|open| {
            open.last_before(end, |stream, place| {
                self.add(stream, place);
                let forks = self.log.metadata.read().forks().descendants(&stream);
                forks.into_iter().for_each(|(fork, last)| self.add(fork, place.min(last)));
            })
        });
        skip_unreadable(self.log, segment, found.map(Some))?;
        self.beyond.before = self.beyond.before.max(end);
        Ok(())
    }

    /// Purges what was found, the oldest first. False if anything is left that could be purged.
    fn purge(&mut self) -> Result<bool> {
        let metadata = &self.log.metadata;
        self.beyond.places.retain(|stream, upto| upto.log_offset > metadata.purge_point(*stream).log_offset);
        let may_go = |stream: &StreamId| {
            let control_state = metadata.read();
            let least = control_state.slowest_cursor(stream).map(|(_, least)| least);
            self.past_cursors
                || least.is_none_or(|least| least > control_state.purge_point(stream).unwrap_or_default())
        };
        let places = self.beyond.places.iter().filter(|(stream, _)| may_go(stream));
        let mut places: Vec<(StreamId, Point)> = places.map(|(stream, upto)| (*stream, *upto)).collect();
        places.sort_unstable_by_key(|(stream, upto)| (upto.seq, *stream));
        for (k, together) in places.chunks(PURGES_PER_COMMIT).enumerate() {
            if k > 0 && (self.should_yield)() {
                return Ok(false);
            }
            let excluded = metadata.lock_purges();
            let mut dropped = self.dropped;
            let mut controls = Vec::with_capacity(together.len());
            for (stream, upto) in together {
                controls.extend(self.one(*stream, *upto, &mut dropped)?);
            }
            self.log.appender.commit_controls(self.log, &controls, false)?;
            self.dropped = dropped;
            drop(excluded);
        }
        Ok(true)
    }

    fn one(&self, stream: StreamId, upto: Point, dropped: &mut PurgeCounts) -> Result<Option<Control>> {
        let metadata = &self.log.metadata;
        let least = metadata.read().slowest_cursor(&stream).map(|(_, at)| at);
        let passed = least.filter(|least| least.seq < upto.seq);
        let control = match passed {
            Some(least) if !self.past_cursors => purge_record(self.log, stream, least)?,
            _ => Some(Control::Purge { stream, upto }),
        };
        let before = metadata.purge_point(stream).log_offset;
        let end = control.as_ref().map_or(before, |control| control.point().log_offset);
        dropped.records += end.saturating_sub(before);
        let applied = passed.map_or(end, |least| least.log_offset);
        dropped.unapplied += end.saturating_sub(applied.max(before));
        Ok(control.filter(|_| end > before))
    }

    /// Purges what a retention does not keep. Without `live`, only what is too old. False if something is left to be
    /// done.
    fn apply(&mut self, retention: &Retention, live: Option<&mut StreamSizes>) -> Result<bool> {
        let mut whole = true;
        if let Some(age) = retention.max_age {
            let age = i64::try_from(age.as_micros()).unwrap_or(i64::MAX);
            let oldest = self.log.storage().unix_micros().saturating_sub(age);
            let newest = self.log.watermarks.committed();
            let end = first_batch_since(self.log, oldest)?.unwrap_or(newest + 1);
            whole = self.find_before(end)?;
        }
        if let Some(sizes) = live {
            if let Some(limit) = retention.max_stream_bytes {
                whole &= self.count(sizes)?;
                self.find_streams(sizes, limit)?;
            }
            if let Some(limit) = retention.max_log_bytes {
                whole &= self.find_bytes(limit)?;
            }
        }
        Ok(self.purge()? && whole)
    }

    /// Brings `sizes` up to date. Returns `false` if the round ended first, which leaves the sizes too low.
    fn count(&self, sizes: &mut StreamSizes) -> Result<bool> {
        let first_live = |stream: &StreamId| self.log.metadata.read().live_ranges(stream).first_live(1);
        let segments = self.log.segments();
        let mut whole = true;
        for segment in segments.iter() {
            if segment.is_empty() || sizes.has_counted(segment) {
                continue;
            }
            let counted = segment.open_uncached().and_then(|open| sizes.count(&open, first_live));
            skip_unreadable(self.log, segment, counted.map(Some))?;
            if (self.should_yield)() {
                whole = false;
                break;
            }
        }
        sizes.prune(first_live);
        Ok(whole)
    }

    /// Marks the oldest records of each stream that exceeds `limit` bytes, including those it inherited.
    fn find_streams(&mut self, sizes: &StreamSizes, limit: u64) -> Result<()> {
        let metadata = &self.log.metadata;
        let forks: Vec<_> = metadata.read().forks().fork_points().map(|(fork, _)| fork).collect();
        for stream in sizes.larger_than(limit).chain(forks) {
            let state = metadata.read();
            let purged = state.purge_point(&stream).unwrap_or_default().log_offset;
            let parts = [state.forks().parts(&stream), &[StreamPart::own(stream)]].concat();
            drop(state);
            if let Some(last) = sizes.cutoff(&parts, purged, limit, |seq| self.tail_bytes(seq, purged + 1))? {
                self.add(stream, last);
            }
        }
        Ok(())
    }

    /// Returns the size of the batch that contains SeqId `seq`, from `log_offset` on.
    fn tail_bytes(&self, seq: u64, log_offset: u64) -> Result<u64> {
        let segments = self.log.segments();
        let Some(segment) = segments.iter().find(|segment| segment.base() <= seq && seq < segment.end_seq())
        else {
            return Ok(0);
        };
        let bytes = segment.open_uncached().and_then(|open| open.batch_tail_bytes(seq, log_offset));
        Ok(skip_unreadable(self.log, segment, bytes.map(Some))?.unwrap_or(0))
    }
}

/// Finds the SeqId at which the newest records that fit into the limit begin.
#[derive(Debug, Default)]
struct LogSize {
    /// Cached sizes of segments, keyed by the SeqId after the segment's last one.
    segments: BTreeMap<u64, SegmentSize>,
    /// The SeqId up to which each stream was purged when the cache was last validated.
    purged: HashMap<StreamId, u64, foldhash::fast::RandomState>,
    /// A scan that ran out of time and resumes in the next round.
    scan: Option<Scan>,
    /// Records before this SeqId exceed the limit.
    cutoff: u64,
}

#[derive(Debug, Clone, Copy)]
struct SegmentSize {
    base: u64,
    live_bytes: u64,
}

#[derive(Debug, Clone, Copy)]
struct Scan {
    /// The committed watermark when the scan began.
    committed: u64,
    /// Segments from this SeqId on have been counted.
    base: u64,
    live_bytes: u64,
}

impl LogSize {
    fn cutoff(&self) -> u64 {
        self.cutoff
    }

    /// Advances the [`cutoff`](Self::cutoff) so that at most `limit` live bytes, or a single batch, follow it.
    ///
    /// Records up to a stream's `expired` point are waiting to be purged and do not count. Returns `false` if the
    /// cutoff is not up to date yet and another call is needed.
    fn update(
        &mut self,
        log: &LogInner,
        limit: u64,
        expired: &HashMap<StreamId, Point>,
        should_yield: &dyn Fn() -> bool,
    ) -> Result<bool> {
        let committed = log.watermarks.committed();
        // Invalidating only between scans guarantees that a scan finishes, however often streams are purged.
        let mut scan = self.scan.take().unwrap_or_else(|| {
            self.invalidate(log, expired);
            Scan { committed, base: u64::MAX, live_bytes: 0 }
        });
        let wanted = |stream: &StreamId| {
            let expired = |stream: &StreamId| expired.get(stream).copied().unwrap_or_default();
            log.metadata.read().live_ranges_after(stream, expired)
        };
        for segment in log.segments().iter().rev() {
            let (base, end) = (segment.base(), segment.end_seq());
            if end > scan.base || end <= self.cutoff || segment.is_empty() {
                continue;
            }
            scan.base = base;
            if let Some(cached) = self.segments.get(&end)
                && cached.base == base
                && scan.live_bytes + cached.live_bytes <= limit
            {
                scan.live_bytes += cached.live_bytes;
                continue;
            }

            let found = segment.open_uncached().and_then(|open| Ok(Some((open.live_batches(wanted)?, open))));
            // After a compaction, the file may also hold batches that have already been counted.
            if log.is_replaced(segment)? {
                continue;
            }
            let Some((batches, open)) = skip_unreadable(log, segment, found)? else { continue };
            let live_bytes = batches.iter().map(|batch| batch.bytes).sum();
            self.evict(base, end - 1);
            self.segments.insert(end, SegmentSize { base, live_bytes });
            for batch in batches.iter().rev() {
                let is_newest = scan.live_bytes == 0;
                scan.live_bytes += batch.bytes;
                if scan.live_bytes > limit
                    && !is_newest
                    && let Some(last) = open.end_of_batch(&batch.stream, batch.entry)?
                {
                    self.cutoff = self.cutoff.max(last.seq + 1);
                    return Ok(scan.committed == committed);
                }
            }
            if should_yield() {
                self.scan = Some(scan);
                return Ok(false);
            }
        }
        Ok(scan.committed == committed)
    }

    /// Evicts the segments that were freed, or in which records were purged or expired, since the last call.
    fn invalidate(&mut self, log: &LogInner, expired: &HashMap<StreamId, Point>) {
        let state = log.metadata.read();
        self.segments.retain(|_, size| !state.is_freed(size.base));
        for (stream, point) in
            state.purge_points().chain(expired.iter().map(|(stream, point)| (*stream, *point)))
        {
            let previous = self.purged.get(&stream).copied().unwrap_or(0);
            if point.seq > previous {
                // Inherited records keep their SeqIds, so this range also covers them.
                self.evict(previous + 1, point.seq);
                self.purged.insert(stream, point.seq);
            }
        }
    }

    /// Evicts the segments that overlap the SeqIds `first..=last`.
    fn evict(&mut self, first: u64, last: u64) {
        while let Some((&end, size)) = self.segments.range(first + 1..).next()
            && size.base <= last
        {
            self.segments.remove(&end);
        }
    }
}

/// The sizes of the batches appended to each stream.
#[derive(Debug)]
struct StreamSizes {
    /// Only a chunk that consists of a single batch can exceed this size.
    max_chunk_bytes: u64,
    /// The chunks of each stream, oldest first.
    streams: HashMap<StreamId, VecDeque<Chunk>, foldhash::fast::RandomState>,
    /// Every batch before this SeqId has been counted.
    next_seq: u64,
}

/// Consecutive batches of one stream.
#[derive(Debug, Clone, Copy)]
struct Chunk {
    first_log_offset: u64,
    last: Point,
    bytes: u64,
}

impl StreamSizes {
    fn new(policies: &[Retention]) -> Self {
        let limit = policies.iter().filter_map(|policy| policy.max_stream_bytes).min().unwrap_or(u64::MAX);
        StreamSizes { max_chunk_bytes: limit / CHUNKS_PER_LIMIT, streams: HashMap::default(), next_seq: 0 }
    }

    fn has_counted(&self, segment: &Segment) -> bool {
        segment.end_seq() <= self.next_seq
    }

    /// Counts the batches of `segment` that have not been counted yet. Segments must be passed in order.
    ///
    /// `first_live` returns the first log offset in a stream's frames that any stream can still read.
    fn count(&mut self, segment: &OpenSegment, first_live: impl Fn(&StreamId) -> u64) -> Result<()> {
        let next_seq = segment.end_seq();
        let sizes = segment.batch_sizes()?;
        for run in &sizes.runs {
            // In a log with many streams, most need only one chunk.
            let chunks = self.streams.entry(run.stream).or_insert_with(|| VecDeque::with_capacity(1));
            let offset = |delta: u32| run.first_log_offset.saturating_add(delta.into());
            let batches_up_to = |last: u64| run.frames.partition_point(|place| offset(place.delta) <= last);
            let counted = batches_up_to(chunks.back().map_or(0, |chunk| chunk.last.log_offset));
            let dead = batches_up_to(first_live(&run.stream)).saturating_sub(1);

            let batches = run.frames.iter().enumerate().skip(counted.max(dead));
            let batches = batches
                .map(|(k, place)| Ok((*place, segment.batch_bytes(&sizes, *place, run.frames.get(k + 1))?)));
            let mut batches = batches.collect::<Result<Vec<_>>>()?.into_iter().peekable();
            while let Some((first, mut bytes)) = batches.next() {
                let mut last = first;
                while let Some((place, size)) =
                    batches.next_if(|(_, size)| bytes + size <= self.max_chunk_bytes)
                {
                    (last, bytes) = (place, bytes + size);
                }
                let Some(last) = segment.end_of_batch(&run.stream, last)? else { continue };
                match chunks.back_mut().filter(|chunk| chunk.bytes + bytes <= self.max_chunk_bytes) {
                    Some(chunk) => (chunk.last, chunk.bytes) = (last, chunk.bytes + bytes),
                    None => chunks.push_back(Chunk { first_log_offset: offset(first.delta), last, bytes }),
                }
            }
        }
        self.next_seq = next_seq;
        Ok(())
    }

    /// Drops the chunks that end before each stream's `first_live` log offset.
    fn prune(&mut self, first_live: impl Fn(&StreamId) -> u64) {
        self.streams.retain(|stream, chunks| {
            let first_live = first_live(stream);
            chunks.drain(..chunks.partition_point(|chunk| chunk.last.log_offset < first_live));
            !chunks.is_empty()
        });
    }

    /// Returns the streams whose own batches may exceed `limit` bytes.
    fn larger_than(&self, limit: u64) -> impl Iterator<Item = StreamId> + '_ {
        self.streams
            .iter()
            .filter(move |(_, chunks)| chunks.iter().map(|chunk| chunk.bytes).sum::<u64>() > limit)
            .map(|(stream, _)| *stream)
    }

    /// Returns the last record to purge so that a stream fits into `limit` bytes. The newest chunk is always kept.
    ///
    /// The stream consists of `parts` and is already purged up to log offset `purged`. For a partly purged batch,
    /// `tail_bytes` receives its last SeqId and returns the size of the records that remain.
    fn cutoff(
        &self,
        parts: &[StreamPart],
        purged: u64,
        limit: u64,
        tail_bytes: impl Fn(u64) -> Result<u64>,
    ) -> Result<Option<Point>> {
        let newest_first = parts.iter().rev().flat_map(|part| {
            let chunks = self.streams.get(&part.stream).into_iter().flatten().rev();
            chunks
                .filter(|chunk| chunk.first_log_offset <= part.upto.log_offset)
                .map(|chunk| (chunk, part.upto))
        });
        let mut total = 0;
        for (k, (chunk, part_end)) in newest_first.enumerate() {
            let last = chunk.last.min(part_end);
            if last.log_offset <= purged {
                break;
            }
            // A small chunk that only partly belongs to the stream is ignored, because an estimate that is too
            // high would delete records from a stream that is within its limit.
            if chunk.first_log_offset > purged && last.log_offset == chunk.last.log_offset {
                total += chunk.bytes;
            } else if chunk.bytes > self.max_chunk_bytes {
                total += tail_bytes(last.seq)?;
            }
            if total > limit && k > 0 {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::storage::MemoryStorage;
    use crate::{Batch, Maintenance, SeqId};

    fn filled() -> Log {
        let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
        let log = options.open_storage(Arc::new(MemoryStorage::new())).unwrap();
        for n in 0..400 {
            log.append(StreamId::from_u128(n % 7), &Batch::one(&[7; 2_000])).unwrap();
        }
        log.advance_cursor(StreamId::from_u128(3), "slow", SeqId(4)).unwrap();
        log
    }

    /// What is left, and how many rounds it took.
    fn drop_beyond(retention: &Retention, has_time: bool) -> (usize, u32) {
        let log = filled();
        let (mut live, mut beyond, mut rounds) =
            (StreamSizes::new(&[*retention]), ExpiredRecords::default(), 1);
        let mut round = || {
            let mut oldest = RetentionRound {
                log: log.inner(),
                past_cursors: false,
                only: None,
                beyond: &mut beyond,
                should_yield: &|| !has_time,
                dropped: PurgeCounts::default(),
            };
            oldest.apply(retention, Some(&mut live)).unwrap()
        };
        while !round() {
            rounds += 1;
            assert!(rounds < 1_000, "it never ends");
        }
        (log.reader(..).unwrap().count(), rounds)
    }

    #[test]
    fn rounds_without_time_get_as_far_as_one_that_has_it() {
        // Stream 3 has 57 records, of which one was applied. 42 of the held ones are older than the newest 98 of all.
        let of_all = (Retention::new().max_log_bytes(200_000), 42 + 98);
        let of_each = (Retention::new().max_stream_bytes(40_000), 56 + 6 * 19);
        for (retention, due) in [of_all, of_each] {
            for has_time in [true, false] {
                let (left, rounds) = drop_beyond(&retention, has_time);
                assert!((due - 8..=due).contains(&left), "{left} of {due}, {retention:?}");
                assert_eq!(rounds == 1, has_time, "{rounds}");
            }
        }
    }

    const SOURCE: StreamId = StreamId([1; 16]);

    const FORK: StreamId = StreamId([2; 16]);

    fn at(log_offset: u64) -> Point {
        Point { seq: log_offset * 2, log_offset }
    }

    /// Returns the cutoff for each limit. Every chunk has 10 records and 100 bytes.
    fn cutoffs<const N: usize>(parts: &[StreamPart], purged: u64, limits: [u64; N]) -> [Option<u64>; N] {
        let chunk = |first_log_offset| Chunk { first_log_offset, last: at(first_log_offset + 9), bytes: 100 };
        let mut sizes = StreamSizes::new(&[]);
        sizes.streams.insert(SOURCE, [1, 11, 21, 31].map(chunk).into());
        sizes.streams.insert(FORK, [26, 36].map(chunk).into());
        limits.map(|limit| sizes.cutoff(parts, purged, limit, |_| Ok(0)).unwrap().map(|last| last.log_offset))
    }

    #[test]
    fn only_the_excess_is_purged_and_the_newest_chunk_is_kept() {
        let found = cutoffs(&[StreamPart::own(SOURCE)], 0, [400, 399, 300, 299, 1]);
        assert_eq!(found, [None, Some(10), Some(10), Some(20), Some(30)]);
    }

    #[test]
    fn a_fork_counts_the_chunks_it_inherited() {
        let parts = [StreamPart { stream: SOURCE, upto: at(25) }, StreamPart::own(FORK)];
        assert_eq!(cutoffs(&parts, 5, [300, 299, 199]), [None, Some(20), Some(35)]);
    }
}
