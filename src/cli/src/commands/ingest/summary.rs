//! The summary printed at the end of an ingest.

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use stratalog::ingest::Ingest;
use stratalog::stats::CommitStats;

use super::pipeline::AckStats;
use crate::error::CliError;
use crate::formatting::{bytes, count, quantity};

#[derive(Debug, Serialize)]
pub(super) struct Summary {
    #[serde(skip)]
    location: String,
    load_id: String,
    records: u64,
    /// The number of records that earlier runs of the load had stored.
    skipped_records: u64,
    batches: u64,
    /// The number of bytes written to the log.
    bytes: u64,
    seconds: f64,
    records_per_second: f64,
    /// The number of syncs, or `None` for a remote log.
    syncs: Option<u64>,
    /// The median latency from submitting a batch to its acknowledgement.
    ack_p50_micros: Option<f64>,
    ack_p99_micros: Option<f64>,
    /// The first SeqId written by this command.
    first_seq_id: Option<u64>,
    last_seq_id: u64,
}

impl Summary {
    /// Creates a summary. `before` holds a local log's commit stats at the start of the ingest.
    pub(super) fn new(
        location: String,
        load_id: String,
        log: &Ingest,
        before: Option<CommitStats>,
        acked: &AckStats,
        skipped_records: u64,
        elapsed: Duration,
    ) -> Result<Self, CliError> {
        let counters = before.zip(log.log().map(|local| local.stats().commits));
        let last_seq_id = match acked.last_seq_id {
            Some(last) => last,
            None => log.status()?.committed,
        };
        let latencies = acked.latencies.as_ref().filter(|latencies| !latencies.is_empty());
        let micros = |quantile| Some(latencies?.value_at_quantile(quantile) as f64 / 1e3);
        Ok(Summary {
            location,
            load_id,
            records: acked.records,
            skipped_records,
            batches: acked.batches,
            bytes: counters.map_or(acked.bytes, |(before, after)| after.bytes - before.bytes),
            seconds: elapsed.as_secs_f64(),
            records_per_second: acked.records as f64 / elapsed.as_secs_f64().max(1e-9),
            syncs: counters.map(|(before, after)| after.syncs - before.syncs),
            ack_p50_micros: micros(0.5),
            ack_p99_micros: micros(0.99),
            first_seq_id: acked.first_seq_id.map(|first| first.0),
            last_seq_id: last_seq_id.0,
        })
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let log = &self.location;
        let last = self.last_seq_id;
        if self.skipped_records > 0 {
            let skipped = quantity(self.skipped_records, "record");
            writeln!(f, "skipped {skipped} already loaded into {log}")?;
        }
        let Some(first) = self.first_seq_id else {
            return writeln!(f, "nothing to append; {log} ends at SeqId {last}");
        };
        let records = quantity(self.records, "record");
        let batches = count(self.batches);
        let plural = if self.batches == 1 { "" } else { "es" };
        writeln!(f, "appended {records} to {log} in {batches} batch{plural} (SeqIds {first} to {last})")?;
        let millis = |micros: Option<f64>| format!("{:.2} ms", micros.unwrap_or_default() / 1e3);
        writeln!(
            f,
            "{} in {:.2} s: {} records/s, {}/s, {}latency p50 {}, p99 {}",
            bytes(self.bytes),
            self.seconds,
            count(self.records_per_second as u64),
            bytes((self.bytes as f64 / self.seconds.max(1e-9)) as u64),
            self.syncs.map(|syncs| quantity(syncs, "sync") + ", ").unwrap_or_default(),
            millis(self.ack_p50_micros),
            millis(self.ack_p99_micros)
        )
    }
}
