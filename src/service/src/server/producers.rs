//! Expires the deduplication state of idle temporary producers in a log directory.
//!
//! Other producers never expire, because a forgotten one that started again would store its batches twice.
//!
//! The log stores the SeqId of each producer's last batch but not its time, and the batch may have been
//! purged. The service therefore samples the newest SeqId at regular intervals, and stores the samples in
//! an attribute.
//!
//! The clock counts only the time during which the service runs. Neither an outage, during which no client
//! can retry, nor a step of the system clock can make a producer expire early.

use std::collections::BTreeMap;
use std::time::Duration;

use stratalog::{Log, Result, SeqId, StreamId};

/// The collection that holds the samples. It has no records.
const CLOCK: StreamId = StreamId::from_u128(0x9d5c_7e31_4c0c_4b5e_8a61_d1f0_53b7_e2c4);
/// The attribute that holds the samples, each a little-endian time and SeqId.
const SAMPLES: &str = "stratalog.local.producer-clock";

/// Samples are stored only if there are more producers than this, so that an idle log stays unchanged.
const SMALL_TABLE: u64 = 256;
/// An expiry scan rewrites the producer table, so the interval between scans grows with the table: by one
/// tick per `ENTRIES_PER_TICK` producers.
const ENTRIES_PER_TICK: u64 = 1 << 16;

#[derive(Debug)]
pub(super) struct IdleProducers {
    log: Log,
    /// The newest SeqId at each time, in seconds. The last key is the current time.
    samples: BTreeMap<u64, SeqId>,
    ticks_until_scan: u64,
}

impl IdleProducers {
    pub(super) fn load(log: Log) -> Self {
        let stored = log.stream(CLOCK).attribute(SAMPLES).unwrap_or_default();
        let numbers: Vec<_> = stored.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        let pairs = numbers.as_chunks().0.iter();
        let mut samples: BTreeMap<_, _> = pairs.map(|&[time, seq_id]| (time, SeqId(seq_id))).collect();
        samples.retain(|time, _| *time < u64::from(u32::MAX));
        IdleProducers { log, samples, ticks_until_scan: 0 }
    }

    /// Advances the clock by `elapsed`, and forgets the producers whose time to live has expired.
    pub(super) fn tick(&mut self, elapsed: Duration) -> Result<()> {
        let now = self.samples.keys().next_back().unwrap_or(&0) + elapsed.as_secs();
        self.samples.entry(now).or_insert(self.log.committed());
        if self.ticks_until_scan == 0 {
            self.log.admin().forget_producers_by(|id| {
                let cutoff = id.time_to_live().and_then(|time| now.checked_sub(time.as_secs()));
                let sample = cutoff.and_then(|cutoff| self.samples.range(..=cutoff).next_back());
                sample.map_or(SeqId(0), |(_, seq_id)| *seq_id)
            })?;
        }
        let producers = self.log.stats().producers;
        self.ticks_until_scan = self.ticks_until_scan.checked_sub(1).unwrap_or(producers / ENTRIES_PER_TICK);
        self.thin(now);
        if producers <= SMALL_TABLE {
            return Ok(());
        }
        let numbers = self.samples.iter().flat_map(|(time, seq_id)| [*time, seq_id.0]);
        self.log.stream(CLOCK).set_attribute(SAMPLES, numbers.flat_map(u64::to_le_bytes).collect::<Vec<_>>())
    }

    /// Keeps the number of samples logarithmic, which delays an expiry by at most half of the time to live.
    fn thin(&mut self, now: u64) {
        let times: Vec<_> = self.samples.keys().copied().collect();
        let mut older = times.first().copied().unwrap_or(0);
        for &[time, newer] in times.array_windows().skip(1) {
            if newer - older <= (now - newer) / 2 {
                self.samples.remove(&time);
            } else {
                older = time;
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use stratalog::storage::MemoryStorage;
    use stratalog::{Batch, ProducerId};

    use super::*;

    const MINUTE: Duration = Duration::from_mins(1);

    #[test]
    fn producers_expire_on_time_despite_restarts_and_deletions() {
        let storage = MemoryStorage::new();
        let stream = testkit::stream(1);
        let mut written = Vec::new();
        for minute in 0..70u32 {
            let log = testkit::open(&testkit::manual_options(), &storage);
            let mut ids = [2, 30].map(|minutes| ProducerId::temporary(minutes * MINUTE)).to_vec();
            if minute == 0 {
                ids.push(ProducerId::from_u128(1));
                ids.extend((0..SMALL_TABLE).map(|_| ProducerId::temporary(1_000 * MINUTE)));
            }
            for id in ids {
                log.stream(stream).append(Batch::one(b"a").producer(id, 1)).unwrap();
                written.push((id, minute));
            }
            log.stream(stream).delete().unwrap();
            IdleProducers::load(log.clone()).tick(MINUTE).unwrap();
            for (id, written_at) in &written {
                let age = (minute - written_at) * MINUTE;
                let limit = id.time_to_live().unwrap_or(Duration::MAX / 3);
                match log.last_sequence(*id).unwrap() {
                    Some(_) => assert!(age <= limit * 3 / 2, "{id} was kept for {age:?}"),
                    None => assert!(age >= limit, "{id} was forgotten after {age:?}"),
                }
            }
            assert!(log.stream(CLOCK).attribute(SAMPLES).unwrap().len() < 25 * 16);
        }
        let log = testkit::open(&testkit::manual_options(), &storage);
        let mut producers = IdleProducers::load(log.clone());
        producers.tick(1_000_000 * MINUTE).unwrap();
        for (id, _) in written {
            assert_eq!(log.last_sequence(id).unwrap().is_some(), id.time_to_live().is_none());
        }
    }
}
