//! Heuristics that identify a workload's bottleneck and detect unreliable measurements.

use std::fmt;

use serde::Serialize;

use crate::report::{Summary, WorkloadStats};
use crate::{Machine, Metric, baseline, log};

/// Below this fraction of the baseline's rate, the log itself is the bottleneck.
const LOG_BOUND_RATIO: f64 = 0.75;
/// Above this fraction of all cores, the CPU is the bottleneck.
const CPU_BOUND_FRACTION: f64 = 0.85;
/// A sync that is faster than this was probably acknowledged by a write cache.
const MIN_UNCACHED_SYNC_MICROS: f64 = 100.0;
/// The widest range of baseline rates, relative to their median, expected on an idle machine.
const MAX_IDLE_VARIATION: f64 = 0.4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Bottleneck {
    DiskSync,
    WritePath,
    Cpu,
    Log,
    Unclear,
}

/// A bottleneck and the measurements that point to it.
#[derive(Debug, Serialize)]
pub(crate) struct Diagnosis {
    bottleneck: Bottleneck,
    evidence: String,
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.bottleneck {
            Bottleneck::DiskSync => "disk sync",
            Bottleneck::WritePath => "kernel write path",
            Bottleneck::Cpu => "CPU",
            Bottleneck::Log => "stratalog",
            Bottleneck::Unclear => "unclear",
        };
        write!(f, "{name} ({})", self.evidence)
    }
}

/// Returns the bottleneck of `workload`, or `None` if the necessary metrics were not measured.
pub(crate) fn diagnose(workload: &WorkloadStats) -> Option<Diagnosis> {
    let baseline = workload.engine(baseline::OVERWRITE.name)?;
    let cpu = workload.engine(log::STRATALOG.name)?.median(Metric::CpuFraction)?;
    let rate = baseline.median(Metric::Rate)?;
    let Summary { min, median, max } = baseline.ratio?;
    let time_spent =
        |fraction, activity| format!("the baseline spends {} of its time {activity}", percent(fraction));

    let (bottleneck, evidence) = if min < LOG_BOUND_RATIO && max >= LOG_BOUND_RATIO && max > 2.0 * min {
        (Bottleneck::Unclear, format!("the ratio varies from {min:.2} to {max:.2}"))
    } else if median < LOG_BOUND_RATIO {
        (Bottleneck::Log, format!("{median:.2} times the baseline's rate at {} CPU usage", percent(cpu)))
    } else if let Some(sync) = baseline.median(Metric::SyncFraction) {
        let write = baseline.median(Metric::WriteFraction)?;
        let other = 1.0 - sync - write;
        if cpu > CPU_BOUND_FRACTION {
            (Bottleneck::Cpu, format!("stratalog uses {} of all cores", percent(cpu)))
        } else if sync >= write.max(other) {
            (Bottleneck::DiskSync, time_spent(sync, "in fdatasync"))
        } else if write >= other {
            (Bottleneck::WritePath, time_spent(write, "in pwrite"))
        } else {
            (Bottleneck::Cpu, time_spent(other, "outside pwrite and fdatasync"))
        }
    } else if let Some(memory) = workload.engine(baseline::MEMORY.name) {
        let kernel = (1.0 - rate / memory.median(Metric::Rate)?).max(0.0);
        let bottleneck = if kernel >= 0.5 { Bottleneck::WritePath } else { Bottleneck::Cpu };
        (bottleneck, time_spent(kernel, "in the kernel"))
    } else {
        let mib = rate * workload.record_bytes as f64 / f64::from(1 << 20);
        (Bottleneck::Cpu, format!("checksumming alone runs at {mib:.0} MiB/s"))
    };
    Some(Diagnosis { bottleneck, evidence })
}

pub(crate) fn warnings(machine: Option<&Machine>, workloads: &[WorkloadStats]) -> Vec<String> {
    let mut warnings = Vec::new();
    let baseline = workloads.iter().find_map(|workload| workload.engine(baseline::OVERWRITE.name));
    let metric = |metric| baseline?.metrics.get(&metric);
    if machine.is_some_and(|machine| machine.in_memory) {
        warnings.push("the file system is in memory, so no disk was measured".to_owned());
    } else if let Some(sync) = metric(Metric::SyncMicros)
        && sync.median < MIN_UNCACHED_SYNC_MICROS
    {
        warnings.push(format!(
            "fdatasync takes only {:.0} µs; check that the disk's write cache survives a power failure",
            sync.median
        ));
    }
    if let Some(&Machine { load_average: Some(load), cores, .. }) = machine
        && load > cores as f64 / 4.0
    {
        warnings.push(format!("the load average was {load:.1} before the run"));
    }
    let variation = metric(Metric::Rate).map_or(0.0, |rate| (rate.max - rate.min) / rate.median);
    if variation > MAX_IDLE_VARIATION {
        warnings.push(format!("the baseline varied by {}; rerun on an idle machine", percent(variation)));
    }
    warnings
}

fn percent(fraction: f64) -> String {
    format!("{:.0}%", fraction * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Report;
    use crate::report::tests::samples;

    /// Diagnoses a workload whose baseline runs at one million records per second.
    fn run(log_rates: &[f64], cpu: f64, extra: &[(&str, Metric, &[f64])]) -> Diagnosis {
        let mut input = samples(&[
            ("stratalog", Metric::Rate, log_rates),
            ("stratalog", Metric::CpuFraction, &[cpu]),
            ("baseline", Metric::Rate, &[1e6; 3]),
        ]);
        input.extend(samples(extra));
        Report::new(None, &input).workloads.remove(0).diagnosis.unwrap()
    }

    #[test]
    fn identifies_each_bottleneck_with_evidence() {
        let durable = |rate, cpu, write, sync| {
            run(
                &[rate],
                cpu,
                &[("baseline", Metric::WriteFraction, &[write]), ("baseline", Metric::SyncFraction, &[sync])],
            )
        };
        let buffered = |rate, memory| run(&[rate], 0.5, &[("memory-copy", Metric::Rate, &[memory])]);
        for (diagnosis, bottleneck, evidence) in [
            (durable(9.9e5, 0.3, 0.1, 0.88), Bottleneck::DiskSync, "88%"),
            (durable(9.9e5, 0.3, 0.7, 0.25), Bottleneck::WritePath, "70%"),
            (durable(9.9e5, 0.3, 0.1, 0.2), Bottleneck::Cpu, "70%"),
            (durable(9.9e5, 0.93, 0.1, 0.88), Bottleneck::Cpu, "93%"),
            (durable(5e5, 0.93, 0.1, 0.88), Bottleneck::Log, "0.50"),
            (buffered(9e5, 4e6), Bottleneck::WritePath, "75%"),
            (buffered(9e5, 1.25e6), Bottleneck::Cpu, "20%"),
            (buffered(3e5, 4e6), Bottleneck::Log, "0.30"),
            (run(&[9.5e5], 0.5, &[]), Bottleneck::Cpu, "1953 MiB/s"),
            (run(&[4e5], 0.5, &[]), Bottleneck::Log, "0.40"),
            (run(&[3e5, 7e5, 12e5], 0.5, &[]), Bottleneck::Unclear, "1.20"),
            (run(&[1e5, 3e5, 5e5], 0.5, &[]), Bottleneck::Log, "0.30"),
        ] {
            assert_eq!(diagnosis.bottleneck, bottleneck, "{diagnosis}");
            assert!(diagnosis.evidence.contains(evidence), "{diagnosis}");
        }
    }
}
