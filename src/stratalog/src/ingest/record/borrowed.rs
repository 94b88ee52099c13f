//! A record whose parts belong to somebody else.

use super::{Embedding, Encoding, Metadata, Operation, OperationRecord};

/// An [`OperationRecord`] whose parts are borrowed: for callers that hold their records in columns, and encode
/// them without a copy of each.
///
/// ```
/// use stratalog::Batch;
/// use stratalog::ingest::{EmbeddingRef, Operation, OperationRecord, OperationRef};
///
/// let (ids, vectors) = (["a", "b"], [0.5f32, 1.0, -0.5, 2.0]);
/// let mut batch = Batch::new();
/// for (id, vector) in ids.iter().zip(vectors.chunks(2)) {
///     let record = OperationRef::new(Operation::Upsert, id).embedding(EmbeddingRef::F32(vector));
///     batch.try_push_with(|bytes| record.encode_into(bytes))?;
/// }
/// # let mut copied = Vec::new();
/// # OperationRecord::upsert("b").embedding([-0.5f32, 2.0]).encode_into(&mut copied)?;
/// # let mut borrowed = Vec::new();
/// # OperationRef::new(Operation::Upsert, "b").embedding(EmbeddingRef::F32(&vectors[2..])).encode_into(&mut borrowed)?;
/// # assert_eq!(borrowed, copied);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy)]
pub struct OperationRef<'a> {
    /// As [`OperationRecord::id`].
    pub id: &'a str,
    /// As [`OperationRecord::operation`].
    pub operation: Operation,
    /// As [`OperationRecord::encoding`].
    pub encoding: Option<Encoding>,
    /// As [`OperationRecord::embedding`].
    pub embedding: Option<EmbeddingRef<'a>>,
    /// As [`OperationRecord::document`].
    pub document: Option<&'a str>,
    /// As [`OperationRecord::uri`].
    pub uri: Option<&'a str>,
    /// As [`OperationRecord::metadata`].
    pub metadata: Option<&'a Metadata>,
}

impl<'a> OperationRef<'a> {
    /// A record with an id and nothing else.
    #[must_use]
    pub fn new(operation: Operation, id: &'a str) -> Self {
        let (encoding, embedding, document, uri, metadata) = Default::default();
        OperationRef { id, operation, encoding, embedding, document, uri, metadata }
    }

    /// With this embedding, and its encoding.
    #[must_use]
    pub fn embedding(mut self, embedding: EmbeddingRef<'a>) -> Self {
        self.encoding = Some(embedding.encoding());
        self.embedding = Some(embedding);
        self
    }
}

impl<'a> From<&'a OperationRecord> for OperationRef<'a> {
    fn from(record: &'a OperationRecord) -> Self {
        OperationRef {
            id: &record.id,
            operation: record.operation,
            encoding: record.encoding,
            embedding: record.embedding.as_ref().map(EmbeddingRef::from),
            document: record.document.as_deref(),
            uri: record.uri.as_deref(),
            metadata: record.metadata.as_ref(),
        }
    }
}

/// An [`Embedding`] whose numbers are borrowed.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum EmbeddingRef<'a> {
    /// Of encoding [`Encoding::Float32`].
    F32(&'a [f32]),
    /// Of encoding [`Encoding::Int32`].
    I32(&'a [i32]),
}

impl EmbeddingRef<'_> {
    /// How many numbers it has.
    #[must_use]
    pub fn dimensions(&self) -> usize {
        match self {
            EmbeddingRef::F32(values) => values.len(),
            EmbeddingRef::I32(values) => values.len(),
        }
    }

    /// How its numbers are stored.
    #[must_use]
    pub const fn encoding(&self) -> Encoding {
        match self {
            EmbeddingRef::F32(_) => Encoding::Float32,
            EmbeddingRef::I32(_) => Encoding::Int32,
        }
    }
}

impl<'a> From<&'a Embedding> for EmbeddingRef<'a> {
    fn from(embedding: &'a Embedding) -> Self {
        match embedding {
            Embedding::F32(values) => EmbeddingRef::F32(values),
            Embedding::I32(values) => EmbeddingRef::I32(values),
        }
    }
}
