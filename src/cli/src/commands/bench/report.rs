//! The results of all workloads.

use std::time::Duration;

use serde::Serialize;

use super::limits::{self, Conclusion, Limit};
use super::machine::Machine;
use super::rounds::{Schedule, WorkloadRounds};
use super::timed_run::Measurement;
use super::workload::{Kind, Workload};
use crate::formatting::count;
use crate::latency_histogram::LatencyHistogram;

#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) stratalog: &'static str,
    #[serde(flatten)]
    pub(super) machine: Machine,
    pub(super) record_bytes: u32,
    pub(super) rounds: usize,
    pub(super) seconds: f64,
    pub(super) figures: Vec<Figure>,
    pub(super) conclusion: Conclusion,
    /// Reasons to read the figures with care.
    pub(super) notes: Vec<String>,
}

/// The result of one workload.
#[derive(Debug, Default, Serialize)]
pub(super) struct Figure {
    pub(super) work: String,
    pub(super) title: String,
    /// The unit of the rates.
    pub(super) unit: &'static str,
    #[serde(skip)]
    pub(super) kind: Kind,
    pub(super) floor: Option<Side>,
    pub(super) log: Side,
    /// The log's rate divided by the floor's, for each round.
    pub(super) ratio: Option<Spread>,
    /// The processor's part of the floor: CRC and a copy within memory, records per second.
    pub(super) memory_per_second: Option<Spread>,
    pub(super) limit: Option<Limit>,
    /// The numbers that show the limit.
    pub(super) why: Option<String>,
}

/// The floor or the log.
#[derive(Debug, Default, Serialize)]
pub(super) struct Side {
    pub(super) what: String,
    pub(super) per_second: Spread,
    /// Payloads only, in the median round.
    pub(super) mib_per_second: Option<f64>,
    /// Of all rounds; `None` if single records are not timed.
    pub(super) latency: Option<Latency>,
    /// Of all cores.
    pub(super) cpu_share: f64,
    /// The shares of the time inside the calls that write and sync; known for the floor only.
    pub(super) write_share: Option<f64>,
    pub(super) sync_share: Option<f64>,
    pub(super) sync_mean_micros: Option<f64>,
    pub(super) records_per_sync: Option<f64>,
}

/// Over the rounds.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Spread {
    pub(super) median: f64,
    pub(super) least: f64,
    pub(super) most: f64,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Latency {
    pub(super) count: u64,
    /// One step in this many was timed.
    pub(super) timed_of: u64,
    pub(super) p50_micros: f64,
    pub(super) p90_micros: f64,
    pub(super) p99_micros: f64,
    pub(super) p99_9_micros: f64,
    pub(super) max_micros: f64,
}

impl Report {
    pub(super) fn new(
        machine: Machine,
        record_bytes: u32,
        schedule: &Schedule,
        measured: &[WorkloadRounds],
    ) -> Report {
        let mut figures: Vec<Figure> = measured.iter().map(|row| Figure::new(row, record_bytes)).collect();
        for figure in &mut figures {
            (figure.limit, figure.why) = limits::of(figure).unzip();
        }
        Report {
            stratalog: env!("CARGO_PKG_VERSION"),
            record_bytes,
            rounds: measured.first().map_or(0, |row| row.log.len()),
            seconds: schedule.started.elapsed().as_secs_f64(),
            conclusion: Conclusion::of(&figures),
            notes: limits::notes(&machine, &figures, schedule.seconds),
            figures,
            machine,
        }
    }

    /// Record size, rounds and time, for people.
    pub(super) fn scope(&self) -> String {
        let bytes = count(u64::from(self.record_bytes));
        format!("records of {bytes} B, {} rounds, {:.0} s", self.rounds, self.seconds)
    }
}

impl Figure {
    fn new(row: &WorkloadRounds, record_bytes: u32) -> Figure {
        let (workload, kind) = (row.workload, row.workload.kind());
        let floor = workload.floor().filter(|_| !row.floor.is_empty());
        let ratios = row.floor.iter().zip(&row.log).map(|(floor, log)| log.per_second() / floor.per_second());
        Figure {
            work: workload.key(),
            title: workload.title(),
            unit: if kind == Kind::Open { "opens" } else { "records" },
            kind,
            floor: floor.map(|what| Side::new(what, workload, record_bytes, &row.floor, true)),
            log: Side::new(workload.log(), workload, record_bytes, &row.log, false),
            ratio: Spread::of(ratios),
            memory_per_second: Spread::of(row.memory.iter().map(Measurement::per_second)),
            limit: None,
            why: None,
        }
    }

    /// Floor and log, as far as their latencies are known.
    pub(super) fn latencies(&self) -> impl Iterator<Item = (&'static str, Latency)> {
        let floor = self.floor.as_ref().and_then(|floor| floor.latency);
        let sides =
            [floor.map(|latency| ("floor", latency)), self.log.latency.map(|latency| ("log", latency))];
        sides.into_iter().flatten()
    }
}

impl Side {
    fn new(
        what: String,
        workload: Workload,
        record_bytes: u32,
        rounds: &[Measurement],
        is_floor: bool,
    ) -> Side {
        let mut sum = Measurement::default();
        rounds.iter().for_each(|round| sum.add(round));
        let durable = workload.kind() == Kind::Durable;
        let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
        let per_second = Spread::of(rounds.iter().map(Measurement::per_second)).unwrap_or_default();
        let of_time = |part: Duration| part.as_secs_f64() / sum.taken.as_secs_f64().max(1e-9);
        let calls = Some(sum.calls).filter(|_| durable && is_floor);
        let mib = per_second.median * f64::from(record_bytes) / f64::from(1 << 20);
        Side {
            what,
            per_second,
            mib_per_second: (workload != Workload::Open).then_some(mib),
            latency: Latency::of(&sum.latencies, workload.timed_of().unwrap_or(1)),
            cpu_share: of_time(sum.cpu) / cores,
            write_share: calls.map(|calls| of_time(calls.write)),
            sync_share: calls.map(|calls| of_time(calls.sync)),
            sync_mean_micros: calls.map(|calls| micros(calls.sync) / calls.syncs.max(1) as f64),
            records_per_sync: durable.then(|| sum.records as f64 / sum.syncs.max(1) as f64),
        }
    }
}

impl Spread {
    fn of(values: impl Iterator<Item = f64>) -> Option<Spread> {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let median = *values.get(values.len() / 2)?;
        Some(Spread { median, least: *values.first()?, most: *values.last()? })
    }

    /// The range divided by the median.
    pub(super) fn width(self) -> f64 {
        (self.most - self.least) / self.median.max(1e-9)
    }

    pub(super) fn range(self) -> String {
        format!("{:.2} to {:.2}", self.least, self.most)
    }
}

impl Latency {
    fn of(latencies: &LatencyHistogram, timed_of: u64) -> Option<Latency> {
        let percentile = |share| latencies.percentile(share).map(micros);
        Some(Latency {
            count: latencies.count(),
            timed_of,
            p50_micros: percentile(0.5)?,
            p90_micros: percentile(0.9)?,
            p99_micros: percentile(0.99)?,
            p99_9_micros: percentile(0.999)?,
            max_micros: percentile(1.0)?,
        })
    }

    pub(super) fn all(&self) -> [f64; 5] {
        [self.p50_micros, self.p90_micros, self.p99_micros, self.p99_9_micros, self.max_micros]
    }
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// Microseconds for people: `0.42`, `61.3`, `1,234`.
pub(super) fn shown_micros(micros: f64) -> String {
    match micros {
        ..10.0 => format!("{micros:.2}"),
        10.0..100.0 => format!("{micros:.1}"),
        _ => count(micros.round() as u64),
    }
}

/// A rate for people: `4.2`, `1,234`.
pub(super) fn shown_rate(per_second: f64) -> String {
    match per_second {
        ..10.0 => format!("{per_second:.1}"),
        _ => count(per_second.round() as u64),
    }
}

/// A share for people: `42 %`.
pub(super) fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}
