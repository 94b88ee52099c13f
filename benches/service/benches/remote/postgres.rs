//! Measures producers and consumers on PostgreSQL.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use stratalog_bench::{Metric, Sample};

use crate::queue::RECORD_BYTES;
use crate::support::median;
use crate::sustained;
use crate::workload::{self, Workload};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run only these workloads on PostgreSQL
    #[arg(long, value_delimiter = ',', value_parser = workload::find)]
    pub(crate) only: Vec<Workload>,
    /// Length of each load on PostgreSQL
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Append this many MiB a second beside a purging consumer, and print the size of the database over time as CSV
    #[arg(
        long,
        value_name = "MIB",
        value_parser = clap::value_parser!(u32).range(1..),
        conflicts_with_all = ["only", "csv", "rounds"]
    )]
    pub(crate) sustain: Option<u32>,
    /// With --sustain, stop the consumer for this long, after the first minute
    #[arg(long, value_name = "SECONDS", default_value_t = 0, requires = "sustain")]
    outage: u64,
    /// With --sustain, first store this many MiB of records that are never purged
    #[arg(long, value_name = "MIB", default_value_t = 0, requires = "sustain")]
    retain: u32,
    /// Run one round, and print its values
    #[arg(long, hide = true, value_parser = workload::find)]
    pub(crate) round_of: Option<Workload>,
}

/// The records per second and, if there is a consumer, its share and its median delay in milliseconds.
type Round = Vec<f64>;

/// The metric of each value of a [`Round`], and the factor that gives its unit.
const METRICS: [(Metric, f64); 3] =
    [(Metric::Rate, 1.0), (Metric::ConsumedPercent, 100.0), (Metric::DeliveryP50Micros, 1e3)];

impl Options {
    /// Runs a round in this process, for the parent that has started it.
    pub(crate) fn print_round(&self, workload: Workload) -> Result<()> {
        for value in workload.run(Duration::from_secs(self.seconds))? {
            println!("{value:.3}");
        }
        Ok(())
    }

    /// Appends `rate` MiB a second, and prints the size of the database over time.
    pub(crate) fn record_sizes(&self, rate: u32) -> Result<()> {
        let load = sustained::Load {
            rate,
            duration: Duration::from_secs(self.seconds),
            outage: Duration::from_secs(self.outage),
            retained_mib: self.retain,
        };
        load.run(std::io::stdout())
    }

    /// Runs the selected workloads in turns, prints a table of the medians, and returns the samples.
    pub(crate) fn compare(&self, rounds: u16) -> Result<Vec<Sample>> {
        let workloads = if self.only.is_empty() { workload::ALL } else { &self.only };
        let mut results = vec![Vec::new(); workloads.len()];
        let mut samples = Vec::new();
        for round in 0..rounds.into() {
            for (workload, results) in workloads.iter().zip(&mut results) {
                eprintln!("Running {}", workload.name);
                let values = self.run_round(workload.name)?;
                let metrics =
                    METRICS.iter().zip(&values).map(|((metric, factor), value)| (*metric, value * factor));
                samples.extend(Sample::of_round(workload.name, RECORD_BYTES, "postgres", round, metrics));
                results.push(values);
            }
        }
        println!("\n| Workload | Records/s | Share | Delay, ms |\n|---|--:|--:|--:|");
        for (workload, rounds) in workloads.iter().zip(results) {
            print!("| {} |", workload.name);
            for (index, digits) in [0, 3, 0].into_iter().enumerate() {
                match Vec::from_iter(rounds.iter().filter_map(|round| round.get(index).copied())) {
                    values if values.is_empty() => print!(" – |"),
                    values => print!(" {:.digits$} |", median(values)),
                }
            }
            println!();
        }
        Ok(samples)
    }

    /// Runs a round in a new process, so that it inherits no threads or connections from an earlier one.
    fn run_round(&self, workload: &str) -> Result<Round> {
        let output = Command::new(std::env::current_exe()?)
            .args(["--bench", "--round-of", workload, "--seconds", &self.seconds.to_string()])
            .stderr(Stdio::inherit())
            .output()
            .context("cannot start a round")?;
        ensure!(output.status.success(), "a round of {workload} failed");
        String::from_utf8(output.stdout)?.lines().map(|line| Ok(line.parse()?)).collect()
    }
}
