//! The `inspect` command.

use std::path::{Path, PathBuf};

use stratalog::Error;
use stratalog::internal::{self, Control, Frame, InspectItem};
use stratalog::storage::DiskStorage;

use crate::error::{CliError, Exit};
use crate::log_directory::parent_dir;
use crate::output::Output;

/// Dump the headers and frames of one log file, for debugging.
///
/// Segments, indexes, checkpoints and their .aside copies are detected by content. A torn tail is shown as
/// corruption; use `verify` to distinguish the two. The output follows the internal names of the format, and
/// may change in any release.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A file in a log directory
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Also show the length of each record, which --json always includes
    #[arg(long)]
    records: bool,
    /// Print one JSON object for each line of text
    #[arg(long)]
    json: bool,
}

impl Args {
    /// Returns the directory that contains the file.
    pub(crate) fn dir(&self) -> &Path {
        parent_dir(&self.file)
    }
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    crate::log_directory::check_is_path(&args.file)?;
    let name = args.file.file_name().and_then(|name| name.to_str());
    let Some(name) = name.filter(|_| !args.file.is_dir()) else {
        let message = format!("{} is not a file", args.file.display());
        return Err(CliError::new(Exit::Usage, message).help("specify a file in a log directory"));
    };
    std::fs::metadata(&args.file).map_err(CliError::io("open", &args.file))?;
    let storage = DiskStorage::existing(args.dir())?;
    let mut write_error = None;
    let result = internal::inspect(&storage, name, &mut |item| {
        let result = if args.json { out.json(&item) } else { print_item(&item, args.records, out) };
        result.map_err(|error| {
            write_error = Some(error);
            Error::Closed
        })
    });
    write_error.map_or(Ok(()), Err)?;
    result?;
    Ok(Exit::Success)
}

fn print_item(item: &InspectItem, records: bool, out: &mut Output) -> Result<(), CliError> {
    match item {
        InspectItem::Frame(Frame { position, header, producer, record_bytes }) => {
            write!(out, "{position:>12}  {header:?}")?;
            producer.map_or(Ok(()), |producer| write!(out, " {producer:?}"))?;
            if records { writeln!(out, " record bytes {record_bytes:?}") } else { writeln!(out) }
        }
        InspectItem::Control(Control::Attribute { stream, key, value: Some(value) }) => {
            let value = value.escape_ascii();
            writeln!(out, "{:14}Attribute {{ stream: {stream:?}, key: {key:?}, value: \"{value}\" }}", "")
        }
        InspectItem::Control(control) => writeln!(out, "{:14}{control:?}", ""),
        InspectItem::CorruptRecord { position, seq, expected, found } => {
            writeln!(out, "{position:>12}  CORRUPT record: SeqId {seq}, expected {expected}, found {found}")
        }
        InspectItem::Corruption { position, expected, found, next_valid } => {
            let next = next_valid.map_or("no valid frame follows".to_owned(), |next| {
                format!("the next valid frame is at {next}")
            });
            writeln!(out, "{position:>12}  CORRUPT: expected {expected}, found {found}; {next}")
        }
        other => writeln!(out, "{other:?}"),
    }
}
