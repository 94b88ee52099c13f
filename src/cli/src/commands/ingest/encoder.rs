//! Encodes input lines as record batches.

use std::borrow::Cow;
use std::sync::Arc;

use stratalog::ingest::JsonError;
use stratalog::internal::table::{RowReader, Survey, parse_row};
use stratalog::{Batch, StreamId, StreamName};

use super::chunks::Chunk;
use super::input::Location;
use super::layout::Layout;
use super::position::RecordsChecksum;
use super::rows;
use crate::error::{CliError, Exit};
use crate::{collection, parse};

/// The largest record that `ingest` appends.
pub(super) const MAX_RECORD_BYTES: usize = 64 << 20;

/// Consecutive records of one collection, which commit together.
#[derive(Debug)]
pub(super) struct StreamBatch {
    pub(super) collection: StreamName,
    pub(super) batch: Batch,
    pub(super) checksum: RecordsChecksum,
    pub(super) first: Location,
    pub(super) last: Location,
}

/// Converts input lines to the payloads stored in the log.
#[derive(Debug, Clone)]
pub(super) struct Encoder {
    /// Whether `--collection` overrides the collection named by each line.
    fixed_collection: bool,
    /// The most recent collection, as spelled and as parsed.
    last: (String, StreamName),
    layout: Arc<Layout>,
    reader: RowReader,
}

impl Encoder {
    pub(super) fn new(collection: Option<&StreamName>, layout: Arc<Layout>) -> Self {
        let first = collection.cloned().unwrap_or_else(|| collection::DEFAULT.into());
        let last = (collection::spell(&first), first);
        let reader = RowReader::new(Arc::clone(&layout.columns));
        Encoder { fixed_collection: collection.is_some(), last, layout, reader }
    }

    /// Returns what the lines of JSON have shown since the last call.
    pub(super) fn take_survey(&mut self) -> Survey {
        std::mem::take(&mut self.reader.survey)
    }

    /// Appends the encoded record to `payload`, and returns the collection that the line names.
    pub(super) fn encode_record<'a>(
        &mut self,
        line: &'a [u8],
        location: &Location,
        payload: &mut Vec<u8>,
    ) -> Result<Cow<'a, str>, CliError> {
        if location.is_row {
            let (collection, record) = rows::split_line(line);
            payload.extend_from_slice(record);
            return Ok(collection.into());
        }
        let row =
            parse_row(line, &mut self.reader, self.layout.partition(&location.file)).map_err(|error| {
                other_format(line, location).unwrap_or_else(|| invalid_line(line, location, &error))
            })?;
        row.record.encode_into(payload).map_err(|error| location.invalid(error))?;
        Ok(row.collection.map_or(collection::DEFAULT.into(), Cow::Owned))
    }

    /// Appends the encoded record to `payload` and returns its stream. Fails if the line is invalid.
    pub(super) fn encode_line(
        &mut self,
        line: &[u8],
        location: &Location,
        payload: &mut Vec<u8>,
    ) -> Result<StreamId, CliError> {
        let invalid = |reason: String| location.invalid(reason);
        let start = payload.len();
        let collection = self.encode_record(line, location, payload)?;
        let size = payload.len() - start;
        if size > MAX_RECORD_BYTES {
            return Err(invalid(format!(
                "expected a record of at most {MAX_RECORD_BYTES} bytes, found {size}"
            )));
        }
        if !self.fixed_collection && self.last.0 != collection {
            let validated =
                parse::collection(&collection).map_err(|reason| invalid(format!("collection: {reason}")))?;
            self.last = (collection.into_owned(), validated);
        }
        Ok(self.last.1.id())
    }

    /// Encodes a chunk, starting a new batch whenever the collection changes.
    ///
    /// # Errors
    /// Fails on the first invalid line, in which case no part of the chunk may be written.
    pub(super) fn encode_chunk(&mut self, chunk: &Chunk) -> Result<Vec<StreamBatch>, CliError> {
        let mut batches: Vec<StreamBatch> = Vec::new();
        let mut payload = Vec::new();
        for (line, location) in chunk.lines() {
            payload.clear();
            let stream = self.encode_line(line, location, &mut payload)?;
            match batches.last_mut() {
                Some(current) if current.collection.id() == stream => {
                    current.batch.push(&payload);
                    current.checksum.add(stream, &payload);
                    current.last = location.clone();
                }
                _ => {
                    let mut checksum = RecordsChecksum::default();
                    checksum.add(stream, &payload);
                    let batch = Batch::one(&payload);
                    let first = location.clone();
                    let last = location.clone();
                    batches.push(StreamBatch {
                        collection: self.last.1.clone(),
                        batch,
                        checksum,
                        first,
                        last,
                    });
                }
            }
        }
        Ok(batches)
    }
}

fn invalid_line(line: &[u8], location: &Location, error: &JsonError) -> CliError {
    let invalid = location.invalid(error);
    if error.is_in_cell() {
        invalid.help("an option such as --id-column, --metadata-columns or --exclude-columns can give a column another meaning")
    } else if line.contains(&0) || str::from_utf8(line).is_err() {
        invalid.help("if the input is text in another encoding, save it as UTF-8")
    } else {
        invalid
    }
}

/// Returns the error for an invalid line if that shows its input not to be JSON Lines.
fn other_format(line: &[u8], location: &Location) -> Option<CliError> {
    const CONVERT_JSON: &str = "convert it with `jq -c FILTER FILE | stratalog ingest -`, where FILTER is '.[]' for an array, and otherwise '.'";
    let (format, help) = match line.trim_ascii() {
        [0xef, 0xbb, 0xbf, ..] => {
            ("files with byte order marks that were joined", "pass each file as an argument")
        }
        _ if location.line > 1 => return None,
        [b'[', ..] => ("a JSON array", CONVERT_JSON),
        [b'{'] => ("JSON with several lines for each object", CONVERT_JSON),
        line if line.starts_with(b"ARROW1") => ("Arrow's own format, or Feather", "save it as Parquet"),
        line if line.starts_with(br#"{"id":{"#) => (
            "an object for each column",
            "write it with pandas' `to_json(FILE, orient=\"records\", lines=True)`",
        ),
        [b'{', ..] => return None,
        header if header.iter().any(|byte| b",;\t".contains(byte)) && !header.contains(&0) => (
            "CSV",
            "convert it to JSON Lines or Parquet, and keep its IDs as texts, as with pandas' `read_csv(FILE, dtype={\"id\": str})`",
        ),
        _ => return None,
    };
    let message = format!(
        "{location}: expected JSON Lines, with one object on each line, but this looks like {format}"
    );
    Some(CliError::new(Exit::BadInput, message).help(help))
}
