//! Purges records that exceed the age or size limits of a [`Retention`] policy.
//!
//! Each round uses the segment indexes to find expired records, and then commits ordinary purge records in
//! small groups. Background rounds have a time budget and are followed by a much longer pause, which limits
//! their impact on appends. Unfinished work carries over to the next round.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::control::{Control, Point};
use crate::ids::StreamId;
use crate::log::files::SegmentStore;
use crate::log::maintenance::ages::AgeTracker;
use crate::log::maintenance::compaction::Compactor;
use crate::log::metadata::Metadata;
use crate::log::metadata::PurgePoint;
use crate::log::metadata::control_state::{ControlState, StreamPart};
use crate::log::metadata::cursors::Cursor;
use crate::log::read::lookup::{first_batch_since, purge_record};
use crate::log::read::source::RecordSource;
use crate::log::write::group_commit::Appender;
use crate::log::{deferred, lock_order};
use crate::options::{Options, Retention};
use crate::segment::{OpenSegment, Segment};
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Instant, OrderedMutex};
use crate::telemetry::{self, event};

/// The time after which a background round yields.
const ROUND_TIME_BUDGET: Duration = Duration::from_millis(20);

/// The minimum interval between rounds, as a multiple of the previous round's duration.
const PAUSE_FACTOR: u32 = 20;

/// The maximum number of purges that share a sync. Cursors cannot be created during such a commit.
const PURGES_PER_COMMIT: usize = 256;
/// The granularity of [`StreamSizes`], in chunks per `max_stream_bytes`.
const CHUNKS_PER_LIMIT: u64 = 32;

/// Retention statistics since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetentionStats {
    /// Number of records purged by retention.
    pub purged_records: u64,
    /// Number of those records that were purged before every cursor had consumed them.
    pub unconsumed_records: u64,
}

/// Enforces the log's retention policies.
#[derive(Debug)]
pub(crate) struct RetentionEnforcer {
    pub(crate) ages: AgeTracker,
    store: Arc<SegmentStore>,
    metadata: Arc<Metadata>,
    appender: Arc<Appender>,
    source: Arc<RecordSource>,
    compactor: Arc<Compactor>,
    state: OrderedMutex<RetentionState>,
    dropped: AtomicU64,
    unconsumed: AtomicU64,
}

#[derive(Debug, Default)]
struct RetentionState {
    policies: Policies,
    stream_sizes: Option<StreamSizes>,
    up_to_cursors: ExpiredRecords,
    past_cursors: ExpiredRecords,
    /// The committed watermark at the start of the previous round, if that round finished its work.
    committed: Option<u64>,
    next_round: Option<Instant>,
}

impl RetentionState {
    fn read_error(&self) -> Option<Error> {
        [&self.up_to_cursors, &self.past_cursors]
            .iter()
            .find_map(|expired| expired.skipped.read_error.clone())
    }
}

/// The policies that are applied continuously.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Policies {
    pub(crate) up_to_cursors: Retention,
    pub(crate) past_cursors: Retention,
}

impl Policies {
    /// Returns the interval between rounds, or `None` if there are no limits.
    fn check_interval(&self) -> Option<Duration> {
        [self.up_to_cursors, self.past_cursors].iter().filter_map(Retention::check_interval).min()
    }

    fn has_age_limit(&self) -> bool {
        self.up_to_cursors.max_age.or(self.past_cursors.max_age).is_some()
    }
}

impl RetentionEnforcer {
    pub(crate) fn new(
        options: &Options,
        store: &Arc<SegmentStore>,
        metadata: &Arc<Metadata>,
        appender: &Arc<Appender>,
        source: &Arc<RecordSource>,
        compactor: &Arc<Compactor>,
    ) -> Self {
        let policies = Policies {
            up_to_cursors: options.retention_up_to_cursors,
            past_cursors: options.retention_past_cursors,
        };
        RetentionEnforcer {
            ages: AgeTracker::new(store, source.is_read_only()),
            store: Arc::clone(store),
            metadata: Arc::clone(metadata),
            appender: Arc::clone(appender),
            source: Arc::new(source.without_maps()),
            compactor: Arc::clone(compactor),
            state: OrderedMutex::new(
                lock_order::RETENTION,
                RetentionState { policies, ..RetentionState::default() },
            ),
            dropped: AtomicU64::new(0),
            unconsumed: AtomicU64::new(0),
        }
    }

    /// Changes the policies, after waiting for a round that is still applying the old ones.
    pub(crate) fn update_policies(&self, update: impl FnOnce(&mut Policies)) -> Result<()> {
        self.appender.check_running()?;
        let mut state = self.state.lock();
        let mut policies = state.policies;
        update(&mut policies);
        policies.up_to_cursors.validate().and(policies.past_cursors.validate())?;
        // Records that the old policies have marked must not be purged under the new ones.
        *state = RetentionState { policies, ..RetentionState::default() };
        drop(state);
        self.appender.signals.maintenance.notify();
        Ok(())
    }

    /// Makes retention trust the system clock and the existing timestamps.
    pub(crate) fn reset_ages(&self) -> Result<()> {
        self.ages.reset()
    }

    /// Saves the ages of the records if the session `has_writes` or an age limit. A later session may be the
    /// first to need them.
    pub(crate) fn close(&self, has_writes: bool) -> Result<()> {
        let has_limit = self.state.lock().policies.has_age_limit();
        if has_writes || has_limit { self.ages.save(true) } else { Ok(()) }
    }

    /// Implements [`Log::apply_retention`](crate::Log::apply_retention).
    pub(crate) fn apply(&self, retention: &Retention, stream: Option<StreamId>) -> Result<u64> {
        self.appender.check_running()?;
        retention.validate()?;
        if stream.is_some() && retention.max_log_bytes.is_some() {
            return Err(Error::Invalid(
                "max_log_bytes cannot be applied to a single stream; use max_stream_bytes".to_owned(),
            ));
        }
        let mut round = RetentionRound {
            enforcer: self,
            past_cursors: false,
            protected_cursor: None,
            only_stream: stream,
            expired: &mut ExpiredRecords::default(),
            should_yield: &|| false,
            dropped: PurgeCounts::default(),
        };
        if let Some(age) = retention.max_age {
            // The caller asks for this purge now, and so vouches for the clock.
            let end = self.source.committed().next().0;
            let cutoff = self.store.storage().unix_micros().saturating_sub(micros(age));
            round.mark_before(first_batch_since(&self.source, cutoff)?.unwrap_or(end))?;
        }
        round.apply(&retention.max_age(None), Some(&mut StreamSizes::new(&[*retention])))?;
        let dropped = round.dropped.records;
        // An earlier purge may have been interrupted before it freed its space.
        if dropped > 0 || self.store.reserve.is_low() {
            self.compactor.reclaim_space()?;
            self.compactor.catch_up();
        }
        round.expired.skipped.read_error.take().map_or(Ok(dropped), Err)
    }

    pub(crate) fn stats(&self) -> RetentionStats {
        RetentionStats {
            purged_records: self.dropped.load(Ordering::Relaxed),
            unconsumed_records: self.unconsumed.load(Ordering::Relaxed),
        }
    }

    /// Purges all that is overdue, which a short session has had no time for.
    pub(crate) fn finish(&self) -> Result<()> {
        // The first round may only complete a scan that began before the latest appends.
        self.run(false)?;
        if self.state.lock().committed.is_none() { self.run(false) } else { Ok(()) }
    }

    /// Returns the time until the next round, or `None` if no limits are configured.
    pub(crate) fn next_run_in(&self) -> Option<Duration> {
        let state = self.state.lock();
        state.policies.check_interval()?;
        Some(state.next_round.map_or(Duration::ZERO, |next| next.saturating_duration_since(Instant::now())))
    }

    /// Runs a round. With `time_sliced`, it runs only if it is due and yields after [`ROUND_TIME_BUDGET`].
    pub(crate) fn run(&self, time_sliced: bool) -> Result<()> {
        let mut state = deferred::lock(&self.state);
        let current = state.policies;
        let Some(interval) = current.check_interval() else { return Ok(()) };
        let start = Instant::now();
        if time_sliced && state.next_round.is_some_and(|next| start < next) {
            return Ok(());
        }
        let should_yield = || {
            time_sliced
                && (start.elapsed() >= ROUND_TIME_BUDGET || self.appender.signals.maintenance.is_stopped())
        };
        let committed = self.store.watermarks.committed();
        // Sizes and cursors only change with a commit.
        let has_new_commits = state.committed != Some(committed);
        let RetentionState { stream_sizes, up_to_cursors, past_cursors, .. } = &mut *state;
        let policies =
            [(&current.up_to_cursors, up_to_cursors, false), (&current.past_cursors, past_cursors, true)];
        let stream_sizes = stream_sizes
            .get_or_insert_with(|| StreamSizes::new(&[current.up_to_cursors, current.past_cursors]));
        let mut complete = Ok(true);
        let mut any_purged = false;
        for (retention, expired, past_cursors) in policies {
            let dropped = PurgeCounts::default();
            let mut round = RetentionRound {
                enforcer: self,
                past_cursors,
                protected_cursor: retention.protected_cursor,
                only_stream: None,
                expired,
                should_yield: &should_yield,
                dropped,
            };
            let result = round.apply(retention, has_new_commits.then_some(&mut *stream_sizes));
            self.dropped.fetch_add(round.dropped.records, Ordering::Relaxed);
            self.unconsumed.fetch_add(round.dropped.unconsumed, Ordering::Relaxed);
            let records = round.dropped.records;
            let unconsumed = round.dropped.unconsumed;
            telemetry::retention_records(records);
            telemetry::unconsumed_records(unconsumed);
            if unconsumed > 0 {
                event!(
                    WARN,
                    "retention purged unconsumed records",
                    log = self.store.storage().name(),
                    records = unconsumed
                );
            } else if records > 0 {
                event!(
                    DEBUG,
                    "retention purged records",
                    log = self.store.storage().name(),
                    records = records
                );
            }
            any_purged |= round.dropped.records > 0;
            complete = complete.and_then(|complete| Ok(result? && complete));
        }
        if matches!(complete, Ok(true))
            && let Some(error) = state.read_error()
        {
            *state = RetentionState { policies: current, ..RetentionState::default() };
            complete = Err(error);
        }
        state.committed = matches!(complete, Ok(true)).then_some(committed);
        let backoff = start.elapsed() * PAUSE_FACTOR;
        state.next_round =
            start.checked_add(if matches!(complete, Ok(false)) { backoff } else { backoff.max(interval) });
        drop(state);
        // Reclaiming waits for the disk. If that counted towards the round's duration, a slow disk would
        // delay the next round and fill up.
        let reclaim_result = if any_purged { self.compactor.reclaim_space() } else { Ok(()) };
        let save_result = if current.has_age_limit() { self.ages.save(false) } else { Ok(()) };
        complete.and(reclaim_result).and(save_result)
    }
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

/// A cursor whose unconsumed records were purged by retention. See
/// [`Admin::overrun_cursors`](crate::Admin::overrun_cursors).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverrunCursor {
    /// The cursor, at the position last stored by its consumer.
    pub cursor: Cursor,
    /// The point up to which the stream has been purged.
    pub purged: PurgePoint,
    /// Number of records between the cursor and the purge point.
    pub lost_records: u64,
}

/// Implements [`Admin::overrun_cursors`](crate::Admin::overrun_cursors).
pub(crate) fn overrun_cursors(state: &ControlState) -> Vec<OverrunCursor> {
    let overrun = |(stream, name, position): (StreamId, &str, Point)| {
        let purged = state.purge_point(&stream).filter(|purged| position.seq < purged.seq)?;
        let lost_records = purged.log_offset.saturating_sub(position.log_offset);
        let cursor = Cursor::from_point(stream, name, position);
        Some(OverrunCursor { cursor, purged: PurgePoint::from_point(purged), lost_records })
    };
    state.cursors().filter_map(overrun).collect()
}

/// Records that are marked for purging. This state carries over between rounds.
#[derive(Debug, Default)]
struct ExpiredRecords {
    /// All records before this SeqId have been marked.
    marked_end: u64,
    /// The fork generation when marking last restarted. A newer generation invalidates `marked_end`.
    fork_generation: u64,
    /// Whether the previous round ran out of time.
    is_unfinished: bool,
    /// The last expired record of each stream. A cursor or the time budget may delay its purge.
    purge_points: HashMap<StreamId, Point>,
    log_size: LogSize,
    skipped: SkippedSegments,
}

/// Lets retention pass over a damaged segment, which can only make it keep more.
#[derive(Debug, Default)]
struct SkippedSegments {
    /// The last failed read. It may succeed later, so the segments have to be examined again.
    read_error: Option<Error>,
}

impl SkippedSegments {
    /// Returns the result of reading `segment`, or `None` if it is skipped.
    fn check<T>(&mut self, source: &RecordSource, segment: &Segment, result: Result<T>) -> Result<Option<T>> {
        if result.as_ref().is_err_and(Error::is_unreadable) {
            self.read_error = result.err();
            return Ok(None);
        }
        source.skip_unreadable(segment, result.map(Some))
    }
}

/// The number of records purged in a round.
#[derive(Debug, Default, Clone, Copy)]
struct PurgeCounts {
    records: u64,
    /// The records that at least one cursor had not consumed.
    unconsumed: u64,
}

/// One round of enforcing a single policy.
struct RetentionRound<'a> {
    enforcer: &'a RetentionEnforcer,
    /// Whether to purge records that a cursor has not consumed.
    past_cursors: bool,
    /// The cursor that the round may not pass even so.
    protected_cursor: Option<&'static str>,
    /// Restricts the round to one stream.
    only_stream: Option<StreamId>,
    expired: &'a mut ExpiredRecords,
    /// Returns `true` when the remaining work should be left to the next round.
    should_yield: &'a dyn Fn() -> bool,
    dropped: PurgeCounts,
}

impl RetentionRound<'_> {
    /// Marks everything but the newest `limit` live bytes for purging. Returns `false` if another round is
    /// needed.
    fn mark_by_log_size(&mut self, limit: u64) -> Result<bool> {
        let ExpiredRecords { purge_points, log_size, skipped, .. } = &mut *self.expired;
        let is_current = log_size.update(self.enforcer, limit, purge_points, skipped, self.should_yield)?;
        let cutoff = log_size.cutoff;
        Ok((cutoff <= self.expired.marked_end || self.mark_before(cutoff)?) && is_current)
    }

    /// Marks the records of `stream` up to and including `upto`.
    fn mark(&mut self, stream: StreamId, upto: Point) {
        if self.only_stream.is_none_or(|only_stream| only_stream == stream) {
            let point = self.expired.purge_points.entry(stream).or_default();
            *point = (*point).max(upto);
        }
    }

    /// Marks all records before SeqId `end`. Returns `false` if another round is needed.
    fn mark_before(&mut self, end: u64) -> Result<bool> {
        let segments = self.enforcer.store.segments();
        for segment in segments.iter().take_while(|segment| segment.base() < end) {
            if segment.end_seq() <= self.expired.marked_end {
                continue;
            }
            self.mark_in_segment(segment, end)?;
            if (self.should_yield)() {
                return Ok(self.expired.marked_end >= end);
            }
        }
        Ok(true)
    }

    /// Marks the records of `segment` before SeqId `end`, including in the forks that inherited them.
    fn mark_in_segment(&mut self, segment: &Segment, end: u64) -> Result<()> {
        let end = end.min(segment.end_seq());
        let result = segment.open_uncached().and_then(|open| {
            open.last_before(end, |stream, point| {
                self.mark(stream, point);
                let forks = self.enforcer.metadata.read().forks().descendants(&stream);
                forks.into_iter().for_each(|(fork, last)| self.mark(fork, point.min(last)));
            })
        });
        self.expired.skipped.check(&self.enforcer.source, segment, result)?;
        self.expired.marked_end = self.expired.marked_end.max(end);
        Ok(())
    }

    /// Purges the marked records, oldest first. Returns `false` if another round is needed.
    fn purge(&mut self) -> Result<bool> {
        let RetentionEnforcer { metadata, appender, source, compactor, .. } = self.enforcer;
        self.expired
            .purge_points
            .retain(|stream, upto| upto.log_offset > metadata.purge_point(*stream).log_offset);
        let can_purge = |stream: &StreamId| {
            let control_state = metadata.read();
            let limit = self.blocking_cursor(&control_state, stream);
            limit.is_none_or(|limit| limit > control_state.purge_point(stream).unwrap_or_default())
        };
        let purge_points = self.expired.purge_points.iter().filter(|(stream, _)| can_purge(stream));
        let mut purge_points: Vec<(StreamId, Point)> =
            purge_points.map(|(stream, upto)| (*stream, *upto)).collect();
        purge_points.sort_unstable_by_key(|(stream, upto)| (upto.seq, *stream));
        for (i, group) in purge_points.chunks(PURGES_PER_COMMIT).enumerate() {
            if i > 0 && (self.should_yield)() {
                return Ok(false);
            }
            let guard = metadata.locks.all();
            let mut dropped = self.dropped;
            let mut controls = Vec::with_capacity(group.len());
            for (stream, upto) in group {
                controls.extend(self.prepare_purge(*stream, *upto, &mut dropped)?);
            }
            let purged =
                controls.iter().map(|purge| source.first_unpurged(purge.stream())..=purge.point().seq);
            let purged: Vec<_> = purged.collect();
            appender.commit_controls(&controls, false)?;
            purged.into_iter().for_each(|seq_ids| compactor.note_purge(seq_ids));
            self.dropped = dropped;
            drop(guard);
        }
        Ok(true)
    }

    /// Returns the position of the slowest cursor that the round may not pass.
    fn blocking_cursor(&self, state: &ControlState, stream: &StreamId) -> Option<Point> {
        if self.past_cursors {
            state.cursor(stream, self.protected_cursor?)
        } else {
            state.slowest_cursor(stream).map(|(_, point)| point)
        }
    }

    /// Returns the purge record for `stream`, if anything can be purged, and updates `dropped`.
    fn prepare_purge(
        &self,
        stream: StreamId,
        upto: Point,
        dropped: &mut PurgeCounts,
    ) -> Result<Option<Control>> {
        let metadata = &self.enforcer.metadata;
        let slowest = metadata.read().slowest_cursor(&stream).map(|(_, point)| point);
        let lagging_cursor = slowest.filter(|slowest| slowest.seq < upto.seq);
        let limit = self.blocking_cursor(&metadata.read(), &stream);
        let control = match limit {
            Some(limit) if limit.seq < upto.seq => purge_record(&self.enforcer.source, stream, limit)?,
            _ => Some(Control::Purge { stream, upto }),
        };
        let start = metadata.purge_point(stream).log_offset;
        let end = control.as_ref().map_or(start, |control| control.point().log_offset);
        dropped.records += end.saturating_sub(start);
        let consumed = lagging_cursor.map_or(end, |slowest| slowest.log_offset);
        dropped.unconsumed += end.saturating_sub(consumed.max(start));
        Ok(control.filter(|_| end > start))
    }

    /// Enforces `retention`, or only its age limit if `sizes` is `None`. Returns `false` if another
    /// round is needed.
    fn apply(&mut self, retention: &Retention, sizes: Option<&mut StreamSizes>) -> Result<bool> {
        // A new fork may have inherited records that are marked as expired only in its source, so restart the
        // scan. Let an unfinished pass complete first, so that frequent forks cannot starve retention.
        let generation = self.enforcer.metadata.read().forks().generation();
        if self.expired.fork_generation != generation && !self.expired.is_unfinished {
            (self.expired.marked_end, self.expired.fork_generation) = (0, generation);
        }
        let mut complete = true;
        if let Some(age) = retention.max_age {
            let end = self.enforcer.ages.expired_end(&self.enforcer.source, micros(age))?;
            complete = self.mark_before(end)?;
        }
        if let Some(sizes) = sizes {
            if let Some(limit) = retention.max_stream_bytes {
                complete &= self.update_sizes(sizes)?;
                self.mark_by_stream_size(sizes, limit)?;
            }
            if let Some(limit) = retention.max_log_bytes {
                complete &= self.mark_by_log_size(limit)?;
            }
        }
        self.expired.is_unfinished = !complete;
        Ok(self.purge()? && complete && self.expired.fork_generation == generation)
    }

    /// Brings `sizes` up to date. Returns `false` if the round ended first, which leaves the sizes too low.
    fn update_sizes(&mut self, sizes: &mut StreamSizes) -> Result<bool> {
        let first_live = |stream: &StreamId| self.enforcer.metadata.read().live_ranges(stream).first_live(1);
        let segments = self.enforcer.store.segments();
        let mut complete = true;
        for segment in segments.iter() {
            if segment.is_empty() || sizes.has_counted(segment) {
                continue;
            }
            let result = segment.open_uncached().and_then(|open| sizes.count(&open, first_live));
            self.expired.skipped.check(&self.enforcer.source, segment, result)?;
            if (self.should_yield)() {
                complete = false;
                break;
            }
        }
        sizes.prune(first_live);
        Ok(complete)
    }

    /// Marks the oldest records of each stream that exceeds `limit` bytes, including those it inherited.
    fn mark_by_stream_size(&mut self, sizes: &StreamSizes, limit: u64) -> Result<()> {
        let metadata = &self.enforcer.metadata;
        let forks: Vec<_> = metadata.read().forks().fork_points().map(|(fork, _)| fork).collect();
        for stream in sizes.larger_than(limit).chain(forks) {
            let state = metadata.read();
            let purged = state.purge_point(&stream).unwrap_or_default().log_offset;
            let parts = [state.forks().parts(&stream), &[StreamPart::tail(stream)]].concat();
            drop(state);
            if let Some(last) = sizes.cutoff(&parts, purged, limit, |seq| self.tail_bytes(seq, purged + 1))? {
                self.mark(stream, last);
            }
        }
        Ok(())
    }

    /// Returns the size of the batch that contains SeqId `seq`, from `log_offset` on.
    fn tail_bytes(&mut self, seq: u64, log_offset: u64) -> Result<u64> {
        let segments = self.enforcer.store.segments();
        let Some(segment) = segments.iter().find(|segment| segment.base() <= seq && seq < segment.end_seq())
        else {
            return Ok(0);
        };
        let bytes = segment.open_uncached().and_then(|open| open.batch_tail_bytes(seq, log_offset));
        Ok(self.expired.skipped.check(&self.enforcer.source, segment, bytes)?.unwrap_or(0))
    }
}

/// Size accounting for [`Retention::max_log_bytes`].
///
/// A scan adds up live batches from newest to oldest until it reaches the limit. In this direction, data that
/// is deleted or unreadable during the scan can only make retention keep more, never less.
#[derive(Debug, Default)]
struct LogSize {
    /// Cached sizes of segments, keyed by the SeqId after the segment's last one.
    segments: BTreeMap<u64, SegmentSize>,
    /// The SeqId up to which each stream was purged when the cache was last validated.
    purged: HashMap<StreamId, u64, foldhash::fast::RandomState>,
    /// A scan that ran out of time and resumes in the next round.
    scan: Option<SizeScan>,
    /// Records before this SeqId exceed the limit.
    cutoff: u64,
}

#[derive(Debug, Clone, Copy)]
struct SegmentSize {
    base: u64,
    live_bytes: u64,
}

#[derive(Debug, Clone, Copy)]
struct SizeScan {
    /// The committed watermark when the scan began.
    committed: u64,
    /// Segments from this SeqId on have been counted.
    base: u64,
    live_bytes: u64,
}

impl LogSize {
    /// Advances the [`cutoff`](Self::cutoff) so that at most `limit` live bytes, or a single batch, follow
    /// it.
    ///
    /// Records up to a stream's `expired` point are waiting to be purged and do not count. Returns `false` if
    /// the cutoff is not up to date yet and another call is needed.
    fn update(
        &mut self,
        RetentionEnforcer { store, metadata, source, .. }: &RetentionEnforcer,
        limit: u64,
        expired: &HashMap<StreamId, Point>,
        skipped: &mut SkippedSegments,
        should_yield: &dyn Fn() -> bool,
    ) -> Result<bool> {
        let committed = store.watermarks.committed();
        // Invalidating only between scans guarantees that a scan finishes, however often streams are purged.
        let mut scan = self.scan.take().unwrap_or_else(|| {
            self.invalidate(metadata, expired);
            SizeScan { committed, base: u64::MAX, live_bytes: 0 }
        });
        let live_ranges = |stream: &StreamId| {
            let expired = |stream: &StreamId| expired.get(stream).copied().unwrap_or_default();
            metadata.read().live_ranges_after(stream, expired)
        };
        for segment in store.segments().iter().rev() {
            let base = segment.base();
            let end = segment.end_seq();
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

            let result = segment.open_uncached().and_then(|open| Ok((open.live_batches(live_ranges)?, open)));
            // After a compaction, the file may also hold batches that have already been counted.
            if source.is_replaced(segment)? {
                continue;
            }
            let Some((batches, open)) = skipped.check(source, segment, result)? else { continue };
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
    fn invalidate(&mut self, metadata: &Metadata, expired: &HashMap<StreamId, Point>) {
        let state = metadata.read();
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

/// Size accounting for [`Retention::max_stream_bytes`].
///
/// Each batch is counted once, from its segment's index. Consecutive batches of a stream are grouped into
/// chunks, which bounds the memory needed per stream.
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
            let offset = |delta| run.first_log_offset.saturating_add(delta);
            let batches_up_to = |last: u64| run.frames.partition_point(|entry| offset(entry.delta) <= last);
            let counted = batches_up_to(chunks.back().map_or(0, |chunk| chunk.last.log_offset));
            let dead = batches_up_to(first_live(&run.stream)).saturating_sub(1);

            let batches = run.frames.iter().enumerate().skip(counted.max(dead));
            let batches = batches
                .map(|(i, entry)| Ok((*entry, segment.batch_bytes(&sizes, *entry, run.frames.get(i + 1))?)));
            let mut batches = batches.collect::<Result<Vec<_>>>()?.into_iter().peekable();
            while let Some((first, mut bytes)) = batches.next() {
                let mut last = first;
                while let Some((entry, size)) =
                    batches.next_if(|(_, size)| bytes + size <= self.max_chunk_bytes)
                {
                    (last, bytes) = (entry, bytes + size);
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

    /// Returns the last record to purge so that a stream fits into `limit` bytes. The newest chunk is always
    /// kept.
    ///
    /// The stream consists of `parts` and is already purged up to log offset `purged`. For a partly purged
    /// batch, `tail_bytes` receives its last SeqId and returns the size of the records that remain.
    fn cutoff(
        &self,
        parts: &[StreamPart],
        purged: u64,
        limit: u64,
        mut tail_bytes: impl FnMut(u64) -> Result<u64>,
    ) -> Result<Option<Point>> {
        let newest_first = parts.iter().rev().flat_map(|part| {
            let chunks = self.streams.get(&part.stream).into_iter().flatten().rev();
            chunks
                .filter(|chunk| chunk.first_log_offset <= part.upto.log_offset)
                .map(|chunk| (chunk, part.upto))
        });
        let mut total = 0;
        for (i, (chunk, part_end)) in newest_first.enumerate() {
            let last = chunk.last.min(part_end);
            if last.log_offset <= purged {
                break;
            }
            // A small chunk that only partly belongs to the stream is ignored, because an estimate that is
            // too high would delete records from a stream that is within its limit.
            if chunk.first_log_offset > purged && last.log_offset == chunk.last.log_offset {
                total += chunk.bytes;
            } else if chunk.bytes > self.max_chunk_bytes {
                total += tail_bytes(last.seq)?;
            }
            if total > limit && i > 0 {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::log::Log;
    use crate::storage::MemoryStorage;
    use crate::{Batch, Maintenance, SeqId};

    fn build_log() -> Log {
        let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
        let log = options.open_storage(Arc::new(MemoryStorage::new())).unwrap();
        for n in 0..400 {
            log.stream(StreamId::from_u128(n % 7)).append(Batch::one(&[7; 2_000])).unwrap();
        }
        log.stream(StreamId::from_u128(3)).cursor("slow").advance(SeqId(4)).unwrap();
        log
    }

    /// Enforces `retention` and returns the number of remaining records and the number of rounds.
    fn enforce(retention: &Retention, unlimited_time: bool) -> (usize, u32) {
        let log = build_log();
        let mut stream_sizes = StreamSizes::new(&[*retention]);
        let mut expired = ExpiredRecords::default();
        let mut rounds = 1;
        let mut run_round = || {
            let mut round = RetentionRound {
                enforcer: &log.engine.retention,
                past_cursors: false,
                protected_cursor: None,
                only_stream: None,
                expired: &mut expired,
                should_yield: &|| !unlimited_time,
                dropped: PurgeCounts::default(),
            };
            round.apply(retention, Some(&mut stream_sizes)).unwrap()
        };
        while !run_round() {
            rounds += 1;
            assert!(rounds < 1_000, "retention did not finish");
        }
        (log.reader(..).unwrap().count(), rounds)
    }

    #[test]
    fn time_sliced_rounds_match_single_round() {
        // The cursor retains 56 of the 57 records in stream 3. Of those, 42 precede the log's newest 98.
        let log_limit = (Retention::new().max_log_bytes(200_000), 42 + 98);
        let stream_limit = (Retention::new().max_stream_bytes(40_000), 56 + 6 * 19);
        for (retention, expected) in [log_limit, stream_limit] {
            for unlimited_time in [true, false] {
                let (remaining, rounds) = enforce(&retention, unlimited_time);
                assert!(
                    (expected - 8..=expected).contains(&remaining),
                    "{remaining} records remain, expected {expected}, {retention:?}"
                );
                assert_eq!(rounds == 1, unlimited_time, "{rounds}");
            }
        }
    }

    const SOURCE: StreamId = StreamId([1; 16]);
    const FORK: StreamId = StreamId([2; 16]);

    fn point_at(log_offset: u64) -> Point {
        Point { seq: log_offset * 2, log_offset }
    }

    /// Returns the cutoff for each limit. Every chunk has 10 records and 100 bytes.
    fn cutoffs<const N: usize>(parts: &[StreamPart], purged: u64, limits: [u64; N]) -> [Option<u64>; N] {
        let chunk =
            |first_log_offset| Chunk { first_log_offset, last: point_at(first_log_offset + 9), bytes: 100 };
        let mut sizes = StreamSizes::new(&[]);
        sizes.streams.insert(SOURCE, [1, 11, 21, 31].map(chunk).into());
        sizes.streams.insert(FORK, [26, 36].map(chunk).into());
        limits.map(|limit| sizes.cutoff(parts, purged, limit, |_| Ok(0)).unwrap().map(|last| last.log_offset))
    }

    #[test]
    fn cutoff_purges_only_excess_and_keeps_newest_chunk() {
        let result = cutoffs(&[StreamPart::tail(SOURCE)], 0, [400, 399, 300, 299, 1]);
        assert_eq!(result, [None, Some(10), Some(10), Some(20), Some(30)]);
    }

    #[test]
    fn cutoff_counts_inherited_chunks() {
        let parts = [StreamPart { stream: SOURCE, upto: point_at(25) }, StreamPart::tail(FORK)];
        assert_eq!(cutoffs(&parts, 5, [300, 299, 199]), [None, Some(20), Some(35)]);
    }
}
