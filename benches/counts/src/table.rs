//! Compares the current counts with the recorded ones and prints them as a table.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, bail};

use crate::recorded::{Key, Machine, RECORD_COMMAND, Recorded, format_count, is_improvement, is_regression};
use crate::rules::RULES;
use crate::run::{self, Tools, Totals};
use crate::workload::{Check, Metric, Workload};

/// Returns whether all checks passed. With `record`, rewrites `file` instead of comparing with it.
pub(crate) fn run(
    workloads: &[&Workload],
    root: &Path,
    tools: &Tools,
    file: &Path,
    record: bool,
) -> Result<bool> {
    let machine = Machine::detect(root)?;
    println!("Directory: {} ({}, Linux {})", root.display(), machine.file_system, machine.kernel);
    let tool_errors: Vec<&str> =
        Metric::ALL.into_iter().filter_map(|metric| tools.error_for(metric)).collect();
    if record && !tool_errors.is_empty() {
        bail!("recording requires valgrind and strace: {}", tool_errors.join("; "));
    }
    let recorded = (!record).then(|| Recorded::read(file)).transpose();
    let mut table = Table {
        machine,
        recorded: recorded.with_context(|| format!("failed to read {}", file.display()))?,
        rows: Vec::new(),
        regressions: Vec::new(),
        violations: Vec::new(),
        improvements: 0,
        skipped: BTreeSet::new(),
    };
    println!(
        "{:<30} {:<18} {:<9} {:>10} {:>10} {:>8}",
        "workload", "metric", "per", "actual", "recorded", "change"
    );
    for workload in workloads {
        let totals = run::collect(workload, root, tools)?;
        table.add(workload, &totals);
        let rules =
            RULES.iter().filter(|rule| rule.applies_to(workload) && tools.error_for(rule.metric).is_none());
        table.violations.extend(rules.filter_map(|rule| rule.check(workload, &totals)));
    }
    for error in &tool_errors {
        println!("\n!!! NOT COUNTED: {error}; install the tool and allow it to trace processes");
    }
    for reason in &table.skipped {
        println!("\n!!! NOT COMPARED: {reason}");
    }
    if !table.violations.is_empty() {
        println!("\nViolations of fixed limits:\n    {}", table.violations.join("\n    "));
    }
    if record {
        if !table.violations.is_empty() {
            bail!("cannot record counts that violate a fixed limit");
        }
        Recorded::write(file, &table.machine, &table.rows)?;
        println!("\nrecorded in {}", file.display());
        return Ok(true);
    }
    if table.improvements > 0 {
        println!(
            "\n{} counts improved by more than 10%. Record them with:\n    {RECORD_COMMAND}",
            table.improvements
        );
    }
    if !table.regressions.is_empty() {
        println!("\nCounts that are new or grew by more than 10%:\n    {}", table.regressions.join("\n    "));
        println!("Investigate with --profile WORKLOAD. If the change is intended, record it with:");
        println!("    {RECORD_COMMAND}");
    }
    Ok(table.regressions.is_empty() && table.violations.is_empty() && tool_errors.is_empty())
}

struct Table {
    machine: Machine,
    recorded: Option<Recorded>,
    rows: Vec<(Key, f64)>,
    regressions: Vec<String>,
    violations: Vec<String>,
    improvements: usize,
    /// The reasons why some counts could not be compared.
    skipped: BTreeSet<String>,
}

impl Table {
    fn add(&mut self, workload: &Workload, totals: &Totals) {
        for (metric, unit, check) in workload.metrics {
            let Some(total) = totals.counts.get(metric) else { continue };
            let actual = workload.normalize(*total, unit);
            let key = (workload.name.to_owned(), *metric, (*unit).to_owned());
            let note = match metric {
                Metric::SystemCalls => top_calls(workload, unit, totals),
                _ => String::new(),
            };
            let (recorded, status) = self.compare(&key, actual, *check);
            let change = recorded
                .filter(|recorded| *recorded > 0.0)
                .map_or(String::new(), |recorded| format!("{:+.1} %", (actual / recorded - 1.0) * 100.0));
            let line = format!(
                "{:<30} {metric:<18} {unit:<9} {:>10} {:>10} {change:>8}  {status}{note}",
                workload.name,
                format_count(actual),
                recorded.map_or(String::new(), format_count),
            );
            println!("{}", line.trim_end());
            if *check == Check::Enforced {
                self.rows.push((key, actual));
            }
        }
    }

    /// Returns the recorded value and a status label.
    fn compare(&mut self, key: &Key, actual: f64, check: Check) -> (Option<f64>, &'static str) {
        let Some(recorded) = self.recorded.as_ref().filter(|_| check == Check::Enforced) else {
            return (None, "");
        };
        if let Some(reason) = self.machine.mismatch(&recorded.machine, key.1) {
            self.skipped.insert(format!("{}: {reason}", key.1));
            return (None, "");
        }
        let Some(recorded) = recorded.values.get(key).copied() else {
            self.regressions.push(format!("{}: no recorded value", describe(key)));
            return (None, "NEW ");
        };
        if is_regression(actual, recorded) {
            self.regressions.push(format!(
                "{}: recorded {}, found {}",
                describe(key),
                format_count(recorded),
                format_count(actual)
            ));
            (Some(recorded), "REGRESSED ")
        } else if is_improvement(actual, recorded) {
            self.improvements += 1;
            (Some(recorded), "improved ")
        } else {
            (Some(recorded), "")
        }
    }
}

fn describe((workload, metric, unit): &Key) -> String {
    format!("{workload}, {metric} per {unit}")
}

/// Lists the most frequent system calls.
fn top_calls(workload: &Workload, unit: &str, totals: &Totals) -> String {
    let mut calls: Vec<(&String, f64)> =
        totals.calls.iter().map(|(name, calls)| (name, workload.normalize(*calls as f64, unit))).collect();
    calls.sort_by(|a, b| b.1.total_cmp(&a.1));
    let top = calls.iter().filter(|(_, calls)| *calls >= 0.005).take(4);
    top.map(|(name, calls)| format!("{calls:.2} {name}")).collect::<Vec<_>>().join(", ")
}
