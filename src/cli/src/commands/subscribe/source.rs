//! Whether an output file continues this log: a place in it is good only for the log, by its id, and for the
//! record at that place, by its content.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stratalog::ingest::parse_line;
use stratalog::{Error, Log, Record, StreamId};

use super::consumer_file::LastRecord;
use crate::error::{CliError, Exit};
use crate::formatting::hex;
use crate::log_directory::has_place_of;

const VERSION: u32 = 1;

/// The content of the file beside the output.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Source {
    version: u32,
    /// The id of the log.
    log: String,
    collection: String,
}

/// `FILE.source`.
fn path_of(output: &Path) -> PathBuf {
    let mut path = output.as_os_str().to_owned();
    path.push(".source");
    path.into()
}

fn id(log: &Log) -> String {
    log.id().map(|id| id.to_string()).unwrap_or_default()
}

/// Names the log of an output file durably, before its first record.
pub(super) fn write(log: &Log, stream: StreamId, output: &Path) -> Result<(), CliError> {
    let path = path_of(output);
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let source = Source { version: VERSION, log: id(log), collection: stream.to_string() };
    let written = (|| {
        let mut text = serde_json::to_vec(&source)?;
        text.push(b'\n');
        let mut file = File::create(&temporary)?;
        file.write_all(&text)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
    })();
    written.map_err(|error| CliError::io("write", &path, &error))
}

/// Checks that the output, which ends with `last`, came from this log as it is now.
pub(super) fn check(log: &Log, stream: StreamId, output: &Path, last: &LastRecord) -> Result<(), CliError> {
    let named = named_log(output)?;
    let is_here = |named: &str| named == id(log) || has_place_of(log, named, last.seq_id);
    if let Some(named) = named.as_ref().filter(|named| !is_here(named)) {
        let found = match log.origin().filter(|origin| origin.log_id.to_string() == **named) {
            Some(origin) => format!("a copy of it that went its own way after SeqId {}", origin.seq_id),
            None => "another one, or made again".to_owned(),
        };
        let message = format!(
            "{} continues log {named} after SeqId {}, found log {} in this directory: {found}",
            output.display(),
            last.seq_id,
            id(log)
        );
        return Err(CliError::new(Exit::Failed, message)
            .help("nothing was changed; name a new file with --output, which gets all records of this log"));
    }
    if last.seq_id > log.committed() {
        // The caller says what that means.
        return Ok(());
    }
    match log.record_at(stream, last.log_offset) {
        Ok(Some(record)) if is_of(&last.line, &record) => {}
        Ok(Some(_) | None) => return Err(other_record(output, last)),
        Err(Error::Purged { log_offset, seq_id, .. }) => {
            if log_offset == last.log_offset && seq_id != last.seq_id {
                return Err(other_record(output, last));
            }
            if named.is_none() {
                return Err(unknown(output, last));
            }
        }
        Err(Error::Gone { .. }) if named.is_some() => {}
        Err(Error::Gone { .. }) => return Err(unknown(output, last)),
        Err(error) => return Err(error.into()),
    }
    match named {
        Some(named) if named == id(log) => Ok(()),
        // Written by an earlier version, or from the log of which this is a copy.
        _ => write(log, stream, output),
    }
}

/// The log that the file beside the output names, if it is there.
fn named_log(output: &Path) -> Result<Option<String>, CliError> {
    let path = path_of(output);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(CliError::on("read", &path))?,
    };
    match serde_json::from_slice::<Source>(&text) {
        Ok(source) if source.version == VERSION => Ok(Some(source.log)),
        _ => {
            let message = format!("{}: expected the source of an output, version {VERSION}", path.display());
            Err(CliError::new(Exit::Failed, format!("{message}, found something else")).help(
                "name another file with --output; or remove this one: then the last record is compared",
            ))
        }
    }
}

/// Whether a line of `subscribe` is of this record.
fn is_of(line: &[u8], record: &Record) -> bool {
    #[derive(Deserialize)]
    struct Raw {
        seq_id: u64,
        unix_micros: i64,
        payload_hex: String,
    }

    if let Ok(raw) = serde_json::from_slice::<Raw>(line) {
        return raw.seq_id == record.seq_id.0
            && raw.unix_micros == record.unix_micros
            && raw.payload_hex == hex(&record.payload);
    }
    let Ok(parsed) = parse_line(line) else { return false };
    let mut payload = Vec::new();
    parsed.record.encode_into(&mut payload).is_ok()
        && parsed.seq_id == Some(record.seq_id.0)
        && parsed.unix_micros.is_none_or(|micros| micros == record.unix_micros)
        && record.payload == payload
}

fn other_record(output: &Path, last: &LastRecord) -> CliError {
    let (file, seq_id, log_offset) = (output.display(), last.seq_id, last.log_offset);
    let message = format!(
        "{file} ends with the record at SeqId {seq_id} (log_offset {log_offset}), found another one there in the log: \
         it was restored from an older copy, or is another log"
    );
    CliError::new(Exit::Failed, message)
        .help("nothing was changed; name a new file with --output, which gets all records of this log")
}

fn unknown(output: &Path, last: &LastRecord) -> CliError {
    let (file, source, seq_id) = (output.display(), path_of(output), last.seq_id);
    let message = format!(
        "{file} ends at SeqId {seq_id}, which the log no longer has, and expected {} to say from which log it came: \
         found no file",
        source.display()
    );
    CliError::new(Exit::Failed, message).help(
        "bring that file back, or name a new file with --output: with --cursor it continues after the cursor",
    )
}
