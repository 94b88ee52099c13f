//! Serialization of records as JSON Lines.

use std::io;

use serde::Serialize;

use super::Envelope;
use crate::ingest::record::{
    Embedding, Encoding, Metadata, MetadataValue, OperationRecord, OperationRef, SparseVector,
};

/// Writes a record as one line of JSON, including the newline. The output is deterministic.
///
/// # Examples
///
/// ```
/// use stratalog::ingest::{Envelope, OperationRecord, write_line};
///
/// let record = OperationRecord::add("a").embedding([0.5f32]).metadata_entry("score", 1.0);
/// let mut out = Vec::new();
/// write_line(&mut out, Envelope::new().seq_id(stratalog::SeqId(7)), &record)?;
/// let expected = r#"{"seq_id":7,"id":"a","operation":"ADD","embedding":[0.5],"metadata":{"score":1.0}}"#;
/// assert_eq!(String::from_utf8_lossy(&out), format!("{expected}\n"));
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// # Errors
/// Returns any error from `out`, in which case a partial line may have been written. If the encoding does not
/// match the embedding, writes nothing and returns an [`io::ErrorKind::InvalidInput`] error that wraps an
/// [`EncodeError`](crate::ingest::EncodeError).
pub fn write_line<W: io::Write>(
    out: &mut W,
    envelope: Envelope<'_>,
    record: &OperationRecord,
) -> io::Result<()> {
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidInput, error);
    OperationRef::from(record).check_encoding().map_err(invalid)?;
    out.write_all(b"{")?;
    write_optional(out, "collection", envelope.collection)?;
    write_optional(out, "seq_id", envelope.seq_id)?;
    write_optional(out, "log_offset", envelope.log_offset)?;
    write_optional(out, "unix_micros", envelope.unix_micros)?;
    write_field(out, "id", &record.id)?;
    out.write_all(b",\"operation\":")?;
    write_json(out, record.operation.name())?;
    // An embedding defaults to FLOAT32, so that encoding can be omitted.
    let explicit_encoding = match record.embedding {
        Some(_) => record.encoding.filter(|encoding| *encoding == Encoding::Int32),
        None => record.encoding,
    };
    if let Some(encoding) = explicit_encoding {
        out.write_all(b",\"encoding\":")?;
        write_json(out, encoding.name())?;
    }
    if let Some(embedding) = &record.embedding {
        out.write_all(b",\"embedding\":")?;
        match embedding {
            Embedding::F32(values) => write_list(out, values, write_f32)?,
            Embedding::I32(values) => write_list(out, values, write_json)?,
        }
    }
    for (name, text) in [("document", &record.document), ("uri", &record.uri)] {
        if let Some(text) = text {
            out.write_all(b",")?;
            write_field(out, name, text)?;
        }
    }
    if let Some(metadata) = &record.metadata {
        out.write_all(b",\"metadata\":")?;
        write_metadata(out, metadata)?;
    }
    out.write_all(b"}\n")
}

/// Writes metadata as the JSON object that [`write_line`] puts in the `metadata` field.
/// [`parse_metadata`](super::parse_metadata) reads it back without loss.
///
/// # Errors
/// Returns any error from `out`, in which case a partial object may have been written.
pub fn write_metadata<W: io::Write>(out: &mut W, metadata: &Metadata) -> io::Result<()> {
    out.write_all(b"{")?;
    for (index, (key, value)) in metadata.iter().enumerate() {
        out.write_all(if index == 0 { b"" } else { b"," })?;
        write_json(out, key)?;
        out.write_all(b":")?;
        write_value(out, value)?;
    }
    out.write_all(b"}")
}

fn write_value<W: io::Write>(out: &mut W, value: &MetadataValue) -> io::Result<()> {
    match value {
        MetadataValue::Null => out.write_all(b"null"),
        MetadataValue::Str(text) => write_json(out, text),
        MetadataValue::Int(value) => write_json(out, value),
        MetadataValue::Float(value) => write_f64(out, value),
        MetadataValue::Bool(value) => write_json(out, value),
        MetadataValue::StrList(values) => write_typed_list(out, "string_list", values, write_json),
        MetadataValue::IntList(values) => write_typed_list(out, "int_list", values, write_json),
        MetadataValue::FloatList(values) => write_typed_list(out, "float_list", values, write_f64),
        MetadataValue::BoolList(values) => write_typed_list(out, "bool_list", values, write_json),
        MetadataValue::SparseVector(vector) => write_sparse(out, vector),
    }
}

fn write_sparse<W: io::Write>(out: &mut W, vector: &SparseVector) -> io::Result<()> {
    out.write_all(br##"{"#type":"sparse_vector","indices":"##)?;
    write_list(out, vector.indices(), write_json)?;
    out.write_all(b",\"values\":")?;
    write_list(out, vector.values(), write_f32)?;
    if let Some(tokens) = vector.tokens() {
        out.write_all(b",\"tokens\":")?;
        write_list(out, tokens, write_json)?;
    }
    out.write_all(b"}")
}

/// Writes a metadata list. An empty list needs a tag, since its type cannot be inferred from the elements.
fn write_typed_list<W: io::Write, T>(
    out: &mut W,
    kind: &str,
    values: &[T],
    write: impl Fn(&mut W, &T) -> io::Result<()>,
) -> io::Result<()> {
    if values.is_empty() {
        return write!(out, r##"{{"#type":"{kind}","values":[]}}"##);
    }
    write_list(out, values, write)
}

fn write_list<W: io::Write, T>(
    out: &mut W,
    values: &[T],
    write: impl Fn(&mut W, &T) -> io::Result<()>,
) -> io::Result<()> {
    out.write_all(b"[")?;
    for (index, value) in values.iter().enumerate() {
        if index > 0 {
            out.write_all(b",")?;
        }
        write(out, value)?;
    }
    out.write_all(b"]")
}

fn write_f32<W: io::Write>(out: &mut W, value: &f32) -> io::Result<()> {
    match value.is_finite() {
        true => write_json(out, value),
        false => write!(out, r##"{{"#type":"f32_bits","bits":"{:08x}"}}"##, value.to_bits()),
    }
}

fn write_f64<W: io::Write>(out: &mut W, value: &f64) -> io::Result<()> {
    match value.is_finite() {
        true => write_json(out, value),
        false => write!(out, r##"{{"#type":"f64_bits","bits":"{:016x}"}}"##, value.to_bits()),
    }
}

fn write_optional<W: io::Write, T: Serialize>(out: &mut W, name: &str, value: Option<T>) -> io::Result<()> {
    let Some(value) = value else { return Ok(()) };
    write_field(out, name, &value)?;
    out.write_all(b",")
}

fn write_field<W: io::Write, T: Serialize + ?Sized>(out: &mut W, name: &str, value: &T) -> io::Result<()> {
    write_json(out, name)?;
    out.write_all(b":")?;
    write_json(out, value)
}

/// Writes a native JSON value. Floats always get a decimal point or exponent, so they parse back as floats.
fn write_json<W: io::Write, T: Serialize + ?Sized>(out: &mut W, value: &T) -> io::Result<()> {
    serde_json::to_writer(out, value).map_err(io::Error::from)
}
