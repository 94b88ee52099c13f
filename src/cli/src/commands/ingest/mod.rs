//! The `ingest` command.
//!
//! Lines flow from [`input`] through [`chunks`] to the producer threads of the [`pipeline`]. Before that,
//! [`load`] skips any records that an earlier run has already written.

mod chunks;
mod dataset;
mod encoder;
mod input;
mod layout;
mod load;
mod other_formats;
mod partition;
mod pipeline;
mod position;
mod replace;
mod review;
mod rows;
mod summary;

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stratalog::ingest::{Ingest, IngestOptions};
use stratalog::{Durability, Log, LogOffset, StreamName};

use super::recover::RecoverySummary;
use crate::collection::check_spelling;
use crate::error::{CliError, Exit};
use crate::formatting::{option, quantity};
use crate::log_directory::{self, DiskLimit};
use crate::output::{self, Output};
use crate::stop_signal::StopSignal;
use crate::target::LogFlag;
use crate::{parse, progress};
use chunks::{ChunkSize, Chunks};
use encoder::Encoder;
use input::{Lines, STDIN};
use layout::{ColumnArgs, Layout};
use load::Load;
pub(super) use load::is_load;
use pipeline::Pipeline;
use review::Review;
use summary::Summary;

/// The default linger time when reading from a pipe.
const PIPE_LINGER: Duration = Duration::from_millis(200);

/// Append records from JSON Lines or Parquet, creating the log if necessary.
///
/// Each non-blank line is one record. gzip and zstd compression are detected automatically, and so is UTF-16 with a
/// byte order mark. With the `parquet` feature, each row of a Parquet file is one record.
///
/// The columns id, operation, embedding, encoding, document, uri, metadata and collection supply those fields. Only id
/// is required, and the default operation is UPSERT. Other columns become metadata, which can be strings, numbers,
/// booleans and lists of these. Dates, times and UUIDs become strings, and an object, a struct or a map becomes keys such
/// as author.name. Any other type is rejected, unless --exclude-columns leaves that column out. Embeddings become 32-bit
/// floats, unless their type or encoding is INT32.
///
/// The command says which column supplies each field. It ignores seq_id, log_offset, unix_micros and the index of pandas. It
/// refuses a column whose name looks like a misspelled field, a column with lists of floats if none supplies the embedding, and
/// an input whose adds and upserts have other columns, but neither an embedding nor a document. A pipe is judged by its lines
/// so far. JSON has no dates, so they stay as their writer has put them.
///
/// A directory such as year=2024 in a file's path supplies metadata, and one such as collection=acme the collection, unless the
/// row has its own. No directory supplies another field. The extra files of a data set, such as _SUCCESS, are skipped.
///
/// A collection is a name or a hyphenated UUID. The input must give a named collection by its name.
///
/// The log always holds a prefix of the input, in order, even with several producers. Batches are atomic,
/// and end early at the end of each file, on a change of collection or after 16 MiB. If
/// a line is invalid, neither its batch nor any later batch is written. Ctrl-C and SIGTERM commit the lines
/// read so far and close the log.
///
/// A new run appends its whole input, and prints a load ID when it starts. To continue an interrupted run,
/// give the same input and pass that ID to --load-id.
///
/// With --replace, each collection in the input ends up with exactly the input's rows. Each row is complete, so what it omits is
/// removed, and an unchanged one appends nothing. Missing rows are deleted only once the whole input has been read, so after a
/// failure, run the same command again. A pipe that is cut short looks like a complete input, so prefer a file.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Input files, read in order; `-` or no files means standard input
    #[arg(value_name = "FILE")]
    files: Vec<OsString>,
    #[command(flatten)]
    pub(crate) log: LogFlag,
    /// Collection for all records, by name or UUID; defaults to each line's "collection" field, or
    /// "default"
    #[arg(long, value_name = "NAME", value_parser = parse::collection)]
    collection: Option<StreamName>,
    /// Log offset of the first record, when migrating a collection that has no records in this log
    #[arg(long, value_name = "N", requires = "collection")]
    #[arg(value_parser = parse::positive, allow_negative_numbers = true)]
    first_log_offset: Option<u64>,
    /// Maximum number of records per batch; defaults to 100, or to about 256 KiB of input if that is more
    #[arg(long, value_name = "N")]
    #[arg(value_parser = parse::number_in(1..=1_048_576), allow_negative_numbers = true)]
    batch: Option<u32>,
    /// Maximum time to wait for a batch to fill; defaults to 200ms for pipes and no limit for files
    #[arg(long, value_name = "TIME", value_parser = parse::duration, allow_hyphen_values = true)]
    linger: Option<Duration>,
    /// Number of threads that parse and submit batches
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = parse::number_in(1..=256), allow_negative_numbers = true)]
    producers: u32,
    /// Whether an acknowledged batch survives power loss at once (sync), or after a sync interval, which is 500ms
    /// unless given (buffered:2s, buffered:never); only for a directory, where the default is sync
    #[arg(long, value_name = "sync|buffered[:TIME]", value_parser = durability)]
    durability: Option<Durability>,
    #[command(flatten)]
    limit: DiskLimit,
    /// Make the load repeatable under this ID, which is a name of your choice or one that an earlier run
    /// printed. Skips the records that the ID has stored, even if they have since been deleted, and fails if
    /// they differ from the input or if the log may have forgotten them
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    load_id: Option<String>,
    /// Append the last SeqId of each acknowledged batch to this file, one per line
    #[arg(long, value_name = "FILE")]
    acks: Option<PathBuf>,
    /// Make the collections in the input equal to it, and delete their other rows
    #[arg(long, conflicts_with_all = ["load_id", "acks", "first_log_offset", "batch", "linger", "producers"])]
    replace: bool,
    /// Print one JSON object at the end instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    columns: ColumnArgs,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let directory = args.log.target().directory()?;
    let names = args.names()?;
    let layout = Layout::new(&args.columns, &names)?;
    let encoder = Encoder::new(args.collection.as_ref(), Arc::clone(&layout));
    let (total_bytes, mut review) = check_inputs(args, &names, &layout)?;
    let open_acks = |path: &PathBuf| {
        File::options().create(true).append(true).open(path).map_err(CliError::io("open", path))
    };
    let acks = args.acks.as_ref().map(open_acks).transpose()?;
    let stop = StopSignal::install()?;
    let log = match directory {
        Some(dir) => open(args, dir)?,
        None => connect(args)?,
    };
    // Any name can be created, so this is only a warning.
    if let Some(Err(warning)) = args.collection.as_ref().map(|name| check_spelling(&log, name)) {
        output::note(warning);
    }
    let template = match total_bytes {
        Some(_) => "{bar:10} {bytes}/{total_bytes}, {eta} left, {wide_msg}",
        None => "{spinner} {bytes}, {elapsed}, {wide_msg}",
    };
    let lines = Lines::new(&names, layout, stop.clone());
    if args.replace {
        review::print(&review.news());
        let summary =
            replace::run(&log, lines, &stop, encoder, review, &progress::start(template, total_bytes))?;
        log.close()?;
        return out.result(args.json, &summary).map(|()| Exit::Success);
    }
    let load = Load::find(args, &log)?;
    output::note(format_args!("load ID {}", load.id));
    review::print(&review.news());
    let progress = progress::start(template, total_bytes);
    let linger = args.linger.or(total_bytes.is_none().then_some(PIPE_LINGER));
    let size = args.batch.map_or(ChunkSize::default_for(&log), |lines| ChunkSize::lines(lines as usize));
    let mut chunks = Chunks::start(lines, size, linger)?;
    let mut skipping = encoder.clone();
    let start = load.skip(&mut chunks, &mut skipping, &progress)?;
    review.admit(&skipping.take_survey())?;
    let skipped = start.records();
    if let (Some(first), Some(name), 0) = (args.first_log_offset, &args.collection, skipped) {
        log.collection(name).continue_at(LogOffset(first))?;
    }

    let baseline = log.log().map(|local| local.stats().commits);
    let started = Instant::now();
    let pipeline = Pipeline::new(&log, &load, start, review, &progress, acks);
    let (acked, result) = pipeline.run(&mut chunks, &encoder, args.producers as usize);
    // A server applies its own durability setting.
    let result = result.and_then(|()| Ok(log.log().map_or(Ok(()), Log::sync)?));
    let elapsed = started.elapsed();
    drop(progress);
    let total = skipped + acked.records;
    let hint =
        format!("to continue, give the same input from its start, with {}", option("--load-id", &load.id));
    result.map_err(|error| match &error {
        // After any other error, a batch may have been stored without being acknowledged.
        CliError::Failed(failure) if total == 0 && matches!(failure.exit, Exit::Usage | Exit::BadInput) => {
            error
        }
        _ => error.help(format!("this run wrote {}; {hint}", quantity(acked.records, "record"))),
    })?;
    let is_interrupted = chunks.is_interrupted();
    let summary =
        Summary::new(args.log.target().describe(&log), load.id, &log, baseline, &acked, skipped, elapsed)?;
    log.close()?;
    out.result(args.json, &summary)?;
    if !is_interrupted {
        return Ok(Exit::Success);
    }
    let message = format!("stopped by a signal after ingesting {}", quantity(total, "record"));
    Err(CliError::new(Exit::Interrupted, message).help(hint))
}

impl Args {
    /// Returns the inputs that can have rows.
    fn names(&self) -> Result<Vec<OsString>, CliError> {
        if self.files.is_empty() {
            return Ok(vec![STDIN.into()]);
        }
        if self.files.iter().filter(|name| *name == STDIN).count() > 1 {
            return Err(CliError::new(Exit::Usage, "standard input was given more than once")
                .help("use `-` only once"));
        }
        let (extra, data): (Vec<_>, _) = self.files.iter().cloned().partition(|name| dataset::is_extra(name));
        if let Some(first) = extra.first() {
            output::note(format_args!(
                "skipping {} that a data set keeps beside its rows, such as {}",
                quantity(extra.len() as u64, "file"),
                input::display_name(first)
            ));
        }
        Ok(data)
    }
}

/// Checks that every input can be opened and understood, before the log is created or modified. Also returns their total size, if
/// all of them are regular files.
fn check_inputs(
    args: &Args,
    names: &[OsString],
    layout: &Arc<Layout>,
) -> Result<(Option<u64>, Review), CliError> {
    let sizes: Vec<_> = names.iter().map(|name| input::check(name)).collect::<Result<_, _>>()?;
    let files: Vec<_> = names.iter().zip(&sizes).filter_map(|(name, size)| size.map(|_| name)).collect();
    let review = Review::preview(&files, files.len() < names.len(), layout, args.collection.is_some())?;
    Ok((sizes.into_iter().sum(), review))
}

fn connect(args: &Args) -> Result<Ingest, CliError> {
    if args.durability.is_some() {
        args.log.target().require_directory("--durability")?;
    }
    args.log.target().open_writable(args.limit)
}

fn open(args: &Args, dir: &Path) -> Result<Ingest, CliError> {
    log_directory::check_not_file(dir)?;
    let options = log_directory::options()
        .durability(args.durability.unwrap_or(Durability::Sync))
        .max_disk_bytes(args.limit.max_disk_bytes)
        .max_record_bytes(encoder::MAX_RECORD_BYTES as u64)
        .max_batch_bytes(256 << 20)
        // Each load registers a new producer.
        .max_producers(16 << 20);
    let log = options.open(dir)?;
    if !log.recovery().clean {
        RecoverySummary(log.recovery()).to_string().lines().for_each(output::note);
    }
    Ok(IngestOptions::new().wrap(log)?)
}

fn durability(text: &str) -> Result<Durability, String> {
    let expected =
        || "expected sync, buffered or buffered:TIME, such as buffered:2s or buffered:never".to_owned();
    match text {
        "sync" => return Ok(Durability::Sync),
        "buffered" => return Ok(Durability::BUFFERED),
        "buffered:never" => return Ok(Durability::Buffered(None)),
        _ => {}
    }
    let time = text.strip_prefix("buffered:").ok_or_else(expected)?;
    parse::duration(time).map(|interval| Durability::Buffered(Some(interval))).map_err(|_| expected())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durability_parsing() {
        assert_eq!(durability("sync"), Ok(Durability::Sync));
        assert_eq!(durability("buffered:200ms"), Ok(Durability::Buffered(Some(Duration::from_millis(200)))));
        assert_eq!(durability("buffered:never"), Ok(Durability::Buffered(None)));
        for invalid in [
            "",
            "Sync",
            "every",
            "buffered:",
            "buffered:5",
            "buffered:0s",
            "buffered:ms",
            "buffered:-1s",
            "buffered:99999999999999999999s",
        ] {
            assert!(durability(invalid).is_err(), "{invalid}");
        }
    }
}
