//! Fails each of the log's system calls in turn, using `strace`. The log must report or tolerate the error
//! and must never lose acknowledged data.

use std::collections::HashMap;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::checker::check_log;
use crate::child::{UNTIL_STOPPED_MILLIS, WorkloadProcess};
use crate::history::{self, Expected, Message};
use crate::system::{self, TIMEOUT};
use crate::workload::WorkloadOptions;

/// System calls in `strace` syntax, where `?` marks a call that some architectures lack.
const CALLS: [&str; 11] = [
    "write",
    "pwrite64",
    "fdatasync",
    "fsync",
    "utimensat",
    "openat",
    "mmap",
    "ftruncate",
    "?rename,?renameat,?renameat2",
    "?unlink,?unlinkat",
    "fallocate",
];
const SIGABRT: i32 = 6;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Syscalls {
    /// Number of invocations of each system call to fail, both once and persistently
    #[arg(long, default_value_t = 10, value_parser = crate::positive::<u64>())]
    each: u64,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Only test system calls whose name contains this text
    #[arg(long, default_value = "")]
    only: String,
}

/// The state of the log directory when the workload starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InitialState {
    Empty,
    /// A log that needs recovery because its process was killed.
    Killed,
}

#[derive(Debug, Default)]
struct Stats {
    runs: u64,
    /// Runs in which the log returned an error.
    reported: u64,
    poisoned: u64,
    /// Runs in which the process exited before opening the log or ran out of memory.
    exited: u64,
    failures: u64,
}

pub(crate) fn run(options: &Syscalls, work_dir: &Path) -> Result<bool> {
    let only = &options.only;
    ensure!(CALLS.iter().any(|calls| calls.contains(only)), "--only: {only:?} matches none of {CALLS:?}");
    let mut passed = true;
    create_killed_log(options, work_dir).context("failed to prepare a log that needs recovery")?;
    for calls in CALLS.into_iter().filter(|calls| calls.contains(only)) {
        let started = Instant::now();
        let name = calls.replace('?', "");
        let mut stats = Stats::default();
        let mut call_counts = [0, 0];
        for (initial, count) in [InitialState::Empty, InitialState::Killed].into_iter().zip(&mut call_counts)
        {
            *count = count_calls(options, calls, initial, work_dir)
                .with_context(|| format!("failed to count {name} calls"))?;
            for errno in ["EIO", "ENOSPC"] {
                for nth in sample(*count, options.each) {
                    for when in [nth.to_string(), format!("{nth}+")] {
                        let fault = format!("{calls}:error={errno}:when={when}");
                        if let Err(error) =
                            run_with_fault(options, calls, &fault, initial, work_dir, &mut stats)
                        {
                            stats.failures += 1;
                            println!("  inject={fault} initial={initial:?}: {error:#}");
                        }
                    }
                }
            }
        }
        passed &= stats.failures == 0;
        let Stats { runs, reported, poisoned, exited, failures } = stats;
        println!(
            "syscalls {name}: up to {} calls per thread, {runs} runs, {reported} reported an error, \
             {poisoned} poisoned the log, {exited} exited at startup or ran out of memory, \
             {failures} failures; {:.0} s",
            call_counts[0].max(call_counts[1]),
            started.elapsed().as_secs_f64()
        );
    }
    Ok(passed)
}

/// Picks `each` numbers from `1..=max`: half from the start, and the rest evenly spaced.
fn sample(max: u64, each: u64) -> Vec<u64> {
    if max <= each {
        return (1..=max).collect();
    }
    let first = each / 2;
    let rest = each - first;
    let spread = (1..=rest).map(|n| first + (max - first) * n / rest);
    (1..=first).chain(spread).collect()
}

fn prepare(options: &Syscalls, initial: InitialState, work_dir: &Path) -> Result<WorkloadOptions> {
    let dir = work_dir.join("syscalls");
    let _ = fs::remove_dir_all(&dir);
    match initial {
        InitialState::Empty => fs::create_dir_all(&dir)?,
        InitialState::Killed => drop(system::run("cp", [Path::new("-a"), &work_dir.join("killed"), &dir])?),
    }
    Ok(WorkloadOptions {
        dir: dir.join("log"),
        history: dir.join("history"),
        session: 2,
        seed: options.seed,
        producers: 2,
        batches: 250,
        millis: 20_000,
        segment_bytes: 128 << 10,
        max_cursor_lag: 60,
        close: true,
        ..WorkloadOptions::default()
    })
}

/// Creates the log that [`InitialState::Killed`] copies.
fn create_killed_log(options: &Syscalls, work_dir: &Path) -> Result<()> {
    let workload = prepare(options, InitialState::Empty, work_dir)?;
    let workload = WorkloadOptions {
        session: 1,
        batches: u64::MAX,
        millis: UNTIL_STOPPED_MILLIS,
        close: false,
        ..workload
    };
    let mut child = WorkloadProcess::start(&workload)?;
    std::thread::sleep(Duration::from_millis(300));
    child.kill()?;
    fs::rename(work_dir.join("syscalls"), work_dir.join("killed"))?;
    Ok(())
}

fn strace(arguments: &[String]) -> Vec<String> {
    ["strace", "-f", "--seccomp-bpf", "-qq", "--signal=none"]
        .iter()
        .map(ToString::to_string)
        .chain(arguments.to_vec())
        .collect()
}

/// Returns the highest number of matching system calls made by any one thread.
fn count_calls(options: &Syscalls, calls: &str, initial: InitialState, work_dir: &Path) -> Result<u64> {
    let workload = prepare(options, initial, work_dir)?;
    let trace = work_dir.join("trace");
    let arguments = ["-o".into(), trace.display().to_string(), "-e".into(), format!("trace={calls}")];
    WorkloadProcess::start_under(&strace(&arguments), Stdio::inherit(), &workload)?
        .wait_for_success(&workload)?;
    let mut threads: HashMap<String, u64> = HashMap::new();
    for line in fs::read_to_string(&trace)?.lines().filter(|line| !line.contains("resumed>")) {
        *threads.entry(line.split(' ').next().unwrap_or_default().to_owned()).or_default() += 1;
    }
    let report = check_log(&workload.dir, &Expected::new(&history::read(&workload.history)?))?;
    ensure!(report.passed(), "the run without faults failed: {report:#?}");
    Ok(threads.into_values().max().unwrap_or(0))
}

fn run_with_fault(
    options: &Syscalls,
    calls: &str,
    fault: &str,
    initial: InitialState,
    work_dir: &Path,
    stats: &mut Stats,
) -> Result<()> {
    let workload = prepare(options, initial, work_dir)?;
    let initial_len = history::read_or_empty(&workload.history)?.len();
    let arguments = ["-o", "/dev/null", "-e", &format!("trace={calls}"), "-e", &format!("inject={fault}")];
    let stderr = work_dir.join("errors");
    let mut child = WorkloadProcess::start_under(
        &strace(&arguments.map(str::to_owned)),
        Stdio::from(fs::File::create(&stderr)?),
        &workload,
    )?;
    let status = child.wait(TIMEOUT)?;
    drop(child);
    let messages = history::read_or_empty(&workload.history)?;
    let new_messages = &messages[initial_len..];
    stats.runs += 1;
    stats.reported += u64::from(new_messages.iter().any(|message| matches!(message, Message::Error { .. })));
    stats.poisoned += u64::from(
        new_messages.iter().any(|message| matches!(message, Message::Error { poisoned: true, .. })),
    );
    if !status.success() {
        stats.exited += 1;
        let opened = new_messages.iter().any(|message| matches!(message, Message::Open));
        let stderr = fs::read_to_string(&stderr).unwrap_or_default();
        ensure!(!opened || out_of_memory(status, calls), "the workload failed with {status}: {stderr}");
    }
    let report = check_log(&workload.dir, &Expected::new(&messages))?;
    ensure!(report.passed(), "{report:#?}");
    Ok(())
}

/// Returns whether the process aborted because the allocator's `mmap` failed, which the log cannot prevent.
fn out_of_memory(status: ExitStatus, calls: &str) -> bool {
    calls == "mmap" && (status.signal() == Some(SIGABRT) || status.code() == Some(128 + SIGABRT))
}
