//! Runs the benchmark harness in a temporary directory on the user's disk.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use bytesize::ByteSize;
use stratalog_bench::{Dataset, Machine, Report, Runner, Sample, Settings, Workload, baseline, log};

use super::Args;
use crate::error::{CliError, Exit};
use crate::output::{self, Output};
use crate::stop_signal::StopSignal;
use crate::{log_directory, progress};

const DIR_PREFIX: &str = "stratalog-bench-";
const REQUIRED_SPACE: ByteSize = ByteSize::gib(1);
const MIN_RELIABLE_SECONDS: u32 = 20;

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let stop = StopSignal::install()?;
    check_dir(&args.dir)?;
    let machine = Machine::detect(&args.dir);
    let html = args.html.as_deref().map(ReportFile::open).transpose()?;
    let dir = tempfile::TempDir::with_prefix_in(DIR_PREFIX, &args.dir)
        .map_err(CliError::io("create a directory in", &args.dir))?;
    if machine.in_memory {
        output::note(format_args!("{} is in memory, so no disk will be measured", args.dir.display()));
    }

    let samples = measure(args, dir.path(), &stop);
    if args.keep {
        output::note(format_args!("the files are in {}", dir.keep().display()));
    } else if let Err(error) = dir.close() {
        output::note(format_args!("failed to remove the temporary directory: {error}"));
    }
    let mut report = Report::new(Some(machine), &samples?);
    if args.seconds < MIN_RELIABLE_SECONDS {
        report
            .warnings
            .push(format!("short runs are imprecise; use at least --seconds {MIN_RELIABLE_SECONDS}"));
    }
    if let Some(file) = html {
        let path = file.path;
        file.write(&report.to_html().map_err(harness_error)?).map_err(CliError::io("write", path))?;
    }
    out.result(args.json, &report)?;
    Ok(Exit::Success)
}

fn measure(args: &Args, dir: &Path, stop: &StopSignal) -> Result<Vec<Sample>, CliError> {
    let workloads =
        Workload::standard(&args.producers.iter().map(|&count| count as usize).collect::<Vec<_>>());
    let workload_time = Duration::from_secs(args.seconds.into()) / workloads.len() as u32;
    // Short runs use less data, so that setup does not dominate them.
    let append_bytes = u64::from(2 * args.seconds).min(64) << 20;
    let settings = Settings {
        min_rounds: 3,
        workload_time,
        measurement_time: (workload_time / 20).clamp(Duration::from_millis(10), Duration::from_secs(1)),
        warm_up_time: workload_time / 10,
        append_bytes,
        read_bytes: append_bytes / 2,
        sync_file_system: false,
        keep_files: args.keep,
    };
    let data = Dataset::new(args.record_bytes as usize);
    let runner = Runner { dir, data, settings, is_cancelled: &|| stop.received() };
    let engines = [log::STRATALOG, baseline::OVERWRITE, baseline::MEMORY];
    let progress = progress::start("{bar:10} {percent}% {elapsed}, {wide_msg}", Some(workloads.len() as u64));
    let mut samples = Vec::new();
    for workload in workloads {
        progress.set_message(workload.to_string());
        let result = runner.run(workload, &engines);
        if stop.received() {
            return Err(
                CliError::failed("the benchmark was interrupted").help("run it again to get a report")
            );
        }
        samples.extend(result.map_err(harness_error)?);
        progress.inc(1);
    }
    Ok(samples)
}

fn harness_error(error: impl std::fmt::Display) -> CliError {
    CliError::failed(format!("{error:#}"))
}

/// Checks that `dir` is a directory with enough free space and no log.
fn check_dir(dir: &Path) -> Result<(), CliError> {
    let reject = |exit, problem: &str| {
        CliError::new(exit, format!("{} {problem}", dir.display()))
            .help("choose another directory with --dir")
    };
    let entries = fs::read_dir(dir).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => reject(Exit::Usage, "does not exist"),
        io::ErrorKind::NotADirectory => reject(Exit::Usage, "is not a directory"),
        _ => CliError::io("list", dir)(error),
    })?;
    for entry in entries {
        let entry = entry.map_err(CliError::io("list", dir))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".segment") || name == "LOCK" {
            return Err(reject(Exit::Usage, "contains a log"));
        }
        if name.starts_with(DIR_PREFIX) {
            let path = entry.path();
            output::note(format_args!("{} is from another run; remove it if that has ended", path.display()));
        }
    }
    let stat = rustix::fs::statvfs(dir)
        .map_err(io::Error::from)
        .map_err(CliError::io("check the free space in", dir))?;
    let free = ByteSize(stat.f_bavail.saturating_mul(stat.f_frsize));
    if free < REQUIRED_SPACE {
        return Err(reject(Exit::Failed, &format!("has {free} free, but {REQUIRED_SPACE} is required")));
    }
    Ok(())
}

/// An output file that is opened before the benchmark, so that a bad path fails early. If no report is
/// written, an existing file is left unchanged and a new one is removed.
struct ReportFile<'a> {
    path: &'a Path,
    file: File,
    remove_on_drop: bool,
}

impl<'a> ReportFile<'a> {
    fn open(path: &'a Path) -> Result<Self, CliError> {
        log_directory::check_outside_log(path)?;
        let (result, remove_on_drop) = match File::create_new(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                (File::options().write(true).open(path), false)
            }
            result => (result, true),
        };
        Ok(Self { path, file: result.map_err(CliError::io("open", path))?, remove_on_drop })
    }

    fn write(mut self, contents: &str) -> io::Result<()> {
        // Pipes and devices cannot be truncated.
        if self.file.metadata()?.is_file() {
            self.file.set_len(0)?;
        }
        self.file.write_all(contents.as_bytes())?;
        self.remove_on_drop = false;
        Ok(())
    }
}

impl Drop for ReportFile<'_> {
    fn drop(&mut self) {
        if self.remove_on_drop {
            let _ = fs::remove_file(self.path);
        }
    }
}
