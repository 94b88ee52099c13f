//! The reference model of retention: which records a policy may purge, and which it must purge.
//!
//! The model does not know exact timestamps or frame sizes, so it computes both bounds from intervals.
//! Records are identified by their numbers, which increase with their SeqIds.

use std::collections::BTreeMap;
use std::time::Duration;

use stratalog::Retention;

use crate::payload::RecordId;
use crate::program::{Limits, STREAMS};
use crate::state::State;
use crate::violation::{CheckResult, Violation};

/// The time between two operations on the simulated clock, in microseconds.
pub(crate) const TICK_MICROS: i64 = 1_000_000;

/// The size of a record's payload header and table entry.
const RECORD_OVERHEAD: u64 = 16;

/// An upper bound for a batch's header, producer entry and padding, and the witness frames that follow it.
const MAX_BATCH_OVERHEAD: u64 = 256;

/// A record number or log offset for each stream.
pub(crate) type PerStream = [u64; STREAMS as usize];

impl Limits {
    pub(crate) fn to_retention(self) -> Retention {
        Retention::new()
            .max_age(self.age_micros().map(|age| Duration::from_micros(age as u64)))
            .max_stream_bytes(self.stream_bytes)
            .max_log_bytes(self.log_bytes)
    }

    /// Adds half a tick, so that no record is close to the limit.
    fn age_micros(self) -> Option<i64> {
        self.age.map(|ticks| ticks as i64 * TICK_MICROS + TICK_MICROS / 2)
    }
}

/// The boundaries and timestamps of all submitted batches.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    /// The earliest and latest possible timestamp of each batch, keyed by its first record number.
    times: BTreeMap<u64, (i64, i64)>,
    /// The highest clock reading so far. Timestamps do not follow the clock when it moves backwards.
    latest_micros: i64,
    /// Whether the clock has moved backwards, after which the log may ignore timestamps.
    pub(crate) was_rewound: bool,
    /// The newest batch and the latest possible time whenever the open log has measured ages.
    readings: Vec<(u64, i64)>,
}

impl Batches {
    pub(crate) fn add(&mut self, first_number: u64, now_micros: i64) {
        self.observe_clock(now_micros);
        // The simulated clock advances whenever it is read.
        self.times.insert(first_number, (now_micros, self.latest_micros + TICK_MICROS / 10));
    }

    pub(crate) fn observe_clock(&mut self, now_micros: i64) {
        self.latest_micros = self.latest_micros.max(now_micros);
    }

    /// Records that the log was opened. It may have lost its earlier readings, and takes a new one.
    pub(crate) fn note_open(&mut self) {
        self.readings.clear();
        self.note_reading();
    }

    /// Records that the log has noted which batches exist by now, as it does to apply an age limit.
    pub(crate) fn note_reading(&mut self) {
        let newest = self.times.last_key_value().map_or(0, |(first, _)| *first);
        self.readings.push((newest, self.latest_micros + TICK_MICROS / 10));
    }

    /// Returns the latest time from which the log may count the age of `id`.
    fn dated_by(&self, id: &RecordId, trusts_clock: bool) -> i64 {
        let (first, (_, timestamp)) = self.find(id);
        let reading = self.readings.iter().find(|(newest, _)| first <= *newest);
        // Unless an earlier session saved their ages, the existing records count as new.
        let predates_session = self.readings.first().is_some_and(|(newest, _)| first <= *newest);
        if !trusts_clock && (self.was_rewound || predates_session) {
            reading.map_or(i64::MAX, |(_, time)| timestamp.max(*time))
        } else {
            timestamp
        }
    }

    /// Returns the first record number and the timestamp bounds of the batch that contains `id`.
    fn find(&self, id: &RecordId) -> (u64, (i64, i64)) {
        let batch = self.times.range(..=id.number).next_back();
        batch.map_or((0, (i64::MIN, i64::MAX)), |(first, times)| (*first, *times))
    }

    /// Returns the last record number of the newest batch that does not fit into `limit` bytes, or 0. The
    /// newest batch always fits, and a record that occurs in several streams counts once.
    fn last_excess(&self, mut records: Vec<RecordId>, limit: u64, batch_overhead: u64) -> u64 {
        records.sort_unstable_by_key(|id| id.number);
        records.dedup();
        let mut total = 0;
        for (index, batch) in records.chunk_by(|a, b| self.find(a).0 == self.find(b).0).rev().enumerate() {
            total += batch_overhead + batch.iter().map(|id| RECORD_OVERHEAD + u64::from(id.len)).sum::<u64>();
            if total > limit && index > 0 {
                return batch[batch.len() - 1].number;
            }
        }
        0
    }
}

/// A retention policy and the records that it may have marked as expired. A record stays expired while a
/// cursor keeps it from being purged.
#[derive(Debug, Clone, Default)]
pub(crate) struct Policy {
    limits: Limits,
    past_cursors: bool,
    only_stream: Option<u64>,
    /// Whether records are dated by their timestamps alone.
    trusts_clock: bool,
    /// The last record number of each stream that may have exceeded the age or stream limit.
    expired: PerStream,
    /// The last record number that may have exceeded the log limit.
    log_expired: u64,
}

impl Policy {
    pub(crate) fn continuous(limits: Limits, past_cursors: bool) -> Self {
        Policy { limits, past_cursors, ..Policy::default() }
    }

    pub(crate) fn one_off(limits: Limits, only_stream: Option<u64>) -> Self {
        Policy { limits, only_stream, trusts_clock: true, ..Policy::default() }
    }

    pub(crate) fn measures_ages(&self) -> bool {
        self.limits.age.is_some() && !self.trusts_clock
    }

    /// Returns the log offset up to which a round that ends at `now_micros` may purge each stream.
    pub(crate) fn may_purge(&mut self, before: &State, batches: &Batches, now_micros: i64) -> PerStream {
        // Records do not become younger when the clock moves backwards.
        let now_micros = now_micros.max(batches.latest_micros);
        if let Some(limit) = self.limits.log_bytes {
            let records = (0..STREAMS).flat_map(|stream| records(before, stream)).collect();
            self.log_expired = self.log_expired.max(batches.last_excess(records, limit, MAX_BATCH_OVERHEAD));
        }
        std::array::from_fn(|index| {
            let stream = index as u64;
            let by_age = self.limits.age_micros().and_then(|age| {
                records(before, stream).filter(|id| batches.find(id).1.0 < now_micros - age).last()
            });
            // Streams are purged in chunks of up to 1/32 of the limit.
            let by_size = self.limits.stream_bytes.map_or(0, |limit| {
                batches.last_excess(records(before, stream).collect(), limit - limit / 32, MAX_BATCH_OVERHEAD)
            });
            self.expired[index] = self.expired[index].max(by_size).max(by_age.map_or(0, |id| id.number));
            self.purge_offset(before, stream, self.expired[index].max(self.log_expired))
        })
    }

    /// Checks that a successful round that began at `now_micros` left no record that it had to purge.
    pub(crate) fn check_enforced(&self, after: &State, batches: &Batches, now_micros: i64) -> CheckResult {
        let by_log_size = self.limits.log_bytes.map_or(0, |limit| {
            // Records that exceed another limit do not count, even if a cursor keeps them.
            let counted = (0..STREAMS).flat_map(|stream| {
                records(after, stream).filter(move |id| id.number > self.expired[stream as usize])
            });
            batches.last_excess(counted.collect(), limit, 0)
        });
        for stream in 0..STREAMS {
            let by_age = self.limits.age_micros().and_then(|age| {
                records(after, stream)
                    .filter(|id| batches.dated_by(id, self.trusts_clock) < now_micros - age)
                    .last()
            });
            // One chunk is not counted at the purge point, and one at the end of each inherited part.
            let by_size = self.limits.stream_bytes.map_or(0, |limit| {
                batches.last_excess(records(after, stream).collect(), limit + STREAMS * limit / 32, 0)
            });
            let last = by_log_size.max(by_size).max(by_age.map_or(0, |id| id.number));
            let required = self.purge_offset(after, stream, last);
            let purged = after.stream(stream).purged;
            if required > purged {
                let expected =
                    format!("{:?} to purge stream {stream} up to log offset {required}", self.limits);
                return Err(Violation::new("P6", expected, format!("a purge up to {purged}")));
            }
        }
        Ok(())
    }

    /// Returns the purge point of `stream` after the records up to `last_number` have expired.
    fn purge_offset(&self, state: &State, stream: u64, last_number: u64) -> u64 {
        let contents = state.stream(stream);
        let applies = self.only_stream.is_none_or(|only| only == stream);
        let expired = contents.visible().take_while(|(_, entry)| applies && entry.id.number <= last_number);
        let cursor = state.min_cursor(stream).filter(|_| !self.past_cursors).unwrap_or(u64::MAX);
        expired.last().map_or(0, |(offset, _)| offset).min(cursor).max(contents.purged)
    }
}

fn records(state: &State, stream: u64) -> impl Iterator<Item = RecordId> {
    state.stream(stream).visible().map(|(_, entry)| entry.id)
}
