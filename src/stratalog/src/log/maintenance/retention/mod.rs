//! Purges records that exceed the age or size limits of a [`Retention`] policy.
//!
//! A [`Round`] uses the segment indexes to find the expired records, and then commits ordinary purge records for them.
//! It remembers what it has measured, so the next one reads only what has been appended, purged or expired since.
//!
//! Rounds run to completion on a task of their own. One is due after the policy's interval, and whenever the writers
//! have filled a segment.

mod log_size;
mod round;
mod stream_sizes;

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::format::control::Point;
use crate::ids::StreamId;
use crate::log::files::SegmentStore;
use crate::log::maintenance::ages::AgeTracker;
use crate::log::maintenance::compaction::Compactor;
use crate::log::maintenance::report_error;
use crate::log::maintenance::retention::round::{Enforcement, Round};
use crate::log::maintenance::retention::stream_sizes::StreamSizes;
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::cursors::Cursor;
use crate::log::metadata::{Metadata, PurgePoint};
use crate::log::read::lookup::first_batch_since;
use crate::log::read::source::RecordSource;
use crate::log::write::group_commit::Appender;
use crate::log::{deferred, lock_order};
use crate::options::{Options, Retention};
use crate::pool::{Pool, Task};
use crate::sync::{Instant, Mutex, OrderedMutex};
use crate::telemetry::{self, event};

/// The minimum interval between rounds that no new segment has made due.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// After an error, the delay before the next attempt doubles within these limits.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Retention statistics since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetentionStats {
    /// Number of records purged by retention.
    pub purged_records: u64,
    /// Number of those records that were purged before every cursor had consumed them.
    pub unconsumed_records: u64,
}

/// The policies that are applied continuously.
#[derive(Debug, Default, Clone, Copy)]
struct Policies {
    up_to_cursors: Retention,
    past_cursors: Retention,
}

impl Policies {
    /// Returns the interval between rounds, or `None` if there are no limits.
    fn check_interval(&self) -> Option<Duration> {
        let intervals = [self.up_to_cursors.check_interval(), self.past_cursors.check_interval()];
        intervals.into_iter().flatten().min().map(|interval| interval.max(MIN_INTERVAL))
    }

    fn has_age_limit(&self) -> bool {
        self.up_to_cursors.max_age.or(self.past_cursors.max_age).is_some()
    }
}

/// The policies, and what the rounds so far have found.
#[derive(Debug)]
struct RetentionState {
    policies: Policies,
    stream_sizes: StreamSizes,
    enforcements: [Enforcement; 2],
}

impl RetentionState {
    fn new(policies: Policies) -> Self {
        let Policies { up_to_cursors, past_cursors } = policies;
        RetentionState {
            policies,
            stream_sizes: StreamSizes::new(&[up_to_cursors, past_cursors]),
            enforcements: [
                Enforcement::up_to_cursors(up_to_cursors),
                Enforcement::past_cursors(past_cursors),
            ],
        }
    }

    /// Returns the error of a segment that a round has passed over.
    fn read_error(&self) -> Option<Error> {
        self.enforcements.iter().find_map(Enforcement::read_error)
    }

    /// Makes the next round start from scratch if an earlier one could not read a segment.
    fn forget_if_incomplete(&mut self) {
        if self.read_error().is_some() {
            *self = RetentionState::new(self.policies);
        }
    }
}

/// The error of the background task, which is reported again whenever it has been retried.
#[derive(Debug)]
struct Failure {
    error: Error,
    backoff: Duration,
    retry_at: Instant,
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
    /// Runs the background rounds, so that they never delay periodic syncs, preallocation or checkpoints.
    task: Task,
    /// No other lock is acquired while one of these is held.
    stats: Mutex<RetentionStats>,
    failure: Mutex<Option<Failure>>,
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
            state: OrderedMutex::new(lock_order::RETENTION, RetentionState::new(policies)),
            task: Task::default(),
            stats: Mutex::default(),
            failure: Mutex::default(),
        }
    }

    /// Starts the background task.
    pub(crate) fn start(self: &Arc<Self>, pool: &Pool) {
        let enforcer = Arc::clone(self);
        self.task.start(pool, move || enforcer.run_task());
        if self.state.lock().policies.check_interval().is_some() {
            self.task.notify();
        }
    }

    /// Makes a background round due, because the log has grown.
    pub(crate) fn notify(&self) {
        self.task.notify();
    }

    /// Stops the background task, after waiting for its round.
    pub(crate) fn stop(&self) {
        self.task.join();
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

    pub(crate) fn stats(&self) -> RetentionStats {
        *self.stats.lock()
    }

    /// Returns the error of the last background round.
    pub(crate) fn error(&self) -> Option<Error> {
        self.failure.lock().as_ref().map(|failure| failure.error.clone())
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
        let mut expired_end = 0;
        if let Some(age) = retention.max_age {
            // The caller asks for this purge now, and so vouches for the clock.
            let end = self.source.committed().next().0;
            let cutoff = self.store.storage().unix_micros().saturating_sub(micros(age));
            expired_end = first_batch_since(&self.source, cutoff)?.unwrap_or(end);
        }
        let mut enforcement = Enforcement::up_to_cursors(*retention).only_in(stream);
        let mut round = self.round(&mut enforcement);
        round.run(expired_end, &mut StreamSizes::new(&[*retention]))?;
        let purged = round.stats.purged_records;
        // An earlier purge may have been interrupted before it freed its space.
        if purged > 0 || self.store.reserve.is_low() {
            self.compactor.reclaim_space()?;
            self.compactor.catch_up();
        }
        enforcement.read_error().map_or(Ok(purged), Err)
    }

    /// Runs a round on this thread, without waiting until it is due.
    pub(crate) fn run_now(&self) -> Result<()> {
        self.run(true)
    }

    /// Runs a background round, and returns the time until the next one.
    fn run_task(&self) -> Option<Duration> {
        self.appender.check_running().ok()?;
        // One unreadable segment must not stop the work on the others, nor make each round examine them all.
        let is_retry = self.failure.lock().as_ref().is_none_or(|failure| failure.retry_at <= Instant::now());
        let result = self.run(is_retry);
        let interval = self.state.lock().policies.check_interval();
        let Err(error) = result else {
            *self.failure.lock() = None;
            return interval;
        };
        if is_retry {
            report_error("retention", &error);
            let mut failure = self.failure.lock();
            let backoff =
                failure.as_ref().map_or(MIN_BACKOFF, |failure| MAX_BACKOFF.min(failure.backoff * 2));
            *failure = Some(Failure { error, backoff, retry_at: Instant::now() + backoff });
        }
        interval.map(|interval| interval.clamp(MIN_BACKOFF, MAX_BACKOFF))
    }

    /// Runs a round for each policy, and frees the space. With `retry_unreadable`, this includes the segments that
    /// earlier rounds could not read.
    fn run(&self, retry_unreadable: bool) -> Result<()> {
        let mut state = deferred::lock(&self.state);
        let policies = state.policies;
        if policies.check_interval().is_none() {
            return Ok(());
        }
        if retry_unreadable {
            state.forget_if_incomplete();
        }
        let purged_before = self.stats().purged_records;
        let RetentionState { stream_sizes, enforcements, .. } = &mut *state;
        let results = enforcements.each_mut().map(|enforcement| self.enforce(enforcement, stream_sizes));
        let read_result = state.read_error().map_or(Ok(()), Err);
        drop(state);
        let has_purged = self.stats().purged_records > purged_before;
        let reclaim_result = if has_purged { self.compactor.reclaim_space() } else { Ok(()) };
        let save_result = if policies.has_age_limit() { self.ages.save(false) } else { Ok(()) };
        results.into_iter().chain([read_result, reclaim_result, save_result]).collect()
    }

    /// Runs a round for one policy, and reports what it has purged even if it then fails.
    fn enforce(&self, enforcement: &mut Enforcement, stream_sizes: &mut StreamSizes) -> Result<()> {
        let max_age = enforcement.retention.max_age;
        let expired_end = max_age.map_or(Ok(0), |age| self.ages.expired_end(&self.source, micros(age)))?;
        let mut round = self.round(enforcement);
        let result = round.run(expired_end, stream_sizes);
        self.report(round.stats);
        result
    }

    fn round<'a>(&'a self, enforcement: &'a mut Enforcement) -> Round<'a> {
        let RetentionEnforcer { metadata, appender, source, compactor, .. } = self;
        Round { metadata, appender, source, compactor, enforcement, stats: RetentionStats::default() }
    }

    fn report(&self, RetentionStats { purged_records, unconsumed_records }: RetentionStats) {
        let mut stats = self.stats.lock();
        stats.purged_records += purged_records;
        stats.unconsumed_records += unconsumed_records;
        drop(stats);
        telemetry::retention_records(purged_records);
        telemetry::unconsumed_records(unconsumed_records);
        let storage = self.store.storage();
        if unconsumed_records > 0 {
            event!(
                WARN,
                "retention purged unconsumed records",
                log = storage.name(),
                records = unconsumed_records
            );
        } else if purged_records > 0 {
            event!(DEBUG, "retention purged records", log = storage.name(), records = purged_records);
        }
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
        let needed_after = state.needed_after(&stream, position);
        let purged = state.purge_point(&stream).filter(|purged| needed_after.seq < purged.seq)?;
        let lost_records = purged.log_offset.saturating_sub(needed_after.log_offset);
        let cursor = Cursor::from_point(stream, name, position);
        Some(OverrunCursor { cursor, purged: PurgePoint::from_point(purged), lost_records })
    };
    state.cursors().filter_map(overrun).collect()
}
