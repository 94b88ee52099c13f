//! Runs a workload in a child process: natively, under callgrind or under strace.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::region::{BEGIN, END, SYMBOL};
use crate::workload::{Metric, Workload};

/// A workload's counts, summed over all iterations.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub(crate) counts: BTreeMap<Metric, f64>,
    /// System calls by name.
    pub(crate) calls: BTreeMap<String, u64>,
}

/// The availability of the external tools. An error explains why a tool is unusable.
#[derive(Debug)]
pub(crate) struct Tools {
    pub(crate) callgrind: Result<(), String>,
    pub(crate) strace: Result<(), String>,
}

impl Tools {
    pub(crate) fn find() -> Tools {
        // Trace a real process, because containers may forbid `ptrace`.
        let strace = ["-o", "/dev/null", "true"];
        Tools {
            callgrind: probe("valgrind", &["--tool=none", "-q", "true"]),
            strace: probe("strace", &strace),
        }
    }

    pub(crate) fn error_for(&self, metric: Metric) -> Option<&str> {
        match metric {
            Metric::Instructions => self.callgrind.as_ref().err().map(String::as_str),
            Metric::SystemCalls => self.strace.as_ref().err().map(String::as_str),
            _ => None,
        }
    }
}

fn probe(tool: &str, arguments: &[&str]) -> Result<(), String> {
    let output = Command::new(tool).args(arguments).output();
    match output {
        Err(error) => Err(format!("{tool}: {error}")),
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            Err(format!("{tool}: {}", stderr.lines().next().unwrap_or("failed without output")))
        }
    }
}

/// Collects the workload's metrics, skipping those whose tool is unavailable.
pub(crate) fn collect(workload: &Workload, root: &Path, tools: &Tools) -> Result<Totals> {
    let collects = |target: Metric| workload.metrics.iter().any(|(metric, ..)| *metric == target);
    let mut totals = Totals::default();
    if workload
        .metrics
        .iter()
        .any(|(metric, ..)| !matches!(metric, Metric::Instructions | Metric::SystemCalls))
    {
        totals.counts = run_native(workload, root)?;
    }
    let output_dir = tempfile::tempdir_in(root)?;
    if collects(Metric::Instructions) && tools.callgrind.is_ok() {
        let instructions = callgrind(workload, root, &output_dir.path().join("callgrind"))?;
        totals.counts.insert(Metric::Instructions, instructions as f64);
    }
    if collects(Metric::SystemCalls) && tools.strace.is_ok() {
        totals.calls = strace(workload, root, &output_dir.path().join("strace"))?;
        totals.counts.insert(Metric::SystemCalls, totals.calls.values().sum::<u64>() as f64);
    }
    Ok(totals)
}

fn run_native(workload: &Workload, root: &Path) -> Result<BTreeMap<Metric, f64>> {
    let stdout = run(Command::new(std::env::current_exe()?), workload, root)?;
    let parse = |line: &str| {
        let (name, total) = line.split_once('\t')?;
        Some((Metric::from_name(name)?, total.parse().ok()?))
    };
    stdout
        .lines()
        .map(|line| parse(line).with_context(|| format!("malformed workload output: {line}")))
        .collect()
}

/// Returns the instructions executed in the measured region and writes a profile to `output`.
pub(crate) fn callgrind(workload: &Workload, root: &Path, output: &Path) -> Result<u64> {
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "-q"]).arg(format!("--toggle-collect={SYMBOL}"));
    command.arg(format!("--callgrind-out-file={}", output.display())).arg(std::env::current_exe()?);
    run(command, workload, root)?;
    let contents = std::fs::read_to_string(output).with_context(|| output.display().to_string())?;
    let totals = contents.lines().find_map(|line| line.strip_prefix("totals: "));
    let totals: u64 = totals.context("the callgrind profile has no totals")?.trim().parse()?;
    ensure!(totals > 0, "callgrind counted no instructions in {SYMBOL}; was it renamed or stripped?");
    Ok(totals)
}

fn strace(workload: &Workload, root: &Path, output: &Path) -> Result<BTreeMap<String, u64>> {
    let mut command = Command::new("strace");
    command.args(["-f", "-qq", "-s", "64", "-o"]).arg(output).arg(std::env::current_exe()?);
    run(command, workload, root)?;
    let contents = std::fs::read(output).with_context(|| output.display().to_string())?;
    calls(&String::from_utf8_lossy(&contents))
}

/// Counts, by name, the system calls that start between the region's markers.
fn calls(trace: &str) -> Result<BTreeMap<String, u64>> {
    let quoted = |name: &str| format!("\"{name}\"");
    let (begin, end) = (quoted(BEGIN), quoted(END));
    let mut calls = BTreeMap::new();
    let mut inside = false;
    for line in trace.lines() {
        if line.contains(&begin) {
            inside = true;
        } else if line.contains(&end) {
            ensure!(inside, "the trace has no begin marker");
            return Ok(calls);
        } else if inside
            // Match `<thread> <name>(`, which excludes resumed calls and exit notices.
            && let Some((_, call)) = line.split_once(' ')
            && let Some((name, _)) = call.trim_start().split_once('(')
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
        {
            *calls.entry(name.to_owned()).or_default() += 1;
        }
    }
    bail!("the trace has no end marker")
}

/// Runs a workload in a new directory and returns its standard output.
fn run(mut command: Command, workload: &Workload, root: &Path) -> Result<String> {
    let directory = tempfile::tempdir_in(root)?;
    command.arg("workload").arg(workload.name).arg("--in").arg(directory.path());
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("{command:?}"))?;
    if !output.status.success() {
        bail!("{}: {}\n{}", workload.name, output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_calls_between_markers() {
        let trace = "7 write(1, \"\", 0) = 0\n\
             7 statx(AT_FDCWD, \"/stratalog-counts-begin\", 0) = -1 ENOENT (No such file)\n\
             7 pwrite64(3, \"ab\", 2, 0) = 2\n\
             8 futex(0x1, FUTEX_WAIT <unfinished ...>\n\
             7 fdatasync(3) = 0\n\
             8 <... futex resumed>) = 0\n\
             7 pwrite64(3, \"(\", 1, 2) = 1\n\
             7 +++ exited with 0 +++\n\
             7 statx(AT_FDCWD, \"/stratalog-counts-end\", 0) = -1 ENOENT (No such file)\n\
             7 fdatasync(3) = 0\n";
        let expected = [("fdatasync", 1), ("futex", 1), ("pwrite64", 2)];
        let expected: BTreeMap<String, u64> = expected.map(|(name, n)| (name.to_owned(), n)).into();
        assert_eq!(calls(trace).ok(), Some(expected));
        assert!(calls("7 write(1, \"\", 0) = 0\n").is_err());
    }
}
