//! Record generators for property tests.

use std::collections::BTreeSet;

use arbtest::arbitrary::{Result, Unstructured};

use stratalog::ingest::{
    Embedding, Encoding, Metadata, MetadataValue, Operation, OperationRecord, SparseVector,
};

/// Generates a list of up to `max_len` elements.
pub(super) fn list<T>(
    u: &mut Unstructured<'_>,
    max_len: usize,
    mut generate: impl FnMut(&mut Unstructured<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    (0..u.int_in_range(0..=max_len)?).map(|_| generate(u)).collect()
}

fn option<T>(
    u: &mut Unstructured<'_>,
    generate: impl FnOnce(&mut Unstructured<'_>) -> Result<T>,
) -> Result<Option<T>> {
    if u.arbitrary()? { generate(u).map(Some) } else { Ok(None) }
}

/// Generates a string, biased towards characters that need escaping.
fn text(u: &mut Unstructured<'_>) -> Result<String> {
    let characters = list(u, 11, |u| match u.int_in_range(0..=7)? {
        0..=3 => u.arbitrary(),
        4..=6 => u.int_in_range(b' '..=b'~').map(char::from),
        _ => u.choose(&['\0', '"', '\\', '\n', '\r', '{', '\u{2028}', '\u{10ffff}']).copied(),
    });
    characters.map(String::from_iter)
}

/// Generates either a float of typical magnitude or an arbitrary bit pattern.
fn float32(u: &mut Unstructured<'_>) -> Result<f32> {
    let typical = u.arbitrary()?;
    if typical { Ok(u.int_in_range(-1_000_000..=1_000_000)? as f32 / 1_000.0) } else { u.arbitrary() }
}

fn float64(u: &mut Unstructured<'_>) -> Result<f64> {
    match u.int_in_range(0..=2)? {
        0 => u.arbitrary(),
        1 => Ok(f64::from(u.int_in_range(-1_000_000..=1_000_000)?) / 1_000.0),
        _ => u.int_in_range(-1_000..=1_000).map(f64::from),
    }
}

fn embedding(u: &mut Unstructured<'_>) -> Result<Embedding> {
    Ok(match u.arbitrary()? {
        true => Embedding::F32(list(u, 19, float32)?),
        false => Embedding::I32(list(u, 19, |u| u.arbitrary())?),
    })
}

fn sparse_vector(u: &mut Unstructured<'_>) -> Result<SparseVector> {
    let indices = BTreeSet::from_iter(list(u, 5, |u| u.arbitrary::<u32>())?);
    let values = indices.iter().map(|_| float32(u)).collect::<Result<_>>()?;
    let tokens = option(u, |u| indices.iter().map(|_| text(u)).collect())?;
    Ok(SparseVector::from_parts(indices.into_iter().collect(), values, tokens).unwrap())
}

fn value(u: &mut Unstructured<'_>) -> Result<MetadataValue> {
    Ok(match u.int_in_range(0..=9)? {
        0 => MetadataValue::Null,
        1 => MetadataValue::Str(text(u)?),
        2 => MetadataValue::Int(u.arbitrary()?),
        3 => MetadataValue::Float(float64(u)?),
        4 => MetadataValue::Bool(u.arbitrary()?),
        5 => MetadataValue::StrList(list(u, 3, text)?),
        6 => MetadataValue::IntList(list(u, 3, |u| u.arbitrary())?),
        7 => MetadataValue::FloatList(list(u, 3, float64)?),
        8 => MetadataValue::BoolList(list(u, 3, |u| u.arbitrary())?),
        _ => MetadataValue::SparseVector(sparse_vector(u)?),
    })
}

fn metadata(u: &mut Unstructured<'_>) -> Result<Metadata> {
    let mut metadata = Metadata::new();
    for (key, value) in list(u, 23, |u| Ok((text(u)?, value(u)?)))? {
        metadata.set(key, value);
    }
    Ok(metadata)
}

/// Generates a valid record.
pub(super) fn record(u: &mut Unstructured<'_>) -> Result<OperationRecord> {
    let operation = *u.choose(Operation::ALL)?;
    let embedding = option(u, embedding)?;
    let encoding = match &embedding {
        Some(embedding) => Some(embedding.encoding()),
        None => *u.choose(&[None, Some(Encoding::Float32), Some(Encoding::Int32)])?,
    };
    let id = text(u)?;
    let document = option(u, text)?;
    let uri = option(u, text)?;
    let mut record = OperationRecord::new(operation, id);
    record.encoding = encoding;
    record.embedding = embedding;
    record.document = document;
    record.uri = uri;
    record.metadata = option(u, metadata)?;
    Ok(record)
}
