//! Record encoding.
//!
//! A first pass computes the size and checks all limits, so that writing cannot fail partway through.

use byteorder::{ByteOrder, LittleEndian};

use super::{
    EncodeError, HEADER_BYTES, MAX_ID_BYTES, MAX_KEY_BYTES, MAX_METADATA_ENTRIES, MAX_PAYLOAD_BYTES,
    RECORD_VERSION, flag, tag,
};
use crate::ingest::record::{EmbeddingRef, Encoding, Metadata, MetadataValue, OperationRef, SparseVector};

/// Returns the size of the encoded record.
pub(crate) fn encoded_bytes(record: &OperationRef<'_>) -> Result<usize, EncodeError> {
    Sizes::measure(record).map(|sizes| sizes.payload as usize)
}

/// Appends the encoded record to `out`, which is unchanged on error.
pub(crate) fn encode(record: &OperationRef<'_>, out: &mut Vec<u8>) -> Result<(), EncodeError> {
    let sizes = Sizes::measure(record)?;
    out.reserve(sizes.payload as usize);
    put_header(record, &sizes, out);
    match record.embedding {
        Some(EmbeddingRef::F32(values)) => put_slice(out, values, LittleEndian::write_f32_into),
        Some(EmbeddingRef::I32(values)) => put_slice(out, values, LittleEndian::write_i32_into),
        None => {}
    }
    out.extend_from_slice(record.id.as_bytes());
    for text in [record.document, record.uri].into_iter().flatten() {
        out.extend_from_slice(text.as_bytes());
    }
    if let Some(metadata) = record.metadata {
        put_metadata(out, metadata);
    }
    Ok(())
}

fn put_header(record: &OperationRef<'_>, sizes: &Sizes, out: &mut Vec<u8>) {
    let mut flags = 0;
    for (present, bit) in [
        (record.embedding.is_some(), flag::EMBEDDING),
        (record.document.is_some(), flag::DOCUMENT),
        (record.uri.is_some(), flag::URI),
        (record.metadata.is_some(), flag::METADATA),
    ] {
        flags |= if present { bit } else { 0 };
    }
    let encoding = match record.encoding {
        None => 0,
        Some(Encoding::Float32) => 1,
        Some(Encoding::Int32) => 2,
    };
    out.extend_from_slice(&[RECORD_VERSION, record.operation.code(), encoding, flags]);
    for size in [sizes.id, sizes.dimensions, sizes.document, sizes.uri, sizes.metadata] {
        put_len(out, size as usize);
    }
}

/// The sizes of a record's fields. Each fits in a `u32`, since the total is at most [`MAX_PAYLOAD_BYTES`].
struct Sizes {
    id: u64,
    dimensions: u64,
    document: u64,
    uri: u64,
    metadata: u64,
    payload: u64,
}

impl Sizes {
    fn measure(record: &OperationRef<'_>) -> Result<Self, EncodeError> {
        record.check_encoding()?;
        check_limit("id bytes", record.id.len() as u64, MAX_ID_BYTES)?;
        let str_len = |text: Option<&str>| text.map_or(0, |text| text.len() as u64);
        let mut sizes = Sizes {
            id: record.id.len() as u64,
            dimensions: record.embedding.map_or(0, |embedding| embedding.dimensions()) as u64,
            document: str_len(record.document),
            uri: str_len(record.uri),
            metadata: record.metadata.map_or(Ok(0), metadata_bytes)?,
            payload: 0,
        };
        sizes.payload = sum([
            HEADER_BYTES as u64,
            sizes.dimensions.saturating_mul(4),
            sizes.id,
            sizes.document,
            sizes.uri,
            sizes.metadata,
        ]);
        check_limit("record bytes", sizes.payload, MAX_PAYLOAD_BYTES)?;
        Ok(sizes)
    }
}

fn check_limit(name: &'static str, size: u64, limit: usize) -> Result<(), EncodeError> {
    let limit = limit as u64;
    if size <= limit { Ok(()) } else { Err(EncodeError::Limit { name, size, limit }) }
}

fn sum(sizes: impl IntoIterator<Item = u64>) -> u64 {
    sizes.into_iter().fold(0, u64::saturating_add)
}

fn metadata_bytes(metadata: &Metadata) -> Result<u64, EncodeError> {
    check_limit("metadata entries", metadata.len() as u64, MAX_METADATA_ENTRIES)?;
    let mut bytes = 4u64;
    for (key, value) in metadata.iter() {
        check_limit("metadata key bytes", key.len() as u64, MAX_KEY_BYTES)?;
        bytes = sum([bytes, 3, key.len() as u64, value_bytes(value)]);
    }
    Ok(bytes)
}

fn value_bytes(value: &MetadataValue) -> u64 {
    let list = |count: usize, width: u64| (count as u64).saturating_mul(width).saturating_add(4);
    match value {
        MetadataValue::Null => 0,
        MetadataValue::Str(text) => list(text.len(), 1),
        MetadataValue::Int(_) | MetadataValue::Float(_) => 8,
        MetadataValue::Bool(_) => 1,
        MetadataValue::StrList(strings) => strings_bytes(strings).saturating_add(4),
        MetadataValue::IntList(values) => list(values.len(), 8),
        MetadataValue::FloatList(values) => list(values.len(), 8),
        MetadataValue::BoolList(values) => list(values.len(), 1),
        MetadataValue::SparseVector(vector) => {
            let tokens = vector.tokens().map_or(0, strings_bytes);
            list(vector.indices().len(), 8).saturating_add(tokens)
        }
    }
}

fn strings_bytes(strings: &[String]) -> u64 {
    sum(strings.iter().map(|text| (text.len() as u64).saturating_add(4)))
}

fn put_metadata(out: &mut Vec<u8>, metadata: &Metadata) {
    put_len(out, metadata.len());
    for (key, value) in metadata.iter() {
        put_number::<2, _>(out, key.len() as u16, LittleEndian::write_u16);
        out.push(value_tag(value));
        out.extend_from_slice(key.as_bytes());
        put_value(out, value);
    }
}

fn value_tag(value: &MetadataValue) -> u8 {
    match value {
        MetadataValue::Null => tag::NULL,
        MetadataValue::Str(_) => tag::STR,
        MetadataValue::Int(_) => tag::INT,
        MetadataValue::Float(_) => tag::FLOAT,
        MetadataValue::Bool(_) => tag::BOOL,
        MetadataValue::StrList(_) => tag::STR_LIST,
        MetadataValue::IntList(_) => tag::INT_LIST,
        MetadataValue::FloatList(_) => tag::FLOAT_LIST,
        MetadataValue::BoolList(_) => tag::BOOL_LIST,
        MetadataValue::SparseVector(vector) => match vector.tokens() {
            None => tag::SPARSE,
            Some(_) => tag::SPARSE_TOKENS,
        },
    }
}

fn put_value(out: &mut Vec<u8>, value: &MetadataValue) {
    match value {
        MetadataValue::Null => {}
        MetadataValue::Str(text) => put_str(out, text),
        MetadataValue::Int(value) => put_number::<8, _>(out, *value, LittleEndian::write_i64),
        MetadataValue::Float(value) => put_number::<8, _>(out, *value, LittleEndian::write_f64),
        MetadataValue::Bool(value) => out.push(u8::from(*value)),
        MetadataValue::StrList(strings) => {
            put_len(out, strings.len());
            strings.iter().for_each(|text| put_str(out, text));
        }
        MetadataValue::IntList(values) => {
            put_len(out, values.len());
            put_slice(out, values, LittleEndian::write_i64_into);
        }
        MetadataValue::FloatList(values) => {
            put_len(out, values.len());
            put_slice(out, values, LittleEndian::write_f64_into);
        }
        MetadataValue::BoolList(values) => {
            put_len(out, values.len());
            out.extend(values.iter().map(|value| u8::from(*value)));
        }
        MetadataValue::SparseVector(vector) => put_sparse(out, vector),
    }
}

fn put_sparse(out: &mut Vec<u8>, vector: &SparseVector) {
    put_len(out, vector.indices().len());
    put_slice(out, vector.indices(), LittleEndian::write_u32_into);
    put_slice(out, vector.values(), LittleEndian::write_f32_into);
    vector.tokens().into_iter().flatten().for_each(|token| put_str(out, token));
}

fn put_str(out: &mut Vec<u8>, text: &str) {
    put_len(out, text.len());
    out.extend_from_slice(text.as_bytes());
}

fn put_len(out: &mut Vec<u8>, len: usize) {
    put_number::<4, _>(out, len as u32, LittleEndian::write_u32);
}

fn put_number<const N: usize, T>(out: &mut Vec<u8>, value: T, write: impl Fn(&mut [u8], T)) {
    const { assert!(N == size_of::<T>()) };
    let mut buffer = [0; N];
    write(&mut buffer, value);
    out.extend_from_slice(&buffer);
}

/// Appends all values at once, which compiles to a bulk copy on little-endian targets.
fn put_slice<T>(out: &mut Vec<u8>, values: &[T], write: impl Fn(&[T], &mut [u8])) {
    let start = out.len();
    out.resize(start.saturating_add(size_of_val(values)), 0);
    write(values, out.get_mut(start..).unwrap_or_default());
}
