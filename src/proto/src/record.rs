//! Records on the wire and records of the log.
//!
//! The log keeps all that the wire can say. Keys of metadata have no order on the wire; the log has them sorted.

use std::collections::HashMap;

use stratalog::ingest::{
    self, Embedding, Metadata, MetadataValue, Operation, OperationRecord, RecordView, SparseVector,
};

use super::chroma::update_metadata_value::Value;
use super::chroma::{
    self, BoolListValue, DoubleListValue, IntListValue, ScalarEncoding, StringListValue, UpdateMetadata,
    UpdateMetadataValue, Vector,
};

const DOCUMENT: &str = "chroma:document";
const URI: &str = "chroma:uri";

/// A record as the log stores it.
///
/// # Errors
/// What was expected and what was found.
pub fn from_wire(record: chroma::OperationRecord) -> Result<OperationRecord, String> {
    let operation = u8::try_from(record.operation).ok().and_then(Operation::from_code);
    let operation =
        operation.ok_or_else(|| format!("operation: expected 0 to 4, found {}", record.operation))?;
    let mut stored = OperationRecord::new(operation, record.id);
    if let Some(vector) = record.vector {
        stored = stored.embedding(embedding(&vector)?);
    }
    let Some(UpdateMetadata { metadata: mut entries }) = record.metadata else { return Ok(stored) };
    for (key, text) in [(DOCUMENT, &mut stored.document), (URI, &mut stored.uri)] {
        match entries.remove(key) {
            Some(UpdateMetadataValue { value: Some(Value::StringValue(found)) }) => *text = Some(found),
            Some(other) => drop(entries.insert(key.to_owned(), other)),
            None => {}
        }
    }
    stored.metadata = Some(metadata(entries)?);
    Ok(stored)
}

/// Metadata as the log stores it.
///
/// # Errors
/// What was expected and what was found.
pub fn metadata(entries: HashMap<String, UpdateMetadataValue>) -> Result<Metadata, String> {
    let entries = entries.into_iter().map(|(key, entry)| Ok((key, value(entry.value)?)));
    let mut entries = entries.collect::<Result<Vec<_>, String>>()?;
    entries.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    Metadata::try_from(entries).map_err(|error| error.to_string())
}

fn embedding(vector: &Vector) -> Result<Embedding, String> {
    let (numbers, rest) = vector.vector.as_chunks::<4>();
    if !rest.is_empty() || i32::try_from(numbers.len()) != Ok(vector.dimension) {
        let (dimension, found) = (vector.dimension, vector.vector.len());
        return Err(format!("vector: expected {dimension} numbers of 4 bytes, found {found} bytes"));
    }
    match vector.encoding() {
        ScalarEncoding::Float32 if vector.encoding == 0 => {
            Ok(Embedding::F32(numbers.iter().map(|number| f32::from_le_bytes(*number)).collect()))
        }
        ScalarEncoding::Int32 => {
            Ok(Embedding::I32(numbers.iter().map(|number| i32::from_le_bytes(*number)).collect()))
        }
        ScalarEncoding::Float32 => {
            Err(format!("vector: expected encoding 0 (FLOAT32) or 1 (INT32), found {}", vector.encoding))
        }
    }
}

fn value(value: Option<Value>) -> Result<MetadataValue, String> {
    Ok(match value {
        None => MetadataValue::Null,
        Some(Value::StringValue(text)) => MetadataValue::Str(text),
        Some(Value::IntValue(number)) => MetadataValue::Int(number),
        Some(Value::FloatValue(number)) => MetadataValue::Float(number),
        Some(Value::BoolValue(is)) => MetadataValue::Bool(is),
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

/// A record as it goes over the wire. The embedding is not copied.
#[must_use]
pub fn to_wire(view: &RecordView) -> chroma::OperationRecord {
    let vector = view.embedding().map(|embedding| Vector {
        dimension: i32::try_from(embedding.dimensions()).unwrap_or(i32::MAX),
        vector: embedding.bytes(),
        encoding: match embedding.encoding() {
            ingest::Encoding::Int32 => ScalarEncoding::Int32.into(),
            _ => ScalarEncoding::Float32.into(),
        },
    });
    let texts = [(DOCUMENT, view.document()), (URI, view.uri())];
    let texts =
        texts.into_iter().filter_map(|(key, text)| Some((key.to_owned(), MetadataValue::from(text?))));
    let metadata = view.metadata();
    let has_metadata = metadata.is_some() || view.document().is_some() || view.uri().is_some();
    let entries = metadata.unwrap_or_default().into_iter().chain(texts);
    let entries = entries.map(|(key, value)| (key, UpdateMetadataValue { value: wire(value) }));
    chroma::OperationRecord {
        id: view.id().to_owned(),
        vector,
        metadata: has_metadata.then(|| UpdateMetadata { metadata: entries.collect() }),
        operation: i32::from(view.operation().code()),
    }
}

fn wire(value: MetadataValue) -> Option<Value> {
    Some(match value {
        MetadataValue::Str(text) => Value::StringValue(text),
        MetadataValue::Int(number) => Value::IntValue(number),
        MetadataValue::Float(number) => Value::FloatValue(number),
        MetadataValue::Bool(is) => Value::BoolValue(is),
        MetadataValue::StrList(values) => Value::StringListValue(StringListValue { values }),
        MetadataValue::IntList(values) => Value::IntListValue(IntListValue { values }),
        MetadataValue::FloatList(values) => Value::DoubleListValue(DoubleListValue { values }),
        MetadataValue::BoolList(values) => Value::BoolListValue(BoolListValue { values }),
        MetadataValue::SparseVector(sparse) => Value::SparseVectorValue(chroma::SparseVector {
            indices: sparse.indices().to_vec(),
            values: sparse.values().to_vec(),
            tokens: sparse.tokens().unwrap_or_default().to_vec(),
        }),
        // Without a value: remove the key.
        _ => return None,
    })
}
