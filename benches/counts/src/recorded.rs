//! The recorded counts in `recorded.csv`, and the tolerance for comparing with them.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::workload::Metric;

pub(crate) const RECORD_COMMAND: &str = "cargo run --profile dist -p stratalog-counts -- --record";

const RELATIVE_TOLERANCE: f64 = 0.10;
/// Allows for an occasional page fault or system call where the recorded count is zero.
const ABSOLUTE_TOLERANCE: f64 = 0.01;

/// A workload name, a metric and a unit.
pub(crate) type Key = (String, Metric, String);

/// The properties of a machine that affect the counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) architecture: String,
    pub(crate) file_system: String,
    /// The major and minor version.
    pub(crate) kernel: String,
}

impl Machine {
    pub(crate) fn detect(dir: &Path) -> Result<Machine> {
        let output =
            Command::new("df").arg("--output=fstype").arg(dir).output().context("failed to run df")?;
        let stdout = String::from_utf8(output.stdout)?;
        let file_system = stdout.lines().nth(1).context("df did not report a file system type")?.trim();
        let in_memory = ["tmpfs", "ramfs", "devtmpfs"].contains(&file_system);
        ensure!(
            !in_memory || std::env::var_os("STRATALOG_BENCH_IN_MEMORY").is_some(),
            "{} is in memory; choose a disk with --dir, or set STRATALOG_BENCH_IN_MEMORY",
            dir.display()
        );
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
        Ok(Machine {
            architecture: std::env::consts::ARCH.to_owned(),
            file_system: file_system.to_owned(),
            kernel: release.split('.').take(2).collect::<Vec<_>>().join("."),
        })
    }

    /// Describes a difference from `other` that makes `metric` incomparable, if there is one.
    pub(crate) fn mismatch(&self, other: &Machine, metric: Metric) -> Option<String> {
        let architecture = ("architecture", &self.architecture, &other.architecture);
        let file_system = ("file system", &self.file_system, &other.file_system);
        let kernel = ("kernel", &self.kernel, &other.kernel);
        let relevant: &[_] = match metric {
            Metric::Instructions => &[architecture],
            Metric::SystemCalls => &[file_system],
            Metric::PageFaults | Metric::DeviceBytes => &[file_system, kernel],
            Metric::Allocations | Metric::Syncs | Metric::StorageBytes => &[],
        };
        let (property, current, recorded) =
            relevant.iter().find(|(_, current, recorded)| current != recorded)?;
        Some(format!("{property} {current}, recorded on {recorded}"))
    }
}

/// The contents of `recorded.csv`.
#[derive(Debug)]
pub(crate) struct Recorded {
    pub(crate) machine: Machine,
    pub(crate) values: BTreeMap<Key, f64>,
}

const MACHINE_PREFIX: &str = "# machine: ";

impl Recorded {
    pub(crate) fn read(file: &Path) -> Result<Recorded> {
        let text = std::fs::read_to_string(file)?;
        let header = text.lines().find_map(|line| line.strip_prefix(MACHINE_PREFIX)).unwrap_or_default();
        let fields: Vec<_> = header.split(", ").map(str::to_owned).collect();
        let Ok([architecture, file_system, kernel]) = <[_; 3]>::try_from(fields) else {
            bail!("the {MACHINE_PREFIX:?} line is missing or malformed");
        };
        let mut values = BTreeMap::new();
        for row in csv::ReaderBuilder::new().comment(Some(b'#')).from_reader(text.as_bytes()).deserialize() {
            let (workload, metric, unit, value): (String, String, String, f64) = row?;
            let metric = Metric::from_name(&metric).with_context(|| format!("unknown metric {metric:?}"))?;
            values.insert((workload, metric, unit), value);
        }
        Ok(Recorded { machine: Machine { architecture, file_system, kernel }, values })
    }

    /// Writes `rows` in the given order.
    pub(crate) fn write(file: &Path, machine: &Machine, rows: &[(Key, f64)]) -> Result<()> {
        let Machine { architecture, file_system, kernel } = machine;
        let comments = format!(
            "# Written by `{RECORD_COMMAND}`.\n{MACHINE_PREFIX}{architecture}, {file_system}, {kernel}\n"
        );
        let mut writer = csv::Writer::from_writer(comments.into_bytes());
        writer.write_record(["workload", "metric", "per", "value"])?;
        for ((workload, metric, unit), value) in rows {
            writer.write_record([workload, metric.name(), unit, &format_count(*value)])?;
        }
        std::fs::write(file, writer.into_inner()?)
            .with_context(|| format!("failed to write {}", file.display()))
    }
}

/// Formats a count, omitting digits that are not reproducible.
pub(crate) fn format_count(value: f64) -> String {
    if value >= 1_000.0 { format!("{value:.0}") } else { format!("{value:.3}") }
}

pub(crate) fn is_regression(actual: f64, recorded: f64) -> bool {
    actual > recorded * (1.0 + RELATIVE_TOLERANCE) + ABSOLUTE_TOLERANCE
}

/// Returns whether a count improved so much that the recorded value could hide a regression.
pub(crate) fn is_improvement(actual: f64, recorded: f64) -> bool {
    actual < recorded * (1.0 - RELATIVE_TOLERANCE) - ABSOLUTE_TOLERANCE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tolerance_is_ten_percent() {
        assert!(!is_regression(1_099.0, 1_000.0));
        assert!(is_regression(1_101.0, 1_000.0));
        assert!(!is_regression(0.005, 0.0));
        assert!(is_regression(1.0, 0.0));
        assert!(is_improvement(880.0, 1_000.0) && !is_improvement(920.0, 1_000.0));
    }

    #[test]
    fn file_round_trips() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("recorded.csv");
        let machine =
            Machine { architecture: "x86_64".into(), file_system: "ext4".into(), kernel: "6.18".into() };
        let rows = [
            (("append".to_owned(), Metric::SystemCalls, "commit".to_owned()), 2.0),
            (("append".to_owned(), Metric::Instructions, "record".to_owned()), 1_234.4),
        ];
        Recorded::write(&file, &machine, &rows)?;
        let read = Recorded::read(&file)?;
        assert_eq!(read.machine, machine);
        assert_eq!(read.values.into_values().collect::<Vec<_>>(), [1_234.0, 2.0]);
        let other = Machine { kernel: "5.4".into(), ..machine.clone() };
        assert!(machine.mismatch(&other, Metric::PageFaults).is_some());
        assert!(machine.mismatch(&other, Metric::Instructions).is_none());
        Ok(())
    }
}
