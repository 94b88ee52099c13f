//! The recorded runs. Each has its samples in `NAME.csv`, and lines of `key: value` that describe it in `NAME.txt`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::table::markdown;
use super::{read, sustained};
use crate::report::{Summary, WorkloadStats, original};
use crate::{Report, read_csv};

/// The newest run of each comparison, by its name.
pub(super) struct Runs {
    pub(super) dir: PathBuf,
    runs: BTreeMap<String, Run>,
}

struct Run {
    machine: String,
    date: String,
    workloads: Vec<WorkloadStats>,
}

impl Run {
    fn read(csv: &Path) -> Result<Self> {
        let path = csv.with_extension("txt");
        let description = read(&path)?;
        let field = |key| {
            let value = description.lines().find_map(|line| line.strip_prefix(key)).map(str::to_owned);
            value.with_context(|| format!("add a line that starts with {key:?} to {}", path.display()))
        };
        // The sustained load has samples over time instead of rounds.
        let has_rounds = csv.file_stem() != Some(sustained::NAME.as_ref());
        let samples = if has_rounds { read_csv(csv)? } else { Vec::new() };
        let workloads = Report::new(None, &samples).workloads;
        Ok(Self { machine: field("machine: ")?, date: field("date: ")?, workloads })
    }
}

impl Runs {
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let mut runs = BTreeMap::new();
        for entry in fs::read_dir(dir).with_context(|| format!("failed to list {}", dir.display()))? {
            let entry = entry?;
            if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(".csv") {
                runs.insert(name.to_owned(), Run::read(&entry.path())?);
            }
        }
        Ok(Self { dir: dir.to_owned(), runs })
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.runs.contains_key(name)
    }

    /// Returns the workloads of the runs with these `names`.
    pub(super) fn workloads(&self, names: &[&str]) -> impl Iterator<Item = &WorkloadStats> {
        names.iter().filter_map(|name| self.runs.get(*name)).flat_map(|run| &run.workloads)
    }

    /// Returns a table of the machines, with the comparisons that ran on each.
    pub(super) fn machines(&self) -> String {
        let mut machines: BTreeMap<&str, (BTreeSet<&str>, Vec<String>)> = BTreeMap::new();
        for (name, run) in &self.runs {
            let (dates, links) = machines.entry(&run.machine).or_default();
            dates.insert(&run.date);
            links.push(link(name));
        }
        let rows = machines.into_iter().map(|(machine, (dates, links))| {
            vec![machine.to_owned(), Vec::from_iter(dates).join(", "), links.join(", ")]
        });
        markdown(&["Machine", "Date", "Comparisons"], "---", rows)
    }

    /// Returns a sentence on how far stratalog differed from itself.
    pub(super) fn controls(&self) -> Result<String> {
        let engines = self.runs.values().flat_map(|run| &run.workloads).flat_map(|stats| &stats.engines);
        let controls = engines.filter(|engine| original(&engine.name) != engine.name);
        let ratios: Vec<_> = controls.filter_map(|engine| engine.ratio.as_ref()).collect();
        let ties = ratios.iter().filter(|ratio| ratio.verdict() == Some("tie")).count();
        let Summary { min, max, .. } = Summary::new(ratios.iter().map(|ratio| ratio.median).collect())
            .context("no run has a control; run benches/run")?;
        Ok(format!(
            "Of {} such controls, {ties} are ties, and their ratios range from {min:.2} to {max:.2}.",
            ratios.len()
        ))
    }
}

/// Returns a link to the description of a run.
pub(super) fn link(name: &str) -> String {
    format!("[{name}](data/{name}.txt)")
}
