//! Records as lines: what `cat`, `tail` and `subscribe` print, and `ingest` reads back.

use std::collections::HashMap;

use serde_json::value::{RawValue, to_raw_value};
use stratalog::ingest::{Envelope, RecordView, write_line};
use stratalog::{Record, StreamId};

use crate::collection::Names;
use crate::error::{CliError, Exit};
use crate::formatting::{hex, utc};

/// A field for people: `unix_micros` as a date and a time of day. `ingest` does not read it.
pub(crate) const TIME: &str = "time";

/// Turns records into lines, one at a time.
#[derive(Debug)]
pub(crate) struct RecordLines {
    raw: bool,
    /// Only these, unless there is none.
    fields: Vec<String>,
    names: Names,
    /// The stream of the last record, and its name.
    stream: (StreamId, String),
    line: Vec<u8>,
}

impl RecordLines {
    /// With `raw`, payloads are shown in hexadecimal and not decoded.
    pub(crate) fn new(raw: bool, names: Names) -> Self {
        let nil = StreamId::default();
        RecordLines { raw, fields: Vec::new(), stream: (nil, names.shown(nil)), names, line: Vec::new() }
    }

    /// Only these fields of a record, in this order; all of them if none is named.
    pub(crate) fn only(self, fields: Vec<String>) -> Self {
        RecordLines { fields, ..self }
    }

    fn select_fields(&mut self, unix_micros: i64) -> serde_json::Result<()> {
        let mut found: HashMap<String, Box<RawValue>> = serde_json::from_slice(&self.line)?;
        found.insert(TIME.to_owned(), to_raw_value(&utc(unix_micros))?);
        let mut line = Vec::with_capacity(self.line.len());
        for (name, value) in self.fields.iter().filter_map(|name| Some((name, found.get(name)?))) {
            line.extend_from_slice(if line.is_empty() { b"{\"" } else { b",\"" });
            line.extend_from_slice(format!("{name}\":{}", value.get()).as_bytes());
        }
        line.extend_from_slice(if line.is_empty() { b"{}\n" } else { b"}\n" });
        self.line = line;
        Ok(())
    }

    /// The line of a record, with its newline.
    ///
    /// # Errors
    /// The payload is not an operation record, and it was to be decoded.
    pub(crate) fn line(&mut self, record: &Record) -> Result<&[u8], CliError> {
        if self.stream.0 != record.stream {
            self.stream = (record.stream, self.names.shown(record.stream));
        }
        let collection = &self.stream.1;
        let (seq_id, log_offset) = (record.seq_id.0, record.log_offset.0);
        let failed = |why: String| {
            CliError::new(Exit::Failed, format!("SeqId {seq_id}: {why}"))
                .help("--raw prints payloads that are not operation records")
        };
        self.line.clear();
        if self.raw {
            let (unix_micros, payload) = (record.unix_micros, hex(&record.payload));
            let collection = serde_json::Value::from(collection.as_str());
            self.line.extend_from_slice(
                format!(
                    "{{\"collection\":{collection},\"seq_id\":{seq_id},\"log_offset\":{log_offset},\
                     \"unix_micros\":{unix_micros},\"payload_hex\":\"{payload}\"}}\n"
                )
                .as_bytes(),
            );
        } else {
            let view =
                RecordView::decode(record.payload.clone()).map_err(|error| failed(error.to_string()))?;
            let (seq_id, log_offset) = (Some(seq_id), Some(log_offset));
            let unix_micros = Some(record.unix_micros);
            let envelope = Envelope { collection: Some(collection), seq_id, log_offset, unix_micros };
            write_line(&mut self.line, envelope, &view.to_record())
                .map_err(|error| failed(error.to_string()))?;
            if !self.fields.is_empty() {
                self.select_fields(record.unix_micros).map_err(|error| failed(error.to_string()))?;
            }
        }
        Ok(&self.line)
    }
}
