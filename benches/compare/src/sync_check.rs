//! Checks that an engine syncs before it acknowledges a durable append.
//!
//! A child process appends under `strace` and marks the start and end of each append by calling `statx`
//! on a nonexistent path. A successful sync must both start and finish between each pair of markers.
//! The check does not verify which file was synced.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use stratalog::ingest::OperationRecord;
use stratalog_bench::Workload;
use stratalog_bench::engine::{Config, EngineInfo};
use stratalog_bench::ingest::QueueConfig;

const PRODUCERS: usize = 4;
const APPENDS_PER_PRODUCER: usize = 25;
const RECORD_BYTES: usize = 2048;
/// Markers have the form `<prefix>/{begin,end}/<producer>/<index>`.
const MARKER_PREFIX: &str = "/stratalog-compare-marker";
const TRACE_FILTER: &str = "trace=statx,openat,fsync,fdatasync,msync,write,writev,pwrite64,pwritev,pwritev2";

/// The way in which the engine is used.
#[derive(Debug, Clone, Copy, PartialEq, clap::ValueEnum)]
pub(crate) enum Mode {
    Durable,
    /// Tests use this to prove that the check can fail.
    Buffered,
    /// As the queue of the ingest workloads, beside its consumer.
    Ingest,
}

/// Checks each kind of durable append that an engine has.
pub(crate) fn check_engine(info: &EngineInfo, dir: &Path) -> Result<()> {
    if info.can_run(Workload::DurableBatches) {
        check(info.name, dir, Mode::Durable)?;
    }
    if info.open_queue.is_some() {
        check(info.name, dir, Mode::Ingest)?;
    }
    Ok(())
}

/// Runs the check in a temporary subdirectory of `dir`.
pub(crate) fn check(engine: &str, dir: &Path, mode: Mode) -> Result<()> {
    let data_dir = tempfile::tempdir_in(dir)?;
    let trace = tempfile::NamedTempFile::new_in(dir)?;
    let status = Command::new("strace")
        .args(["-f", "-qq", "-s", "96", "-e", "signal=none", "-e", TRACE_FILTER, "-o"])
        .arg(trace.path())
        .arg(std::env::current_exe()?)
        .args(["traced-appends", engine])
        .arg(data_dir.path())
        .arg(format!("{mode:?}").to_lowercase())
        .status()
        .context("failed to run strace; install it or pass --skip-sync-check")?;
    ensure!(status.success(), "the traced process failed: {status}");
    let TraceStats { appends, unsynced } = analyze(&fs::read_to_string(trace.path())?);
    let expected = PRODUCERS * APPENDS_PER_PRODUCER;
    ensure!(appends == expected, "expected {expected} appends in the trace, found {appends}");
    ensure!(unsynced == 0, "{unsynced} of {appends} appends returned without a sync");
    Ok(())
}

/// The body of the traced child process.
pub(crate) fn traced_appends(info: &EngineInfo, dir: &Path, mode: Mode) -> Result<()> {
    if mode == Mode::Ingest {
        let open = info.open_queue.context("this engine is not a queue")?;
        let queue = open(dir, QueueConfig::default(), Arc::default())?;
        let batch = &*vec![OperationRecord::delete("id")].leak();
        append_between_markers(|_| Ok(|| queue.submit(0, batch).map(drop)))?;
        return queue.close();
    }
    let config = Config {
        durable: mode == Mode::Durable,
        record_bytes: RECORD_BYTES,
        producers: PRODUCERS,
        capacity_bytes: 8 << 20,
        random_reads: false,
    };
    let engine = (info.open)(dir, config)?;
    append_between_markers(|id| {
        let mut append = engine.producer(id)?;
        Ok(move || append(&[&[1; RECORD_BYTES]]))
    })?;
    engine.close()
}

/// Runs the producer threads. Each passes its ID to `producer`, and gets a function that makes one append.
fn append_between_markers<P: FnMut() -> Result<()>>(
    producer: impl Fn(usize) -> Result<P> + Sync,
) -> Result<()> {
    let produce = |id| {
        let mut append = producer(id)?;
        for index in 0..APPENDS_PER_PRODUCER {
            let _ = fs::metadata(format!("{MARKER_PREFIX}/begin/{id}/{index}"));
            append()?;
            let _ = fs::metadata(format!("{MARKER_PREFIX}/end/{id}/{index}"));
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PRODUCERS).map(|id| scope.spawn(move || produce(id))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a producer panicked"))?)
    })
}

#[derive(Debug, Default)]
struct TraceStats {
    appends: usize,
    unsynced: usize,
}

/// Counts the completed appends in `strace -f` output, and how many of them contain no complete sync.
fn analyze(trace: &str) -> TraceStats {
    let mut stats = TraceStats::default();
    let mut append_starts: HashMap<&str, usize> = HashMap::new();
    // The line on which each thread's unfinished sync started.
    let mut sync_starts: HashMap<&str, usize> = HashMap::new();
    let mut synced_files: HashSet<&str> = HashSet::new();
    // The latest starting line of any completed sync.
    let mut latest: Option<usize> = None;
    for (line_number, line) in trace.lines().enumerate() {
        let Some((thread, call)) = line.split_once(char::is_whitespace) else { continue };
        let call = call.trim_start();
        if let Some((_, marker)) = call.split_once(MARKER_PREFIX).filter(|_| call.starts_with("statx(")) {
            let name = marker.split('"').next().unwrap_or_default();
            if let Some(append) = name.strip_prefix("/begin") {
                append_starts.insert(append, line_number);
            } else if let Some(begin) =
                name.strip_prefix("/end").and_then(|append| append_starts.remove(append))
            {
                stats.appends += 1;
                stats.unsynced += usize::from(latest.is_none_or(|sync| sync < begin));
            }
        } else if call.starts_with("openat(") && (call.contains("O_SYNC") || call.contains("O_DSYNC")) {
            synced_files.extend(call.rsplit_once("= ").map(|(_, file)| file.trim()));
        } else if let Some(resumed) = call.strip_prefix("<... ") {
            if let Some(begin) = sync_starts.remove(thread).filter(|_| succeeded(resumed)) {
                latest = latest.max(Some(begin));
            }
        } else if is_sync(call, &synced_files) {
            if call.ends_with("<unfinished ...>") {
                sync_starts.insert(thread, line_number);
            } else if succeeded(call) {
                latest = latest.max(Some(line_number));
            }
        }
    }
    stats
}

fn is_sync(call: &str, synced_files: &HashSet<&str>) -> bool {
    let Some((name, arguments)) = call.split_once('(') else { return false };
    match name {
        "fsync" | "fdatasync" => true,
        "msync" => arguments.contains("MS_SYNC"),
        "write" | "writev" | "pwrite64" | "pwritev" | "pwritev2" => {
            let file = arguments.split([',', ')']).next().unwrap_or_default();
            synced_files.contains(file) || arguments.contains("RWF_DSYNC") || arguments.contains("RWF_SYNC")
        }
        _ => false,
    }
}

fn succeeded(call: &str) -> bool {
    call.rsplit_once("= ").is_some_and(|(_, result)| !result.starts_with('-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marker(thread: u32, event: &str) -> String {
        format!("{thread} statx(AT_FDCWD, \"{MARKER_PREFIX}/{event}\", 0, STATX_ALL, 0x7ff) = -1 ENOENT\n")
    }

    fn count_appends(lines: &[&str]) -> (usize, usize) {
        let trace: String = lines
            .iter()
            .map(|line| match line.split_once(' ') {
                Some((thread, event)) if event.starts_with("begin") || event.starts_with("end") => {
                    marker(thread.parse().unwrap(), event)
                }
                _ => format!("{line}\n"),
            })
            .collect();
        let stats = analyze(&trace);
        (stats.appends, stats.unsynced)
    }

    #[test]
    fn sync_between_markers_is_accepted() {
        assert_eq!(count_appends(&["1 begin/0/0", "1 fdatasync(5)     = 0", "1 end/0/0"]), (1, 0));
        assert_eq!(count_appends(&["1 begin/0/0", "1 msync(0x7f, 4096, MS_SYNC) = 0", "1 end/0/0"]), (1, 0));
    }

    #[test]
    fn write_without_sync_is_rejected() {
        assert_eq!(count_appends(&["1 begin/0/0", "1 pwrite64(5, \"x\"..., 9, 0) = 9", "1 end/0/0"]), (1, 1));
        assert_eq!(count_appends(&["1 begin/0/0", "1 msync(0x7f, 4096, MS_ASYNC) = 0", "1 end/0/0"]), (1, 1));
    }

    #[test]
    fn concurrent_sync_must_start_after_append() {
        let lines = [
            "1 begin/0/0",
            "2 fdatasync(5 <unfinished ...>",
            "3 begin/1/0",
            "2 <... fdatasync resumed>) = 0",
            "1 end/0/0",
            "3 end/1/0",
        ];
        // The sync started before the second append, so it does not cover that append.
        assert_eq!(count_appends(&lines), (2, 1));
    }

    #[test]
    fn failed_sync_is_rejected() {
        assert_eq!(count_appends(&["1 begin/0/0", "1 fsync(5) = -1 EIO", "1 end/0/0"]), (1, 1));
        let resumed =
            ["1 begin/0/0", "1 fsync(5 <unfinished ...>", "1 <... fsync resumed>) = -1 EIO", "1 end/0/0"];
        assert_eq!(count_appends(&resumed), (1, 1));
    }

    #[test]
    fn write_to_o_dsync_file_is_accepted() {
        let lines = [
            "1 openat(AT_FDCWD, \"a\", O_RDWR|O_DSYNC) = 7",
            "1 begin/0/0",
            "1 pwrite64(7, \"x\"..., 9, 0) = 9",
            "1 end/0/0",
        ];
        assert_eq!(count_appends(&lines), (1, 0));
    }
}
