//! Workload definitions and their metrics.

use std::fmt;
use std::path::Path;

use anyhow::{Context, Result};

use crate::region::RegionStats;
use crate::{append, deliver, read, write_amplification};

/// A counted quantity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Metric {
    /// Instructions executed, according to callgrind.
    Instructions,
    Allocations,
    SystemCalls,
    /// Minor page faults.
    PageFaults,
    Syncs,
    /// Bytes passed to the storage layer per payload byte, including zero-fill.
    StorageBytes,
    /// Bytes written to the block device, by any process, per payload byte.
    DeviceBytes,
}

impl Metric {
    pub(crate) const ALL: [Metric; 7] = [
        Metric::Instructions,
        Metric::Allocations,
        Metric::SystemCalls,
        Metric::PageFaults,
        Metric::Syncs,
        Metric::StorageBytes,
        Metric::DeviceBytes,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Metric::Instructions => "instructions",
            Metric::Allocations => "allocations",
            Metric::SystemCalls => "system calls",
            Metric::PageFaults => "page faults",
            Metric::Syncs => "syncs",
            Metric::StorageBytes => "storage bytes",
            Metric::DeviceBytes => "device bytes",
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<Metric> {
        Metric::ALL.into_iter().find(|metric| metric.name() == name)
    }
}

impl fmt::Display for Metric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// Whether a count is compared with its recorded value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    Enforced,
    /// The count is not reproducible, so it is only printed.
    Informational,
}

/// A named operation and the metrics to collect for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    /// Number of iterations in the measured region.
    pub(crate) iterations: u64,
    /// Each metric with the unit that it is normalized to.
    pub(crate) metrics: &'static [(Metric, &'static str, Check)],
    /// Records or deliveries per iteration.
    pub(crate) records: u64,
    pub(crate) run: fn(&Params<'_>) -> Result<Outcome>,
}

impl Workload {
    /// Converts a total to a value per `unit`.
    pub(crate) fn normalize(&self, total: f64, unit: &str) -> f64 {
        match unit {
            RECORD | DELIVERY => total / (self.iterations * self.records) as f64,
            BYTE => total,
            _ => total / self.iterations as f64,
        }
    }
}

pub(crate) const RECORD: &str = "record";
pub(crate) const DELIVERY: &str = "delivery";
pub(crate) const COMMIT: &str = "commit";
pub(crate) const BYTE: &str = "byte";

/// The input to a workload.
#[derive(Debug)]
pub(crate) struct Params<'a> {
    pub(crate) directory: &'a Path,
    pub(crate) iterations: u64,
    pub(crate) records: u64,
}

/// The counts that a workload collects in its own process.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) totals: Vec<(Metric, f64)>,
}

impl From<RegionStats> for Outcome {
    fn from(stats: RegionStats) -> Self {
        let totals = [(Metric::Allocations, stats.allocations), (Metric::PageFaults, stats.faults)];
        Outcome { totals: totals.into_iter().map(|(metric, total)| (metric, total as f64)).collect() }
    }
}

pub(crate) fn all() -> impl Iterator<Item = &'static Workload> {
    [append::WORKLOADS, read::WORKLOADS, deliver::WORKLOADS, write_amplification::WORKLOADS]
        .into_iter()
        .flatten()
}

pub(crate) fn find(name: &str) -> Result<&'static Workload> {
    all()
        .find(|workload| workload.name == name)
        .with_context(|| format!("unknown workload {name:?}; see --list"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_contain_no_commas() {
        let mut names: Vec<&str> = all().map(|workload| workload.name).collect();
        assert!(names.iter().all(|name| !name.contains(',')));
        let total = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), total);
    }
}
