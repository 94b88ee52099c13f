//! Operation records, each of which describes one change to a collection.

mod codec;
mod log_record;
mod metadata;

pub use crate::error::NotARecord;
pub use codec::{
    DecodeError, EmbeddingView, EncodeError, MAX_ID_BYTES, MAX_KEY_BYTES, MAX_METADATA_ENTRIES,
    MAX_PAYLOAD_BYTES, MetadataView, RECORD_VERSION, RecordView, ValueView,
};
pub use log_record::LogRecord;
pub(crate) use log_record::{decode_located, decode_prefix, take_decoded};
pub use metadata::{DuplicateKeyError, Metadata, MetadataValue, SparseVector, SparseVectorError};
pub(crate) use metadata::{MAX_LINEAR_SCAN_KEYS, find_duplicate_key};

use std::fmt;

use codec::encode;
pub(crate) use codec::encoded_bytes;

/// The kind of change that a record makes. Corresponds to Chroma's `Operation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Operation {
    /// Inserts a record. Has no effect if the ID already exists.
    Add = 0,
    /// Updates a record. Has no effect if the ID does not exist.
    Update = 1,
    /// Inserts a record, or updates it if the ID already exists.
    Upsert = 2,
    /// Removes a record.
    Delete = 3,
    /// Asks an attached function to process the collection's existing records.
    BackfillFn = 4,
}

impl Operation {
    /// All operations, ordered by code.
    pub const ALL: &[Operation] =
        &[Operation::Add, Operation::Update, Operation::Upsert, Operation::Delete, Operation::BackfillFn];

    /// Returns the numeric code used in the binary format.
    #[must_use]
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Returns the operation with the given code, or `None` if the code is unknown.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.get(usize::from(code)).copied()
    }

    /// Returns the uppercase name, such as `ADD` or `BACKFILL_FN`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Operation::Add => "ADD",
            Operation::Update => "UPDATE",
            Operation::Upsert => "UPSERT",
            Operation::Delete => "DELETE",
            Operation::BackfillFn => "BACKFILL_FN",
        }
    }

    /// Parses a [`name`](Operation::name), ignoring case.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|operation| operation.name().eq_ignore_ascii_case(name))
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The element type of an embedding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Encoding {
    /// 32-bit floats.
    Float32,
    /// 32-bit signed integers.
    Int32,
}

impl Encoding {
    /// Returns `FLOAT32` or `INT32`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Encoding::Float32 => "FLOAT32",
            Encoding::Int32 => "INT32",
        }
    }

    /// Parses a case-sensitive [`name`](Encoding::name).
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        [Encoding::Float32, Encoding::Int32].into_iter().find(|encoding| encoding.name() == name)
    }
}

impl fmt::Display for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A dense vector, which may be empty.
///
/// Floats are compared bitwise, so NaNs with the same bits are equal and `-0.0` differs from `0.0`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Embedding {
    /// A vector with [`Encoding::Float32`].
    F32(Vec<f32>),
    /// A vector with [`Encoding::Int32`].
    I32(Vec<i32>),
}

impl Embedding {
    /// Returns the number of elements.
    #[must_use]
    pub fn dimensions(&self) -> usize {
        EmbeddingRef::from(self).dimensions()
    }

    /// Returns the element type.
    #[must_use]
    pub fn encoding(&self) -> Encoding {
        EmbeddingRef::from(self).encoding()
    }

    /// Returns the elements as floats. Integers are converted, which rounds those beyond ±2^24.
    #[must_use]
    pub fn to_vec(&self) -> Vec<f32> {
        match self {
            Embedding::F32(values) => values.clone(),
            Embedding::I32(values) => values.iter().map(|value| *value as f32).collect(),
        }
    }
}

impl PartialEq for Embedding {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Embedding::F32(a), Embedding::F32(b)) => metadata::f32_bits_eq(a, b),
            (Embedding::I32(a), Embedding::I32(b)) => a == b,
            _ => false,
        }
    }
}

impl Eq for Embedding {}

macro_rules! embedding_from {
    ($($number:ty => $variant:ident),*) => {$(
        impl From<Vec<$number>> for Embedding {
            fn from(values: Vec<$number>) -> Self {
                Embedding::$variant(values)
            }
        }

        impl From<&[$number]> for Embedding {
            fn from(values: &[$number]) -> Self {
                Embedding::$variant(values.to_vec())
            }
        }

        impl From<&Vec<$number>> for Embedding {
            fn from(values: &Vec<$number>) -> Self {
                Embedding::$variant(values.clone())
            }
        }

        impl<const N: usize> From<[$number; N]> for Embedding {
            fn from(values: [$number; N]) -> Self {
                Embedding::$variant(values.to_vec())
            }
        }
    )*};
}

embedding_from!(f32 => F32, i32 => I32);

/// A borrowed [`Embedding`].
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum EmbeddingRef<'a> {
    /// A vector with [`Encoding::Float32`].
    F32(&'a [f32]),
    /// A vector with [`Encoding::Int32`].
    I32(&'a [i32]),
}

impl EmbeddingRef<'_> {
    /// Returns the number of elements.
    #[must_use]
    pub fn dimensions(&self) -> usize {
        match self {
            EmbeddingRef::F32(values) => values.len(),
            EmbeddingRef::I32(values) => values.len(),
        }
    }

    /// Returns the element type.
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

/// A change to one record of a collection.
///
/// Chroma stores the document and URI under the metadata keys `chroma:document` and `chroma:uri`. Here they
/// are separate fields, so that they can be read without decoding the metadata. Those keys get no special
/// treatment, and callers must convert between the two representations.
///
/// Absent metadata is distinct from empty metadata, and floats are compared bitwise.
///
/// # Examples
///
/// ```
/// use stratalog::ingest::{Encoding, OperationRecord};
///
/// let record = OperationRecord::upsert("a").embedding([1.0f32, 2.0]).metadata_entry("page", 3i64);
/// assert_eq!(record.encoding, Some(Encoding::Float32));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OperationRecord {
    /// The record's ID within its collection.
    pub id: String,
    /// The kind of change.
    pub operation: Operation,
    /// The element type, which must match `embedding` if that is present. It is preserved even without an
    /// embedding, because producers also set it on deletes and metadata updates.
    pub encoding: Option<Encoding>,
    /// The embedding vector.
    pub embedding: Option<Embedding>,
    /// The text that was embedded.
    pub document: Option<String>,
    /// The location of the embedded content.
    pub uri: Option<String>,
    /// The metadata. In an update or an upsert, [`MetadataValue::Null`] removes a key and those beneath it.
    pub metadata: Option<Metadata>,
}

impl OperationRecord {
    /// Creates a record with all optional fields unset.
    #[must_use]
    pub fn new(operation: Operation, id: impl Into<String>) -> Self {
        OperationRecord {
            id: id.into(),
            operation,
            encoding: None,
            embedding: None,
            document: None,
            uri: None,
            metadata: None,
        }
    }

    /// Creates an [`Operation::Add`] record.
    #[must_use]
    pub fn add(id: impl Into<String>) -> Self {
        Self::new(Operation::Add, id)
    }

    /// Creates an [`Operation::Update`] record.
    #[must_use]
    pub fn update(id: impl Into<String>) -> Self {
        Self::new(Operation::Update, id)
    }

    /// Creates an [`Operation::Upsert`] record.
    #[must_use]
    pub fn upsert(id: impl Into<String>) -> Self {
        Self::new(Operation::Upsert, id)
    }

    /// Creates an [`Operation::Delete`] record.
    #[must_use]
    pub fn delete(id: impl Into<String>) -> Self {
        Self::new(Operation::Delete, id)
    }

    /// Returns the record's ID, as [`RecordView::id`] does for a record that was read.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the kind of change.
    #[must_use]
    pub fn operation(&self) -> Operation {
        self.operation
    }

    /// Sets the embedding and the matching encoding.
    #[must_use]
    pub fn embedding(mut self, embedding: impl Into<Embedding>) -> Self {
        let embedding = embedding.into();
        self.encoding = Some(embedding.encoding());
        self.embedding = Some(embedding);
        self
    }

    /// Sets the encoding. This is only useful for records without an embedding.
    #[must_use]
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.encoding = Some(encoding);
        self
    }

    /// Sets the document.
    #[must_use]
    pub fn document(mut self, document: impl Into<String>) -> Self {
        self.document = Some(document.into());
        self
    }

    /// Sets the URI.
    #[must_use]
    pub fn uri(mut self, uri: impl Into<String>) -> Self {
        self.uri = Some(uri.into());
        self
    }

    /// Replaces the metadata.
    #[must_use]
    pub fn metadata(mut self, metadata: Metadata) -> Self {
        self.metadata = Some(metadata);
        self
    }

    /// Inserts or replaces one metadata entry. See [`Metadata::set`].
    #[must_use]
    pub fn metadata_entry(mut self, key: impl Into<String>, value: impl Into<MetadataValue>) -> Self {
        self.metadata.get_or_insert_default().set(key, value);
        self
    }

    /// Appends the encoded record to `out`.
    ///
    /// # Errors
    /// Returns [`EncodeError::Limit`] if a size limit is exceeded, or [`EncodeError::Encoding`] if the
    /// encoding does not match the embedding. On error, `out` is unchanged.
    pub fn encode_into(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        OperationRef::from(self).encode_into(out)
    }

    /// Returns the size of the encoded record, in bytes.
    ///
    /// # Errors
    /// See [`encode_into`](OperationRecord::encode_into).
    pub fn encoded_bytes(&self) -> Result<usize, EncodeError> {
        encoded_bytes(&self.into())
    }
}

/// A borrowed [`OperationRecord`], for encoding columnar data without an intermediate copy.
///
/// # Examples
///
/// ```
/// use stratalog::Batch;
/// use stratalog::ingest::{EmbeddingRef, Operation, OperationRecord, OperationRef};
///
/// let ids = ["a", "b"];
/// let vectors = [0.5f32, 1.0, -0.5, 2.0];
/// let mut batch = Batch::new();
/// for (id, vector) in ids.iter().zip(vectors.chunks(2)) {
///     let record = OperationRef::new(Operation::Upsert, id).embedding(EmbeddingRef::F32(vector));
///     batch.try_push_with(|bytes| record.encode_into(bytes))?;
/// }
/// # let mut copied = Vec::new();
/// # OperationRecord::upsert("b").embedding([-0.5f32, 2.0]).encode_into(&mut copied)?;
/// # let mut borrowed = Vec::new();
/// # let vector = EmbeddingRef::F32(&vectors[2..]);
/// # OperationRef::new(Operation::Upsert, "b").embedding(vector).encode_into(&mut borrowed)?;
/// # assert_eq!(borrowed, copied);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct OperationRef<'a> {
    /// See [`OperationRecord::id`].
    pub id: &'a str,
    /// See [`OperationRecord::operation`].
    pub operation: Operation,
    /// See [`OperationRecord::encoding`].
    pub encoding: Option<Encoding>,
    /// See [`OperationRecord::embedding`].
    pub embedding: Option<EmbeddingRef<'a>>,
    /// See [`OperationRecord::document`].
    pub document: Option<&'a str>,
    /// See [`OperationRecord::uri`].
    pub uri: Option<&'a str>,
    /// See [`OperationRecord::metadata`].
    pub metadata: Option<&'a Metadata>,
}

impl<'a> OperationRef<'a> {
    /// Creates a record with all optional fields unset.
    #[must_use]
    pub fn new(operation: Operation, id: &'a str) -> Self {
        let encoding = Default::default();
        let embedding = Default::default();
        let document = Default::default();
        let uri = Default::default();
        let metadata = Default::default();
        OperationRef { id, operation, encoding, embedding, document, uri, metadata }
    }

    /// Sets the embedding and the matching encoding.
    #[must_use]
    pub fn embedding(mut self, embedding: EmbeddingRef<'a>) -> Self {
        self.encoding = Some(embedding.encoding());
        self.embedding = Some(embedding);
        self
    }

    /// Appends the encoded record to `out`. The output matches that of the equivalent [`OperationRecord`].
    ///
    /// # Errors
    /// See [`OperationRecord::encode_into`].
    pub fn encode_into(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        encode(self, out)
    }

    /// Checks that `encoding` matches the embedding, if there is one.
    pub(crate) fn check_encoding(&self) -> Result<(), EncodeError> {
        match self.embedding.map(|embedding| embedding.encoding()) {
            Some(expected) if self.encoding != Some(expected) => Err(EncodeError::Encoding {
                expected: expected.name(),
                found: self.encoding.map(Encoding::name),
            }),
            _ => Ok(()),
        }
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
