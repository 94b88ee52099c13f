//! Writes the records of a response directly from their stored form.
//!
//! The output is what prost produces for the generated types, but no record is copied into such a type first.
//! The field numbers are those of `chroma.proto`, `logservice.proto` and `ingest.proto`.

use bytes::Bytes;
use prost::encoding::{WireType, encode_varint, encoded_len_varint};
use stratalog::ingest::{Encoding, LogRecord, RecordView, ValueView};
use stratalog::{LogOffset, Record, SeqId};

use crate::chroma::ScalarEncoding;
use crate::record::{DOCUMENT_KEY, URI_KEY};

/// One record of a response. The encoding of a response is the concatenation of those of its records.
#[derive(Debug, Clone)]
pub enum ResponseRecord {
    /// A record of a `chroma.PullLogsResponse`.
    PullLogs(LogRecord),
    /// A record of a `stratalog.v1.ReadResponse` with the field `record`, which the client decodes.
    ReadStored(Record),
    /// A record of a `stratalog.v1.ReadResponse` with the field `operation`.
    ReadOperation(LogRecord),
}

impl ResponseRecord {
    /// Returns the record's SeqId.
    #[must_use]
    pub fn seq_id(&self) -> SeqId {
        match self {
            Self::PullLogs(entry) | Self::ReadOperation(entry) => entry.seq_id,
            Self::ReadStored(record) => record.seq_id,
        }
    }

    /// Returns the record as it is stored.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        match self {
            Self::PullLogs(entry) | Self::ReadOperation(entry) => entry.record.payload(),
            Self::ReadStored(record) => &record.payload,
        }
    }

    /// Returns the number of bytes that [`encode`](Self::encode) appends.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        Writer::measure(|out| self.write(out))
    }

    /// Appends the record to an encoded response.
    pub fn encode(&self, response: &mut Vec<u8>) {
        self.write(&mut Writer::Append(response));
    }

    fn write(&self, out: &mut Writer<'_>) {
        out.delimited(1, |out| match self {
            Self::PullLogs(entry) => {
                out.nonzero(1, entry.log_offset.0);
                out.delimited(2, |out| write_operation(&entry.record, out));
            }
            Self::ReadStored(record) => {
                write_position(record.seq_id, record.log_offset, record.unix_micros, out);
                out.nonempty(4, &record.payload);
            }
            Self::ReadOperation(entry) => {
                write_position(entry.seq_id, entry.log_offset, entry.unix_micros, out);
                out.delimited(5, |out| write_operation(&entry.record, out));
            }
        });
    }
}

/// Writes the first fields of a `stratalog.v1.Record`.
fn write_position(seq_id: SeqId, log_offset: LogOffset, unix_micros: i64, out: &mut Writer<'_>) {
    out.nonzero(1, seq_id.0);
    out.nonzero(2, log_offset.0);
    out.nonzero(3, unix_micros as u64);
}

/// Writes a `chroma.OperationRecord`.
fn write_operation(record: &RecordView, out: &mut Writer<'_>) {
    out.nonempty(1, record.id().as_bytes());
    if let Some(embedding) = record.embedding() {
        let encoding = match embedding.encoding() {
            Encoding::Int32 => ScalarEncoding::Int32,
            _ => ScalarEncoding::Float32,
        };
        out.delimited(2, |out| {
            out.nonzero(1, embedding.dimensions() as u64);
            out.nonempty(2, embedding.as_bytes());
            out.nonzero(3, encoding as u64);
        });
    }
    let metadata = record.metadata();
    let reserved = [(DOCUMENT_KEY, record.document()), (URI_KEY, record.uri())];
    let reserved = || reserved.into_iter().filter_map(|(key, text)| Some((key, text?)));
    if metadata.is_some() || reserved().next().is_some() {
        out.delimited(3, |out| {
            let entries = metadata.iter().flat_map(|metadata| metadata.iter());
            for (key, value) in entries.filter(|(key, _)| reserved().all(|(name, _)| name != *key)) {
                out.delimited(1, |out| {
                    out.nonempty(1, key.as_bytes());
                    // A null is sent as an absent value, which deletes the key.
                    if !value.is_null() {
                        out.delimited(2, |out| write_value(&value, out));
                    }
                });
            }
            for (key, text) in reserved() {
                out.delimited(1, |out| {
                    out.bytes(1, key.as_bytes());
                    out.delimited(2, |out| out.bytes(1, text.as_bytes()));
                });
            }
        });
    }
    out.nonzero(4, record.operation().code().into());
}

/// Writes a `chroma.UpdateMetadataValue`.
fn write_value(value: &ValueView<'_>, out: &mut Writer<'_>) {
    if let Some(text) = value.as_str() {
        out.bytes(1, text.as_bytes());
    } else if let Some(number) = value.as_int() {
        out.key(2, WireType::Varint);
        out.varint(number as u64);
    } else if let Some(number) = value.as_float() {
        out.key(3, WireType::SixtyFourBit);
        out.put(&number.to_le_bytes());
    } else if let Some(flag) = value.as_bool() {
        out.key(4, WireType::Varint);
        out.varint(flag.into());
    } else if let Some(entries) = value.as_sparse_vector() {
        out.delimited(5, |out| {
            out.packed(1, &entries, |out, (index, _, _)| out.varint(index.into()));
            out.packed(2, &entries, |out, (_, number, _)| out.put(&number.to_le_bytes()));
            entries
                .clone()
                .filter_map(|(_, _, token)| token)
                .for_each(|token| out.bytes(3, token.as_bytes()));
        });
    } else if let Some(flags) = value.as_bool_list() {
        out.delimited(6, |out| out.packed(1, &flags, |out, flag| out.varint(flag.into())));
    } else if let Some(numbers) = value.as_int_list() {
        out.delimited(7, |out| out.packed(1, &numbers, |out, number| out.varint(number as u64)));
    } else if let Some(numbers) = value.as_float_list() {
        out.delimited(8, |out| out.packed(1, &numbers, |out, number| out.put(&number.to_le_bytes())));
    } else if let Some(texts) = value.as_str_list() {
        out.delimited(9, |out| texts.clone().for_each(|text| out.bytes(1, text.as_bytes())));
    }
}

/// Writes protobuf fields, or only counts their bytes.
enum Writer<'a> {
    Count(&'a mut usize),
    Append(&'a mut Vec<u8>),
}

impl Writer<'_> {
    fn measure(write: impl Fn(&mut Writer<'_>)) -> usize {
        let mut len = 0;
        write(&mut Writer::Count(&mut len));
        len
    }

    fn put(&mut self, bytes: &[u8]) {
        match self {
            Writer::Count(len) => **len += bytes.len(),
            Writer::Append(buffer) => buffer.extend_from_slice(bytes),
        }
    }

    fn varint(&mut self, number: u64) {
        match self {
            Writer::Count(len) => **len += encoded_len_varint(number),
            Writer::Append(buffer) => encode_varint(number, buffer),
        }
    }

    fn key(&mut self, field: u64, wire_type: WireType) {
        self.varint(field << 3 | wire_type as u64);
    }

    /// Writes an integer field, unless it has its default value.
    fn nonzero(&mut self, field: u64, number: u64) {
        if number != 0 {
            self.key(field, WireType::Varint);
            self.varint(number);
        }
    }

    fn bytes(&mut self, field: u64, bytes: &[u8]) {
        self.delimited(field, |out| out.put(bytes));
    }

    /// Writes a string or bytes field, unless it has its default value.
    fn nonempty(&mut self, field: u64, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.bytes(field, bytes);
        }
    }

    /// Writes a repeated numeric field, unless it is empty.
    fn packed<I: Iterator + Clone>(
        &mut self,
        field: u64,
        items: &I,
        write: impl Fn(&mut Writer<'_>, I::Item),
    ) {
        if items.clone().next().is_some() {
            self.delimited(field, |out| items.clone().for_each(|item| write(out, item)));
        }
    }

    /// Writes a length-delimited field, such as a nested message.
    fn delimited(&mut self, field: u64, write: impl Fn(&mut Writer<'_>)) {
        let contents = Writer::measure(&write);
        self.key(field, WireType::LengthDelimited);
        self.varint(contents as u64);
        match self {
            Writer::Count(len) => **len += contents,
            Writer::Append(_) => write(self),
        }
    }
}
