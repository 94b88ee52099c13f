//! The `demo` command, which kills a writer and a consumer to show that both resume without data loss.

use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use flate2::read::GzDecoder;
use stratalog::ingest::parse_line;
use stratalog::{Log, SeqId, StreamId, check};

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, quantity};
use crate::log_directory::{self, DiskLimit, FreedSpace};
use crate::output::Output;
use crate::stop_signal::StopSignal;

/// Sample records, embedded so that the demo needs no other files. `LICENSE-SAMPLE` gives their source and terms.
const SAMPLE: &[u8] = include_bytes!("../../sample.jsonl.gz");
const COLLECTION: &str = "demo";
const CURSOR: &str = "demo-consumer";
/// Limits the reruns of a consumer that finishes before it can be killed, as it may on a busy machine.
const MAX_ATTEMPTS: u32 = 10;
const BATCH: u64 = 10;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Demonstrate that acknowledged records survive kill -9.
///
/// Ingests sample records, kills the writer, recovers the log and resumes. Then does the same with a
/// consumer, and finally purges and verifies the log.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Keep the log in this directory, and the sample records in its file consumed.jsonl
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let stop = StopSignal::install()?;
    let mut sample = Vec::new();
    GzDecoder::new(SAMPLE).read_to_end(&mut sample).map_err(invalid_sample)?;
    let input = sample.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect();
    let dir = args.dir.clone().map_or_else(temporary_directory, Ok)?;
    crate::log_directory::check_is_path(&dir)?;
    check_empty(&dir)?;
    let [log, acks, output_file] = ["log", "acks", "consumed.jsonl"].map(|name| dir.join(name));
    let demo = Demo { log, acks, output_file, input, stop };
    let result = demo.run(out).map_err(|error| error.in_log(&demo.log));
    let stopped = demo.stop.received();
    match (&result, &args.dir) {
        (Ok(()) | Err(CliError::OutputClosed), None) => drop(fs::remove_dir_all(&dir)),
        (_, None) if stopped => drop(fs::remove_dir_all(&dir)),
        _ => writeln!(out, "the log is in {}", demo.log.display())?,
    }
    result.map(|()| Exit::Success)
}

struct Demo {
    log: PathBuf,
    acks: PathBuf,
    output_file: PathBuf,
    /// The lines of the sample.
    input: Vec<Vec<u8>>,
    stop: StopSignal,
}

fn invalid_sample(error: impl std::fmt::Display) -> CliError {
    CliError::failed(format!("the built-in sample is invalid: {error}"))
}

impl Demo {
    fn run(&self, out: &mut Output) -> Result<(), CliError> {
        let total = self.input.len() as u64;
        let total_text = count(total);
        writeln!(
            out,
            "ingest   writing {total_text} records in batches of {BATCH}, syncing each batch before \
             acknowledging it"
        )?;
        out.flush()?;
        let last_acked = self.ingest_and_kill()?;
        let log = log_directory::open_writable(&self.log, DiskLimit::default())?;
        let Some(last_record) = log.record(last_acked)? else {
            return Err(CliError::failed(format!("the acknowledged SeqId {last_acked} was not recovered")));
        };
        let acked = last_record.log_offset.0;
        writeln!(out, "kill -9  killed the writer after {} records were acknowledged", count(acked))?;

        let scanned = quantity(log.recovery().scanned_records, "record");
        writeln!(out, "recover  reopened the log, and checked the {scanned} after its last checkpoint")?;
        let recovered = self.compare(&log)?;
        ensure(
            recovered >= acked,
            format!("only {recovered} of {acked} acknowledged records were recovered"),
        )?;
        ensure(
            recovered.is_multiple_of(BATCH) || recovered == total,
            format!("partial batch at record {recovered}"),
        )?;
        let extra = match recovered - acked {
            0 => String::new(),
            extra => format!(", plus {} that were in flight", count(extra)),
        };
        writeln!(out, "         all {} acknowledged records are intact{extra}", count(acked))?;
        log.close()?;
        out.flush()?;

        self.resume_ingest()?;
        let log = log_directory::open_read_only(&self.log)?;
        let stored = self.compare(&log)?;
        ensure(stored == total, format!("expected {total} records after resuming, found {stored}"))?;
        drop(log);
        let skipped = count(recovered);
        let appended = count(total - recovered);
        writeln!(
            out,
            "resume   skipped {skipped} records already in the log and appended the other {appended}"
        )?;
        writeln!(out, "         all {total_text} records match the input")?;
        check_stop(&self.stop)?;
        self.consume(out)?;
        self.purge(out)?;
        writeln!(out, "verify   {}", self.verify()?)
    }

    /// Starts an ingest and kills it partway through. Returns the last acknowledged SeqId.
    fn ingest_and_kill(&self) -> Result<SeqId, CliError> {
        let total = self.input.len() as u64;
        let mut child = self.start_ingest()?;
        // Withhold the last quarter of the input so that the writer cannot finish before it is killed.
        let stop_at = (total * 3 / 4 / BATCH * BATCH) as usize;
        let target = fastrand::u64(total / 4..total / 2);
        let stdin = child.stdin.take();
        let (tx, rx) = mpsc::channel::<()>();
        let was_killed = thread::scope(|scope| {
            scope.spawn(move || {
                if let Some(mut stdin) = stdin {
                    // The write fails once the child is killed.
                    let _ = self.input.iter().take(stop_at).try_for_each(|line| stdin.write_all(line));
                    let _ = rx.recv();
                }
            });
            let was_killed = kill_when(&mut child, || {
                check_stop(&self.stop)?;
                self.acknowledged().map(|(first, last)| last - first >= target)
            });
            drop(tx);
            was_killed
        })?;
        if !was_killed {
            self.finish(child, "the writer")?;
            return Err(CliError::failed("the writer exited before it was killed"));
        }
        self.acknowledged().map(|(_, last)| SeqId(last))
    }

    /// Returns the lowest and highest acknowledged SeqIds.
    fn acknowledged(&self) -> Result<(u64, u64), CliError> {
        let text = match fs::read_to_string(&self.acks) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            result => result.map_err(CliError::io("read", &self.acks))?,
        };
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let seq_ids = lines.filter_map(|line| line.parse().ok());
        Ok(seq_ids.clone().min().zip(seq_ids.max()).unwrap_or_default())
    }

    fn resume_ingest(&self) -> Result<(), CliError> {
        let mut child = self.start_ingest()?;
        let write_result = child
            .stdin
            .take()
            .map_or(Ok(()), |mut stdin| self.input.iter().try_for_each(|line| stdin.write_all(line)));
        self.finish(child, "the writer")?;
        write_result.map_err(command_failed)
    }

    /// Waits for a child process. Its notes are shown only if it fails.
    fn finish(&self, child: Child, role: &str) -> Result<(), CliError> {
        let output = child.wait_with_output().map_err(command_failed)?;
        check_stop(&self.stop)?;
        let notes = String::from_utf8_lossy(&output.stderr);
        ensure(output.status.success(), format!("{role} failed ({})\n{}", output.status, notes.trim_end()))
    }

    fn start_ingest(&self) -> Result<Child, CliError> {
        let mut command = subcommand("ingest", &self.log)?;
        command.args(["-", "--collection", COLLECTION, "--batch", &BATCH.to_string()]);
        command.arg("--acks").arg(&self.acks).args(["--load-id", "demo"]);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map_err(command_failed)
    }

    /// Kills and restarts a consumer, then checks that it wrote each record exactly once.
    fn consume(&self, out: &mut Output) -> Result<(), CliError> {
        writeln!(out, "consume  copying the records to a file, tracking progress with a durable cursor")?;
        out.flush()?;
        self.consume_and_kill()?;
        let written = self.read_output()?.iter().filter(|byte| **byte == b'\n').count() as u64;
        let log = log_directory::open_writable(&self.log, DiskLimit::default())?;
        let offset = log.stream(COLLECTION).cursor(CURSOR).get().map_or(0, |cursor| cursor.log_offset.0);
        log.close()?;
        ensure(offset <= written, format!("the cursor is at {offset}, but the file ends at {written}"))?;
        let written = count(written);
        let offset = count(offset);
        writeln!(
            out,
            "kill -9  killed the consumer with {written} records in the file and the cursor at {offset}"
        )?;
        out.flush()?;

        self.finish(self.start_consumer(BATCH)?, "the consumer")?;
        ensure(self.cat()? == self.read_output()?, "the consumer's file differs from the log".to_owned())?;
        let total = count(self.input.len() as u64);
        writeln!(out, "restart  all {total} records are in the file, with no gaps or duplicates")
    }

    /// Starts the consumer and kills it when it has written a third of the records.
    fn consume_and_kill(&self) -> Result<(), CliError> {
        let target = self.cat()?.len() as u64 / 3;
        for _ in 0..MAX_ATTEMPTS {
            let written = || fs::metadata(&self.output_file).map_or(0, |metadata| metadata.len());
            // Small batches slow the consumer down, which leaves more time to kill it.
            let mut child = self.start_consumer(2)?;
            if kill_when(&mut child, || check_stop(&self.stop).map(|()| written() >= target))? {
                return Ok(());
            }
            self.finish(child, "the consumer")?;
            self.reset_consumer()?;
        }
        Err(CliError::failed(format!(
            "the consumer finished before it could be killed, {MAX_ATTEMPTS} times"
        )))
    }

    fn reset_consumer(&self) -> Result<(), CliError> {
        let log = log_directory::open_writable(&self.log, DiskLimit::default())?;
        log.stream(COLLECTION).cursor(CURSOR).rollback(SeqId(0))?;
        log.close()?;
        fs::remove_file(&self.output_file).map_err(CliError::io("remove", &self.output_file))
    }

    fn start_consumer(&self, batch: u64) -> Result<Child, CliError> {
        let mut command = subcommand("subscribe", &self.log)?;
        command.args(["--collection", COLLECTION, "--cursor", CURSOR, "--batch", &batch.to_string()]);
        command.arg("--output").arg(&self.output_file);
        command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().map_err(command_failed)
    }

    fn purge(&self, out: &mut Output) -> Result<(), CliError> {
        let (point, freed) = FreedSpace::measure(&self.log, DiskLimit::default(), |log| {
            Ok(log.stream(COLLECTION).purge_consumed()?)
        })?;
        let purged = point.map_or(0, |point| point.log_offset.0);
        ensure(purged == self.input.len() as u64, format!("only {purged} records were purged"))?;
        ensure(freed.bytes_after < freed.bytes_before, "the purge did not free any space".to_owned())?;
        writeln!(out, "purge    removed the consumed records; {}", freed.usage_change())
    }

    fn cat(&self) -> Result<Vec<u8>, CliError> {
        Ok(subcommand("cat", &self.log)?.output().map_err(command_failed)?.stdout)
    }

    fn read_output(&self) -> Result<Vec<u8>, CliError> {
        fs::read(&self.output_file).map_err(CliError::io("read", &self.output_file))
    }

    /// Verifies the log and returns a summary.
    fn verify(&self) -> Result<String, CliError> {
        let report = check::verify(&self.log, &mut |_| {})?;
        let first = report.findings.first().map_or_else(String::new, |finding| format!(": {finding}"));
        ensure(report.is_clean(), format!("the log is corrupt{first}"))?;
        Ok(format!("checked {} files ({}), no corruption found", report.files, bytes(report.bytes)))
    }

    /// Checks that the log is a prefix of the input, and returns its number of records.
    fn compare(&self, log: &Log) -> Result<u64, CliError> {
        let mut records = 0;
        for record in log.read(..)? {
            let record = record?;
            let mut payload = Vec::new();
            let Some(line) = self.input.get(records as usize) else {
                return Err(CliError::failed("the log has more records than the input"));
            };
            parse_line(line)
                .map_err(invalid_sample)?
                .record
                .encode_into(&mut payload)
                .map_err(invalid_sample)?;
            records += 1;
            let is_equal = record.stream == StreamId::named(COLLECTION) && payload == record.payload;
            ensure(is_equal, format!("record {records} differs from SeqId {}", record.seq_id))?;
        }
        Ok(records)
    }
}

/// Builds a command that runs this executable on `log`.
fn subcommand(command: &str, log: &Path) -> Result<Command, CliError> {
    let mut process = Command::new(std::env::current_exe().map_err(command_failed)?);
    process.arg(command).arg("--dir").arg(log).stderr(Stdio::piped());
    Ok(process)
}

/// Kills `child` once `condition` holds. Returns `false` if it has exited by itself.
fn kill_when(child: &mut Child, condition: impl Fn() -> Result<bool, CliError>) -> Result<bool, CliError> {
    let started = Instant::now();
    let result = loop {
        match (child.try_wait().map_err(command_failed), condition()) {
            (Ok(None), Ok(false)) if started.elapsed() < TIMEOUT => thread::sleep(Duration::from_micros(100)),
            (Ok(None), Ok(false)) => break Err(CliError::failed("timed out waiting for a child process")),
            (status, is_met) => break status.and(is_met),
        }
    };
    // On Windows, the status of a killed process looks like any other failure.
    let was_running = matches!(child.try_wait(), Ok(None));
    let _ = child.kill();
    let status = child.wait().map_err(command_failed);
    result.and(status).map(|status| was_running && !status.success())
}

/// Fails if a stop signal has been received.
fn check_stop(stop: &StopSignal) -> Result<(), CliError> {
    match stop.received() {
        false => Ok(()),
        true => Err(CliError::new(Exit::Interrupted, "the demo was stopped by a signal")
            .help("its child processes and temporary files were cleaned up")),
    }
}

fn command_failed(error: std::io::Error) -> CliError {
    CliError::failed(format!("failed to run a child process: {error}"))
}

fn ensure(condition: bool, message: String) -> Result<(), CliError> {
    if condition { Ok(()) } else { Err(CliError::failed(message)) }
}

fn temporary_directory() -> Result<PathBuf, CliError> {
    let dir = tempfile::TempDir::with_prefix("stratalog-demo-");
    Ok(dir.map_err(CliError::io("create a directory in", &std::env::temp_dir()))?.keep())
}

/// Creates `dir` if necessary and checks that it is empty, so that the demo cannot touch existing data.
fn check_empty(dir: &Path) -> Result<(), CliError> {
    fs::create_dir_all(dir).map_err(CliError::io("create directory", dir))?;
    let entries = fs::read_dir(dir).map_err(CliError::io("open directory", dir))?;
    match entries.flatten().find(|entry| entry.file_name() != "lost+found") {
        None => Ok(()),
        Some(_) => {
            let message = format!("{} is not empty", dir.display());
            Err(CliError::new(Exit::Usage, message).help("choose a new directory, or omit --dir"))
        }
    }
}
