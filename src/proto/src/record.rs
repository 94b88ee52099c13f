//! Converts Chroma's protobuf records into the log's operation records. See [`response`](crate::response) for
//! the other direction.
//!
//! The conversion is lossless. Protobuf maps are unordered, so metadata is sorted by key before it is stored.

use std::collections::HashMap;

use stratalog::ingest::{Embedding, Metadata, MetadataValue, Operation, OperationRecord, SparseVector};

use super::chroma::update_metadata_value::Value;
use super::chroma::{self, ScalarEncoding, UpdateMetadata, UpdateMetadataValue, Vector};

pub(crate) const DOCUMENT_KEY: &str = "chroma:document";
pub(crate) const URI_KEY: &str = "chroma:uri";

/// Converts a protobuf record into an operation record.
///
/// # Errors
/// Returns a message for the client if the operation, vector or metadata is invalid.
pub fn from_wire(record: chroma::OperationRecord) -> Result<OperationRecord, String> {
    let operation = u8::try_from(record.operation).ok().and_then(Operation::from_code);
    let operation =
        operation.ok_or_else(|| format!("operation: expected 0 to 4, found {}", record.operation))?;
    let mut stored = OperationRecord::new(operation, record.id);
    if let Some(vector) = record.vector {
        stored = stored.embedding(embedding_from_wire(&vector)?);
    }
    let Some(UpdateMetadata { metadata: mut entries }) = record.metadata else { return Ok(stored) };
    for (key, field) in [(DOCUMENT_KEY, &mut stored.document), (URI_KEY, &mut stored.uri)] {
        match entries.remove(key) {
            Some(UpdateMetadataValue { value: Some(Value::StringValue(value)) }) => *field = Some(value),
            Some(other) => drop(entries.insert(key.to_owned(), other)),
            None => {}
        }
    }
    stored.metadata = Some(metadata_from_wire(entries)?);
    Ok(stored)
}

/// Converts a protobuf map into metadata sorted by key.
fn metadata_from_wire(entries: HashMap<String, UpdateMetadataValue>) -> Result<Metadata, String> {
    let entries = entries.into_iter().map(|(key, entry)| Ok((key, value_from_wire(entry.value)?)));
    let mut entries = entries.collect::<Result<Vec<_>, String>>()?;
    entries.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    Metadata::try_from(entries).map_err(|error| error.to_string())
}

fn embedding_from_wire(vector: &Vector) -> Result<Embedding, String> {
    let (numbers, rest) = vector.vector.as_chunks::<4>();
    if !rest.is_empty() || i32::try_from(numbers.len()) != Ok(vector.dimension) {
        let dimension = vector.dimension;
        let len = vector.vector.len();
        return Err(format!("vector: expected {dimension} numbers of 4 bytes, found {len} bytes"));
    }
    match ScalarEncoding::try_from(vector.encoding) {
        Ok(ScalarEncoding::Float32) => {
            Ok(Embedding::F32(numbers.iter().copied().map(f32::from_le_bytes).collect()))
        }
        Ok(ScalarEncoding::Int32) => {
            Ok(Embedding::I32(numbers.iter().copied().map(i32::from_le_bytes).collect()))
        }
        Err(_) => {
            Err(format!("vector: expected encoding 0 (FLOAT32) or 1 (INT32), found {}", vector.encoding))
        }
    }
}

fn value_from_wire(value: Option<Value>) -> Result<MetadataValue, String> {
    Ok(match value {
        None => MetadataValue::Null,
        Some(Value::StringValue(text)) => MetadataValue::Str(text),
        Some(Value::IntValue(number)) => MetadataValue::Int(number),
        Some(Value::FloatValue(number)) => MetadataValue::Float(number),
        Some(Value::BoolValue(flag)) => MetadataValue::Bool(flag),
        Some(Value::SparseVectorValue(sparse)) => {
            let tokens = Some(sparse.tokens).filter(|tokens| !tokens.is_empty());
            let sparse = SparseVector::from_parts(sparse.indices, sparse.values, tokens);
            MetadataValue::SparseVector(sparse.map_err(|error| error.to_string())?)
        }
        Some(Value::BoolListValue(list)) => MetadataValue::BoolList(list.values),
        Some(Value::IntListValue(list)) => MetadataValue::IntList(list.values),
        Some(Value::DoubleListValue(list)) => MetadataValue::FloatList(list.values),
        Some(Value::StringListValue(list)) => MetadataValue::StrList(list.values),
    })
}
