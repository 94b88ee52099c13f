//! From a line of JSON to a record.

use serde::Deserialize;
use serde_json::value::RawValue;

use super::source::{Name, Part};
use super::value::{read_floats, read_i32s, read_metadata};
use super::{JsonError, JsonLine};
use crate::ingest::record::{Embedding, Encoding, Operation, OperationRecord};

/// Reads one line. A line end may follow the object; nothing else may.
///
/// ```
/// let line = br#"{"id":"a","operation":"ADD","embedding":[0.1,2],"metadata":{"page":3}}"#;
/// let line = stratalog::ingest::parse_line(line)?;
/// assert_eq!(line.record.id, "a");
/// assert_eq!(line.collection, None);
///
/// let error = stratalog::ingest::parse_line(br#"{"id":"a","operation":"PUT"}"#).unwrap_err();
/// assert_eq!(
///     error.to_string(),
///     "column 23: operation: expected ADD, UPDATE, UPSERT, DELETE or BACKFILL_FN, found \"PUT\""
/// );
/// # Ok::<(), stratalog::ingest::JsonError>(())
/// ```
///
/// # Errors
/// [`JsonError`] if the line is not one object in UTF-8 whose fields are those of an operation
/// record, each once and of its type.
pub fn parse_line(line: &[u8]) -> Result<JsonLine, JsonError> {
    read_line(Part::line(line)?)
}

fn read_line<'a>(line: Part<'a>) -> Result<JsonLine, JsonError> {
    let fields: Fields<'_> = line.object()?;
    let part = |name, raw: &'a RawValue| line.at(raw.get()).named(Name::Field(name));
    let required = |name, field: Option<&'a RawValue>| match field {
        Some(raw) => Ok(part(name, raw)),
        None => Err(JsonError::new(None, format!("{name}: expected a string, found none"))),
    };
    let string = |name, field: Option<&'a RawValue>| field.map(|raw| part(name, raw).string()).transpose();
    let number = |name, field: Option<&'a RawValue>| {
        let expected = "an integer from 0 to 18446744073709551615";
        let read = |raw| {
            let part = part(name, raw);
            part.text.parse().map_err(|_| part.wrong(expected))
        };
        field.map(read).transpose()
    };

    let time = |raw| {
        let part = part("unix_micros", raw);
        part.text
            .parse()
            .map_err(|_| part.wrong("an integer from -9223372036854775808 to 9223372036854775807"))
    };

    let id = required("id", fields.id)?.string()?;
    let operation = required("operation", fields.operation)?;
    let operation = Operation::from_name(&operation.string()?)
        .ok_or_else(|| operation.wrong("ADD, UPDATE, UPSERT, DELETE or BACKFILL_FN"))?;
    let encoding = fields.encoding.map(|raw| part("encoding", raw));
    let embedding = fields.embedding.map(|raw| part("embedding", raw));
    let (encoding, embedding) = read_embedding(encoding, embedding)?;
    Ok(JsonLine {
        collection: string("collection", fields.collection)?,
        seq_id: number("seq_id", fields.seq_id)?,
        log_offset: number("log_offset", fields.log_offset)?,
        unix_micros: fields.unix_micros.map(time).transpose()?,
        record: OperationRecord {
            id,
            operation,
            encoding,
            embedding,
            document: string("document", fields.document)?,
            uri: string("uri", fields.uri)?,
            metadata: fields.metadata.map(|raw| read_metadata(part("metadata", raw))).transpose()?,
        },
    })
}

/// Each field as it is in the line: numbers must not pass through another type, and an
/// error can say which field it is about.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields<'a> {
    #[serde(borrow)]
    collection: Option<&'a RawValue>,
    seq_id: Option<&'a RawValue>,
    log_offset: Option<&'a RawValue>,
    unix_micros: Option<&'a RawValue>,
    id: Option<&'a RawValue>,
    operation: Option<&'a RawValue>,
    encoding: Option<&'a RawValue>,
    embedding: Option<&'a RawValue>,
    document: Option<&'a RawValue>,
    uri: Option<&'a RawValue>,
    metadata: Option<&'a RawValue>,
}

fn read_embedding(
    encoding: Option<Part<'_>>,
    embedding: Option<Part<'_>>,
) -> Result<(Option<Encoding>, Option<Embedding>), JsonError> {
    let named = match encoding {
        None => None,
        Some(part) => {
            let known = Encoding::from_name(&part.string()?);
            Some(known.ok_or_else(|| part.wrong("FLOAT32 or INT32"))?)
        }
    };
    let Some(part) = embedding else {
        return Ok((named, None));
    };
    let embedding = match named {
        None | Some(Encoding::Float32) => Embedding::F32(read_floats(part)?),
        Some(Encoding::Int32) => Embedding::I32(read_i32s(part)?),
    };
    Ok((Some(embedding.encoding()), Some(embedding)))
}
