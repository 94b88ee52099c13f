//! `ingest`: JSON Lines into a log.

mod chunks;
pub(super) mod compare;
pub(super) mod encoder;
mod gzip;
pub(super) mod ingest_state;
pub(super) mod input;
pub(super) mod lines;
mod pipeline;
mod place;
mod recorder;
mod resume;
mod summary;
mod zstd;

use std::ffi::OsString;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::storage::{DiskStorage, Storage};
use stratalog::{Durability, Log, LogId, LogOffset, Options, StreamId};

use super::recover::Recovered;
use crate::error::{CliError, Exit};
use crate::formatting::counted;
use crate::output::{self, Output};
use crate::progress::Progress;
use crate::stop_signal::StopSignal;
use crate::{collection, duration, log_directory, number};
use chunks::Chunks;
use encoder::Encoder;
use ingest_state::{IngestState, InputFile};
use input::{ReadControl, STDIN};
use pipeline::Pipeline;
use recorder::Recorder;
use summary::Summary;

/// How long lines of a pipe wait for others of their batch.
const PIPE_LINGER: Duration = Duration::from_millis(200);

/// Append records from JSON Lines.
///
/// Files may be plain, gzip or zstd; the name does not matter. Each line is one record; blank lines
/// are skipped. At any moment the log holds a prefix of the input, in its order, also with several
/// producers. A batch commits whole or not at all. It ends with its file, with its collection, and
/// after 16 MiB of input. If a line is not a record, neither its batch nor anything after it is
/// written. Ctrl-C and SIGTERM commit what was read and close the log.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The inputs, in this order; `-`, or no file at all, is standard input
    #[arg(value_name = "FILE")]
    files: Vec<OsString>,
    /// The directory of the log; created if it does not exist
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// The collection of all records, by name or by UUID; without it each line may name one as
    /// "collection", and the others go to "default"
    #[arg(long, value_name = "NAME|UUID", value_parser = collection::name)]
    pub(crate) collection: Option<String>,
    /// The log_offset of the first record, if the collection comes from another log; it must have no records here
    #[arg(long, value_name = "N", requires = "collection", value_parser = number::parse_positive, allow_negative_numbers = true)]
    first_log_offset: Option<u64>,
    /// The most records in a batch
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = number::within(1..=1_048_576), allow_negative_numbers = true)]
    batch: u32,
    /// The longest time that a line waits for others of its batch; by default 200ms if an input is a
    /// pipe or standard input, and without limit for files
    #[arg(long, value_name = "TIME", value_parser = duration::parse, allow_hyphen_values = true)]
    linger: Option<Duration>,
    /// Threads that parse and wait for acknowledgements
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = number::within(1..=256), allow_negative_numbers = true)]
    producers: u32,
    /// What an acknowledged batch survives: a power cut (sync), a crash of the process
    /// (buffered), or a power cut after the given time (every:200ms)
    #[arg(long, value_name = "sync|buffered|every:TIME", default_value = "sync", value_parser = durability)]
    durability: Durability,
    /// Continue an ingest of the same inputs after the records that are in the log, or were and are
    /// purged. The skipped lines are compared with them. A complete ingest writes nothing twice, and
    /// what was added to the inputs since is appended
    #[arg(long)]
    resume: bool,
    /// Forget an interrupted ingest; the records that it wrote stay in the log
    #[arg(long, conflicts_with = "resume")]
    forget_interrupted: bool,
    /// Append the last SeqId of each batch to this file, a line each, as soon as the batch is
    /// acknowledged: the log must hold these records after any later crash
    #[arg(long, value_name = "FILE")]
    acks: Option<PathBuf>,
    /// Print one JSON object at the end instead of text
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let names = args.names()?;
    let inputs = check_inputs(&names)?;
    let open_acks = |path: &PathBuf| {
        File::options().create(true).append(true).open(path).map_err(CliError::on("open", path))
    };
    let acks = args.acks.as_ref().map(open_acks).transpose()?;
    let stop = StopSignal::install()?;
    log_directory::check_no_file(&args.dir)?;
    let storage: Arc<dyn Storage> = Arc::new(DiskStorage::create(&args.dir)?);
    let log = open(args, &storage)?;
    let source = log.origin().map(|origin| origin.log_id);
    let mut state = match IngestState::load(&storage, id(&log)?, source) {
        Err(_) if args.forget_interrupted => IngestState::empty(&storage, id(&log)?),
        loaded => loaded?,
    };
    let total_bytes = inputs.iter().map(|input| input.bytes).sum::<Option<u64>>();
    // What a pipe sent is in the log, and nobody can send it again.
    let is_pipe = inputs.iter().all(|input| input.bytes.is_none());
    let progress = progress(total_bytes);
    let linger = args.linger.or(total_bytes.is_none().then_some(PIPE_LINGER));
    let control = Arc::new(ReadControl::new(stop));
    let mut chunks = Chunks::start(&names, Arc::clone(&control), args.batch as usize, linger)?;
    let mut encoder = Encoder::new(args.collection.as_deref());
    let beginning = resume::beginning(args, &log, &mut state, inputs, &mut chunks, &mut encoder, &progress)?;
    if let (Some(first), Some(name), 0) =
        (args.first_log_offset, &args.collection, beginning.skipped_records())
    {
        log.continue_stream_at(StreamId::named(name), LogOffset(first))?;
    }

    let (skipped, counters) = (beginning.skipped_records(), log.stats().commits);
    let started = Instant::now();
    let recorder = Mutex::new(Recorder::new(state, beginning.run.clone(), skipped));
    let pipeline = Pipeline::new(&log, &beginning, &recorder, (&progress, &control), acks);
    let (acknowledged, ended) = pipeline.run(&mut chunks, &encoder, args.producers as usize);
    let ended = ended.and_then(|()| Ok(log.sync()?));
    let taken = started.elapsed();
    drop(progress);
    let mut recorder = recorder.into_inner();
    let in_log = skipped + acknowledged.records;
    if let Err(error) = ended {
        if !recorder.has_begun() {
            return Err(error);
        }
        // The log knows better, if this fails. The file names no record that is not durable.
        if log.sync().is_ok() {
            let _ = recorder.end(acknowledged.records, false);
        }
        return Err(error.help(continues(acknowledged.records, is_pipe)));
    }
    let is_cut = chunks.is_cut();
    let summary = Summary::new(&args.dir, &log, counters, &acknowledged, skipped, taken);
    // Before the close: the lock is still held, and all of it is durable.
    recorder.end(acknowledged.records, !is_cut || is_pipe)?;
    log.close()?;
    if encoder.has_seen_numbers() {
        output::note(
            "the seq_id, log_offset and unix_micros of the input are not kept: each record got new ones, in the same order",
        );
    }
    out.result(args.json, &summary)?;
    if !is_cut {
        return Ok(Exit::Success);
    }
    let message = format!("stopped by a signal; {} of the input are in the log", counted(in_log, "record"));
    let stopped = CliError::new(Exit::Interrupted, message);
    Err(stopped.help(match is_pipe {
        true => "run the command again for what the pipe sends from now on; with --resume, if it sends all of it again",
        false => "the same command with --resume continues after them",
    }))
}

fn continues(records: u64, is_pipe: bool) -> String {
    let written = counted(records, "record");
    match is_pipe {
        false => format!(
            "{written} of this run are in the log; the same command with --resume continues after them"
        ),
        true => format!(
            "{written} of this run are in the log; with --resume and the same input from its start the command \
             continues after them; --forget-interrupted goes on with what the pipe sends from now on"
        ),
    }
}

impl Args {
    fn names(&self) -> Result<Vec<OsString>, CliError> {
        if self.files.is_empty() {
            return Ok(vec![STDIN.into()]);
        }
        if self.files.iter().filter(|name| *name == STDIN).count() > 1 {
            let failed = CliError::new(Exit::Usage, "expected standard input at most once, found it twice");
            return Err(failed.help("name `-` only once"));
        }
        Ok(self.files.clone())
    }
}

/// The inputs by name and size. All of them exist.
fn check_inputs(names: &[OsString]) -> Result<Vec<InputFile>, CliError> {
    names.iter().map(|name| Ok(InputFile { name: input::shown(name), bytes: input::check(name)? })).collect()
}

fn progress(total_bytes: Option<u64>) -> Progress {
    let template = match total_bytes {
        Some(_) => "{bar:10} {bytes}/{total_bytes}, {eta} left, {wide_msg}",
        None => "{spinner} {bytes}, {elapsed}, {wide_msg}",
    };
    Progress::new(template, total_bytes)
}

fn open(args: &Args, storage: &Arc<dyn Storage>) -> Result<Log, CliError> {
    let options = Options::new()
        .durability(args.durability)
        .max_record_bytes(encoder::MAX_RECORD_BYTES as u64)
        .max_batch_bytes(256 << 20)
        // Each ingest is a producer of its own.
        .max_producers(16 << 20);
    let log = options.open_storage(Arc::clone(storage))?;
    if !log.recovery().clean {
        Recovered(log.recovery()).to_string().lines().for_each(output::note);
    }
    Ok(log)
}

fn id(log: &Log) -> Result<LogId, CliError> {
    log.id().ok_or_else(|| CliError::new(Exit::Failed, "expected a log with an id, found one without"))
}

fn durability(text: &str) -> Result<Durability, String> {
    let expected = || "expected sync, buffered or every:TIME, such as every:200ms or every:2s".to_owned();
    match text {
        "sync" => return Ok(Durability::Sync),
        "buffered" => return Ok(Durability::Buffered),
        _ => {}
    }
    let time = text.strip_prefix("every:").ok_or_else(expected)?;
    duration::parse(time).map(Durability::SyncEvery).map_err(|_| expected())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_durability_is_parsed_or_refused() {
        assert_eq!(durability("sync"), Ok(Durability::Sync));
        assert_eq!(durability("every:200ms"), Ok(Durability::SyncEvery(Duration::from_millis(200))));
        assert_eq!(durability("every:2s"), Ok(Durability::SyncEvery(Duration::from_secs(2))));
        for bad in [
            "",
            "Sync",
            "every",
            "every:",
            "every:5",
            "every:0s",
            "every:ms",
            "every:-1s",
            "every:99999999999s",
        ] {
            assert!(durability(bad).is_err(), "{bad}");
        }
    }
}
