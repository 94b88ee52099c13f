//! Measures the age of records without trusting the system clock.
//!
//! That clock can jump, and timestamps never decrease, so one bad reading affects all later records. Ages are
//! therefore measured with the machine's uptime. Each reading notes which SeqIds have been committed since the
//! previous one, and timestamps only locate a record within such an interval. Records that no saved
//! interval covers count as new unless the owner vouches for the clock.
//!
//! The intervals are saved in a file, which snapshots include. While the log is closed, time counts in full as far as
//! both clocks confirm it. The rest is *downtime*: the machine was off, or its clock is wrong. Each opening's
//! downtime counts for at most a quarter of an age limit, so records expire on a machine that runs once a day, and a
//! clock that is years ahead leaves the recent ones alone.

use std::sync::Arc;

use crate::error::Result;
use crate::format::ages::{Ages, Interval, MAX_AGES_BYTES, MAX_INTERVALS};
use crate::log::files::SegmentStore;
use crate::log::lock_order;
use crate::log::read::lookup::first_batch_since;
use crate::log::read::source::RecordSource;
use crate::segment::names::AGES;
use crate::storage::{atomic_file, file_ops};
use crate::sync::OrderedMutex;

/// The minimum time between two saves while the log is open.
const SAVE_INTERVAL_MICROS: i64 = 60_000_000;

/// Tracks when records were committed.
#[derive(Debug)]
pub(crate) struct AgeTracker {
    store: Arc<SegmentStore>,
    /// The reading from when the log was opened.
    opened: Reading,
    is_read_only: bool,
    /// The intervals, which are loaded when an age is first needed.
    state: OrderedMutex<Option<State>>,
}

#[derive(Debug)]
struct State {
    ages: Ages,
    /// The value of [`Ages::elapsed`] at the last attempt to save.
    saved_at: Option<i64>,
}

/// The state of the log and both clocks at one moment.
#[derive(Debug, Clone, Copy)]
struct Reading {
    committed: u64,
    uptime: i64,
    unix_micros: i64,
}

impl Reading {
    fn now(store: &SegmentStore) -> Reading {
        let committed = store.watermarks.committed();
        Reading {
            committed,
            uptime: store.storage().uptime_micros(),
            unix_micros: store.storage().unix_micros(),
        }
    }

    /// Starts tracking. The existing records count as committed between the elapsed times `start` and 0.
    fn first_ages(self, start: i64) -> Ages {
        let Reading { committed, uptime, unix_micros } = self;
        let existing =
            Interval { last_seq: committed, start, end: 0, clock_offset: unix_micros, downtime: 0 };
        Ages { elapsed: 0, uptime, unix_micros, intervals: vec![existing] }
    }

    /// Adds this reading to `ages`, given that at least `micros` have passed since the previous one, and perhaps
    /// `downtime` more.
    fn add_to(self, ages: &mut Ages, micros: i64, downtime: i64) {
        let start = ages.elapsed;
        let end = ages.elapsed.saturating_add(micros.max(0));
        let clock_offset = ages.unix_micros.saturating_sub(start).min(self.unix_micros.saturating_sub(end));
        ages.elapsed = end;
        ages.uptime = self.uptime;
        ages.unix_micros = self.unix_micros;
        if downtime > 0 || ages.intervals.last().is_none_or(|last| last.last_seq < self.committed) {
            ages.intervals.push(Interval { last_seq: self.committed, start, end, clock_offset, downtime });
        }
        if ages.intervals.len() > MAX_INTERVALS {
            merge_intervals(&mut ages.intervals, end);
        }
    }
}

/// Merges the two adjacent intervals that are shortest in relation to their age.
fn merge_intervals(intervals: &mut Vec<Interval>, now: i64) {
    let mut later_downtime = 0.0;
    let costs = intervals.array_windows().enumerate().rev().map(|(index, [older, newer])| {
        let age = now as f64 - newer.end as f64 + later_downtime;
        later_downtime += newer.downtime as f64;
        (index, (newer.end as f64 - older.start as f64 + newer.downtime as f64) / (age + 1.0))
    });
    if let Some((index, _)) = costs.min_by(|a, b| a.1.total_cmp(&b.1)) {
        let older = intervals.remove(index);
        let newer = &mut intervals[index];
        newer.start = older.start;
        newer.clock_offset = newer.clock_offset.min(older.clock_offset);
        newer.downtime = newer.downtime.saturating_add(older.downtime);
    }
}

impl AgeTracker {
    pub(crate) fn new(store: &Arc<SegmentStore>, is_read_only: bool) -> Self {
        let state = OrderedMutex::new(lock_order::AGES, None);
        AgeTracker { store: Arc::clone(store), opened: Reading::now(store), is_read_only, state }
    }

    /// Returns the SeqId before which all records are more than `age_micros` old.
    pub(crate) fn expired_end(&self, source: &RecordSource, age_micros: i64) -> Result<u64> {
        let mut state = self.state.lock();
        let ages = &self.update(&mut state)?.ages;
        let mut first = 1;
        let mut downtime = 0i64;
        let mut oldest = None;
        let clock_offset = ages.unix_micros.saturating_sub(ages.elapsed);
        let mut lowest_offset = clock_offset;
        for interval in ages.intervals.iter().rev() {
            // No record is older than the system clock says.
            let counted = downtime.min(clock_offset.saturating_sub(interval.clock_offset)).max(0);
            let cutoff = ages.elapsed.saturating_sub(age_micros).saturating_add(counted);
            if interval.end < cutoff {
                first = interval.last_seq + 1;
                break;
            }
            oldest = Some((*interval, cutoff));
            // Downtime counts only as far as the clock has never gone back since, so a flapping one adds it once.
            let lasting = interval.downtime.min(lowest_offset.saturating_sub(interval.clock_offset));
            downtime = downtime.saturating_add(lasting.min(age_micros / 4).max(0));
            lowest_offset = lowest_offset.min(interval.clock_offset);
        }
        let Some((interval, cutoff)) = oldest.filter(|(interval, cutoff)| interval.start < *cutoff) else {
            return Ok(first);
        };
        drop(state);
        let by_timestamp = match first_batch_since(source, cutoff.saturating_add(interval.clock_offset)) {
            // The records expire at the latest when their whole interval does.
            Err(error) if error.is_unreadable() => return Ok(first),
            result => result?,
        };
        Ok(by_timestamp.unwrap_or(u64::MAX).min(interval.last_seq + 1).max(first))
    }

    /// Returns the time on the log's clock. It can go back if the file is lost or out of date.
    pub(crate) fn now(&self) -> Result<i64> {
        if !self.is_read_only {
            self.save(false)?;
        }
        Ok(self.update(&mut self.state.lock())?.ages.elapsed)
    }

    /// Saves the intervals. Without `force`, this does nothing shortly after the previous save.
    pub(crate) fn save(&self, force: bool) -> Result<()> {
        let mut state = self.state.lock();
        let State { ages, saved_at } = self.update(&mut state)?;
        let is_recent = saved_at.is_some_and(|at| ages.elapsed.saturating_sub(at) < SAVE_INTERVAL_MICROS);
        if is_recent && !force || self.store.watermarks.committed() == 0 {
            return Ok(());
        }
        *saved_at = Some(ages.elapsed);
        // The previous file remains valid, and a full volume must not keep retention from freeing space.
        let bytes = ages.encode(self.store.context.writer_log_id());
        let _ = atomic_file::write(self.store.storage(), AGES, &bytes);
        Ok(())
    }

    /// Returns the contents of the file for a snapshot, or `None` if the log is empty.
    pub(crate) fn encode(&self) -> Result<Option<Vec<u8>>> {
        let log_id = self.store.context.known_log_id().filter(|_| self.store.watermarks.committed() > 0);
        log_id.map(|log_id| Ok(self.update(&mut self.state.lock())?.ages.encode(log_id))).transpose()
    }

    /// Forgets the intervals, and dates the existing records by their timestamps.
    pub(crate) fn reset(&self) -> Result<()> {
        let ages = Reading::now(&self.store).first_ages(i64::MIN);
        *self.state.lock() = Some(State { ages, saved_at: None });
        self.save(true)
    }

    /// Loads the state if necessary, and adds a reading to it.
    fn update<'a>(&self, slot: &'a mut Option<State>) -> Result<&'a mut State> {
        let state = slot.take().map_or_else(|| self.load(), Ok)?;
        let state = slot.insert(state);
        let now = Reading::now(&self.store);
        let micros = now.uptime.saturating_sub(state.ages.uptime);
        now.add_to(&mut state.ages, micros, 0);
        Ok(state)
    }

    fn load(&self) -> Result<State> {
        let mut bytes = vec![0; MAX_AGES_BYTES];
        let len = file_ops::read_optional(self.store.storage(), AGES, &mut bytes)?.unwrap_or(0);
        bytes.truncate(len);
        // A read-only log takes its first reading before it has scanned the records after the checkpoint.
        let opened = if self.is_read_only { Reading::now(&self.store) } else { self.opened };
        let Some(mut ages) = Ages::decode(&bytes, self.store.context.writer_log_id()) else {
            // A log's first writer may have yet to save its intervals. It has run for no longer than the machine.
            let start = if self.is_read_only { opened.uptime.saturating_neg() } else { 0 };
            return Ok(State { ages: opened.first_ages(start), saved_at: None });
        };
        let Reading { committed, uptime, unix_micros } = opened;
        // The log may have been restored to an earlier state.
        ages.intervals.iter_mut().for_each(|interval| interval.last_seq = interval.last_seq.min(committed));
        let by_uptime = if uptime < ages.uptime { uptime } else { uptime.saturating_sub(ages.uptime) };
        let by_clock = unix_micros.saturating_sub(ages.unix_micros);
        let micros = by_uptime.min(by_clock);
        opened.add_to(&mut ages, micros, by_clock.saturating_sub(micros));
        Ok(State { ages, saved_at: None })
    }
}
