//! `demo`: ingests real records, kills the process meanwhile, and shows that no acknowledged record
//! was lost; then the same with a consumer.

mod consumer;

use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use stratalog::storage::DiskStorage;
use stratalog::{Log, check};

use super::ingest::compare;
use super::ingest::encoder::Encoder;
use super::ingest::lines::Lines;
use super::recover::Recovered;
use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count};
use crate::log_directory;
use crate::output::Output;
use crate::stop_signal::StopSignal;
use consumer::Consumer;

/// Real records, so that the demo runs wherever the program does.
const SAMPLE: &[u8] = include_bytes!(concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../tests/data/debian-packages-minilm-1000.jsonl.gz"
));
const COLLECTION: &str = "demo";
const BATCH: u64 = 10;
const MIN_RECORDS: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Show that kill -9 loses no acknowledged record.
///
/// Ingests real records, kills the ingest, recovers and resumes. Then consumes the records, kills the
/// consumer and continues. At the end it purges and verifies the log.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// JSON Lines to use instead of the sample in the program
    #[arg(long, value_name = "FILE")]
    records: Option<PathBuf>,
    /// The directory for the log, which then stays there; by default a temporary one
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let stop = StopSignal::install()?;
    // A file that can't be used leaves no directory.
    let given = args.records.as_deref().map(read_lines).transpose()?;
    let dir = args.dir.clone().map_or_else(temporary_directory, Ok)?;
    check_empty(&dir)?;
    let [log, acks, consumed, sample] =
        ["log", "acks", "consumed", "sample.jsonl.gz"].map(|name| dir.join(name));
    let shown = (|| {
        let (records, input) = match (&args.records, given) {
            (Some(records), Some(input)) => (records.clone(), input),
            _ => {
                fs::write(&sample, SAMPLE).map_err(CliError::on("write", &sample))?;
                let input = read_lines(&sample)?;
                (sample, input)
            }
        };
        let demo = Demo { log: log.clone(), acks, consumed, records, input, stop: stop.clone() };
        demo.show(out).map_err(|error| error.in_directory(&demo.log))
    })();
    let stopped = stop.received();
    match (&shown, &args.dir) {
        (Ok(()) | Err(CliError::OutputClosed), None) => drop(fs::remove_dir_all(&dir)),
        (_, None) if stopped => drop(fs::remove_dir_all(&dir)),
        _ => writeln!(out, "the log is in {}", log.display())?,
    }
    shown.map(|()| Exit::Success)
}

struct Demo {
    log: PathBuf,
    acks: PathBuf,
    consumed: PathBuf,
    /// The file of the records.
    records: PathBuf,
    /// Its lines, one for each record.
    input: Vec<Vec<u8>>,
    stop: StopSignal,
}

fn read_lines(file: &Path) -> Result<Vec<Vec<u8>>, CliError> {
    let mut input = Vec::new();
    let mut lines = Lines::new(&[file.into()], Default::default());
    loop {
        let mut line = Vec::new();
        if lines.next_line(&mut line)?.is_none() {
            break;
        }
        if !line.ends_with(b"\n") {
            line.push(b'\n');
        }
        input.push(line);
    }
    if input.len() < MIN_RECORDS {
        let message =
            format!("expected at least {MIN_RECORDS} records in {}, found {}", file.display(), input.len());
        return Err(CliError::new(Exit::BadInput, message)
            .help("name a file with more records: the ingest must last until it is killed"));
    }
    Ok(input)
}

impl Demo {
    fn show(&self, out: &mut Output) -> Result<(), CliError> {
        let total = self.input.len() as u64;
        let shown_total = count(total);
        writeln!(
            out,
            "ingest   {shown_total} records through a pipe, {BATCH} in a batch; each batch is synced before it is acknowledged"
        )?;
        out.flush()?;
        let acked = self.ingest_and_kill()?;
        writeln!(out, "kill -9  during the ingest, {} records acknowledged", count(acked))?;

        let log = log_directory::open_to_write(&self.log)?;
        for (k, line) in Recovered(log.recovery()).to_string().lines().enumerate() {
            writeln!(out, "{:<9}{line}", if k == 0 { "reopen" } else { "" })?;
        }
        let found = self.compare(&log)?;
        expect(found >= acked, "every acknowledged record in the log", format!("{found} of {acked}"))?;
        expect(found.is_multiple_of(BATCH) || found == total, "whole batches", format!("{found} records"))?;
        let more = match found - acked {
            0 => "there are no others".to_owned(),
            more => format!("there are {} more, of whole batches without acknowledgement", count(more)),
        };
        writeln!(
            out,
            "         all {} acknowledged records are in the log, identical; {more}",
            count(acked)
        )?;
        log.close()?;
        out.flush()?;

        self.ingest_the_rest()?;
        let log = log_directory::open_to_read(&self.log)?;
        let all = self.compare(&log)?;
        expect(all == total, &format!("{total} records in the end"), all.to_string())?;
        drop(log);
        let (skipped, appended) = (count(found), count(total - found));
        writeln!(out, "resume   {skipped} records found in the log and compared, {appended} appended")?;
        writeln!(out, "         {shown_total} records in, {} in the log, identical", count(all))?;
        check_stop(&self.stop)?;
        Consumer { log: &self.log, file: &self.consumed, total, stop: &self.stop }.show(out)?;
        writeln!(out, "verify   {}", self.verify()?)
    }

    /// Starts an ingest and kills it when a part of the records is acknowledged. Returns how many
    /// records it acknowledged.
    fn ingest_and_kill(&self) -> Result<u64, CliError> {
        let total = self.input.len() as u64;
        let mut child = self.start_ingest(false)?;
        // The input stops at three quarters, so the ingest can't end before the kill.
        let stop_at = (total * 3 / 4) as usize;
        let target = total / 4 + total / 4 * u64::from(clock_nanos() % 100) / 100;
        let stdin = child.stdin.take();
        let (killed, until_killed) = mpsc::channel::<()>();
        let status = thread::scope(|scope| {
            scope.spawn(move || {
                if let Some(mut stdin) = stdin {
                    // Fails when the ingest is killed.
                    let _ = self.input.iter().take(stop_at).try_for_each(|line| stdin.write_all(line));
                    let _ = until_killed.recv();
                }
            });
            let status = kill_when(child, || {
                check_stop(&self.stop)?;
                Ok(self.acknowledged()? >= target)
            });
            drop(killed);
            status
        })?;
        expect(status.signal() == Some(9), "an ingest killed by signal 9", status.to_string())?;
        self.acknowledged()
    }

    /// The newest SeqId that was acknowledged.
    fn acknowledged(&self) -> Result<u64, CliError> {
        let text = match fs::read_to_string(&self.acks) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(0),
            read => read.map_err(CliError::on("read", &self.acks))?,
        };
        let whole = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        Ok(whole.filter_map(|line| line.parse().ok()).max().unwrap_or(0))
    }

    fn ingest_the_rest(&self) -> Result<(), CliError> {
        let mut child = self.start_ingest(true)?;
        let written = child
            .stdin
            .take()
            .map_or(Ok(()), |mut stdin| self.input.iter().try_for_each(|line| stdin.write_all(line)));
        let status = child.wait().map_err(command_failed)?;
        check_stop(&self.stop)?;
        expect(status.success() && written.is_ok(), "an ingest that resumes", status.to_string())
    }

    fn start_ingest(&self, resume: bool) -> Result<Child, CliError> {
        let mut command = this_program("ingest", &self.log)?;
        command.args(["-", "--collection", COLLECTION, "--batch", &BATCH.to_string()]);
        command.arg("--acks").arg(&self.acks).args(resume.then_some("--resume"));
        command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map_err(command_failed)
    }

    /// Reads every byte of every file. Returns what was read.
    fn verify(&self) -> Result<String, CliError> {
        let report = check::verify(&DiskStorage::existing(&self.log)?, &mut |_| {})?;
        let first = report.findings.first().map_or_else(String::new, |finding| format!(": {finding}"));
        expect(report.is_clean(), "no damage", format!("{} findings{first}", report.findings.len()))?;
        Ok(format!("every byte of {} files read ({}): no damage", report.files, bytes(report.bytes)))
    }

    /// Checks that the records of the log are those of the input, in its order. Returns their number.
    fn compare(&self, log: &Log) -> Result<u64, CliError> {
        let mut lines = Lines::new(&[self.records.clone().into()], Default::default());
        let mut encoder = Encoder::new(Some(COLLECTION));
        compare::compare(log, &mut lines, &mut encoder)
    }
}

/// A command of this program on a log.
fn this_program(command: impl AsRef<OsStr>, log: &Path) -> Result<Command, CliError> {
    let program = std::env::current_exe()
        .map_err(|error| CliError::new(Exit::Failed, format!("find the path of this program: {error}")))?;
    let mut process = Command::new(program);
    process.arg(command).arg("--dir").arg(log);
    Ok(process)
}

/// Kills a process once `reached` returns true, and returns how it ended. It may end before.
fn kill_when(mut child: Child, reached: impl Fn() -> Result<bool, CliError>) -> Result<ExitStatus, CliError> {
    let started = Instant::now();
    let waited = loop {
        match (child.try_wait().map_err(command_failed), reached()) {
            (Ok(None), Ok(false)) if started.elapsed() < TIMEOUT => thread::sleep(Duration::from_micros(100)),
            (Ok(None), Ok(false)) => {
                break Err(unexpected("progress within a minute", "too little".to_owned()));
            }
            (ended, reached) => break ended.and(reached),
        }
    };
    let _ = child.kill();
    let status = child.wait().map_err(command_failed);
    waited.and(status)
}

/// Ends the demo once a signal to stop came.
fn check_stop(stop: &StopSignal) -> Result<(), CliError> {
    match stop.received() {
        false => Ok(()),
        true => Err(CliError::new(Exit::Interrupted, "the demo was stopped by a signal")
            .help("its processes and its temporary directory are gone; run it again")),
    }
}

fn command_failed(error: std::io::Error) -> CliError {
    CliError::new(Exit::Failed, format!("run a command of this program: {error}"))
}

fn expect(held: bool, expected: &str, found: String) -> Result<(), CliError> {
    if held { Ok(()) } else { Err(unexpected(expected, found)) }
}

fn unexpected(expected: &str, found: String) -> CliError {
    CliError::new(Exit::Failed, format!("expected {expected}, found {found}"))
}

fn temporary_directory() -> Result<PathBuf, CliError> {
    let dir = std::env::temp_dir().join(format!("stratalog-demo-{}-{}", std::process::id(), clock_nanos()));
    fs::create_dir(&dir).map_err(CliError::on("create directory", &dir))?;
    Ok(dir)
}

/// The demo starts in an empty directory, so all it finds is its own.
fn check_empty(dir: &Path) -> Result<(), CliError> {
    fs::create_dir_all(dir).map_err(CliError::on("create directory", dir))?;
    let entries = fs::read_dir(dir).map_err(CliError::on("open directory", dir))?;
    match entries.flatten().find(|entry| entry.file_name() != "lost+found") {
        None => Ok(()),
        Some(_) => {
            let message = format!("expected an empty directory, found files in {}", dir.display());
            Err(CliError::new(Exit::Usage, message).help("name a new directory with --dir, or leave it out"))
        }
    }
}

fn clock_nanos() -> u32 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.subsec_nanos())
}
