//! What an ingest did, in figures.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use stratalog::{CommitStats, Log};

use super::pipeline::Acknowledged;
use crate::formatting::{bytes, count, counted};

#[derive(Debug, Serialize)]
pub(super) struct Summary<'a> {
    #[serde(skip)]
    dir: &'a Path,
    records: u64,
    /// Found in the log by `--resume`, and not written again.
    skipped_records: u64,
    batches: u64,
    /// As stored.
    bytes: u64,
    seconds: f64,
    records_per_second: f64,
    syncs: u64,
    /// From the submission of a batch to its acknowledgement.
    ack_p50_micros: Option<f64>,
    ack_p99_micros: Option<f64>,
    /// Of the records of this run.
    first_seq_id: Option<u64>,
    last_seq_id: u64,
}

impl<'a> Summary<'a> {
    /// `before` are the counters of the log before the run.
    pub(super) fn new(
        dir: &'a Path,
        log: &Log,
        before: CommitStats,
        acknowledged: &Acknowledged,
        skipped_records: u64,
        taken: Duration,
    ) -> Self {
        let counters = log.stats().commits;
        let micros = |share| acknowledged.latencies.percentile(share).map(|taken| taken.as_secs_f64() * 1e6);
        Summary {
            dir,
            records: acknowledged.records,
            skipped_records,
            batches: acknowledged.batches,
            bytes: counters.bytes - before.bytes,
            seconds: taken.as_secs_f64(),
            records_per_second: acknowledged.records as f64 / taken.as_secs_f64().max(1e-9),
            syncs: counters.syncs - before.syncs,
            ack_p50_micros: micros(0.5),
            ack_p99_micros: micros(0.99),
            first_seq_id: acknowledged.first_seq_id.map(|first| first.0),
            last_seq_id: acknowledged.last_seq_id.map_or(log.committed().0, |last| last.0),
        }
    }
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (dir, last) = (self.dir.display(), count(self.last_seq_id));
        if self.skipped_records > 0 {
            let skipped = counted(self.skipped_records, "record");
            writeln!(f, "{skipped} of the input were in {dir} already, compared and found equal")?;
        }
        let Some(first) = self.first_seq_id else {
            return writeln!(f, "nothing to append; {dir} ends at SeqId {last}");
        };
        let (records, batches) = (counted(self.records, "record"), count(self.batches));
        let (first, plural) = (count(first), if self.batches == 1 { "" } else { "es" });
        writeln!(f, "{records} in {batches} batch{plural} appended to {dir}, at SeqIds {first} to {last}")?;
        let millis = |micros: Option<f64>| format!("{:.2} ms", micros.unwrap_or_default() / 1e3);
        writeln!(
            f,
            "{} in {:.2} s: {} records/s, {}/s; {}; acknowledged after {} (p50), {} (p99)",
            bytes(self.bytes),
            self.seconds,
            count(self.records_per_second as u64),
            bytes((self.bytes as f64 / self.seconds.max(1e-9)) as u64),
            counted(self.syncs, "sync"),
            millis(self.ack_p50_micros),
            millis(self.ack_p99_micros)
        )
    }
}
