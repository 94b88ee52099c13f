//! Zero-copy record decoding.

use std::fmt;

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;

use super::metadata_view::{MetadataView, validate_metadata};
use super::reader::{Reader, Utf8, malformed};
use super::{
    DecodeError, HEADER_BYTES, MAX_ID_BYTES, MAX_PAYLOAD_BYTES, MAX_RESERVED_VERSION, RECORD_VERSION, flag,
};
use crate::ingest::record::{Embedding, Encoding, Operation, OperationRecord};

/// A validated, zero-copy view of an encoded record.
///
/// [`decode`](Self::decode) checks all lengths, strings and metadata keys up front, so the accessors cannot
/// fail. The embedding is only read on access. Cloning a view just increments a reference count.
#[derive(Clone)]
pub struct RecordView {
    payload: Bytes,
    operation: Operation,
    encoding: Option<Encoding>,
    flags: u8,
    // End offsets of the fields, in nondecreasing order within `HEADER_BYTES..=payload.len()`.
    embedding_end: usize,
    id_end: usize,
    document_end: usize,
    uri_end: usize,
}

impl RecordView {
    /// Validates `payload` and returns a view of it.
    ///
    /// # Errors
    /// Returns [`DecodeError::UnsupportedVersion`] for a newer format version, and [`DecodeError::Malformed`]
    /// for any other invalid input.
    pub fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        let header = Header::read(&payload)?;
        let mut bytes = Reader::new(payload.get(HEADER_BYTES..).unwrap_or_default(), HEADER_BYTES);
        bytes.take(header.dimensions.saturating_mul(4), "the embedding")?;
        let embedding_end = bytes.position;
        bytes.utf8(header.id, "the id")?;
        let id_end = bytes.position;
        bytes.utf8(header.document, "the document")?;
        let document_end = bytes.position;
        bytes.utf8(header.uri, "the uri")?;
        let uri_end = bytes.position;
        let metadata = bytes.take(header.metadata, "the metadata")?;
        if let [first, ..] = bytes.rest {
            return Err(malformed(bytes.position, "the end of the record", format!("byte {first:#04x}")));
        }
        if header.flags & flag::METADATA != 0 {
            validate_metadata(Reader::new(metadata, uri_end))?;
        }
        Ok(RecordView {
            operation: header.operation,
            encoding: header.encoding,
            flags: header.flags,
            embedding_end,
            id_end,
            document_end,
            uri_end,
            payload,
        })
    }

    /// Returns the record's ID.
    #[must_use]
    pub fn id(&self) -> &str {
        self.str_field(self.embedding_end, self.id_end)
    }

    /// Returns the kind of change.
    #[must_use]
    pub fn operation(&self) -> Operation {
        self.operation
    }

    /// Returns the element type, which may be set even without an embedding.
    #[must_use]
    pub fn encoding(&self) -> Option<Encoding> {
        self.encoding
    }

    /// Returns a view of the embedding, if present.
    #[must_use]
    pub fn embedding(&self) -> Option<EmbeddingView<'_>> {
        let encoding = self.encoding.filter(|_| self.has(flag::EMBEDDING))?;
        let raw = self.field(HEADER_BYTES, self.embedding_end);
        Some(EmbeddingView { payload: &self.payload, raw, encoding })
    }

    /// Returns the document, if present.
    #[must_use]
    pub fn document(&self) -> Option<&str> {
        self.has(flag::DOCUMENT).then(|| self.str_field(self.id_end, self.document_end))
    }

    /// Returns the URI, if present.
    #[must_use]
    pub fn uri(&self) -> Option<&str> {
        self.has(flag::URI).then(|| self.str_field(self.document_end, self.uri_end))
    }

    /// Returns a view of the metadata, if present.
    #[must_use]
    pub fn metadata(&self) -> Option<MetadataView<'_>> {
        let bytes = self.field(self.uri_end, self.payload.len());
        let open = || MetadataView::open(Reader::new(bytes, self.uri_end)).ok();
        self.has(flag::METADATA).then(open).flatten()
    }

    /// Returns the encoded record.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Returns an owned copy of the record.
    #[must_use]
    pub fn to_record(&self) -> OperationRecord {
        OperationRecord {
            id: self.id().to_owned(),
            operation: self.operation,
            encoding: self.encoding,
            embedding: self.embedding().map(|view| view.to_embedding()),
            document: self.document().map(str::to_owned),
            uri: self.uri().map(str::to_owned),
            metadata: self.metadata().map(|view| view.to_metadata()),
        }
    }

    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    fn field(&self, start: usize, end: usize) -> &[u8] {
        self.payload.get(start..end).unwrap_or_default()
    }

    fn str_field(&self, start: usize, end: usize) -> &str {
        Utf8(self.field(start, end)).as_str()
    }
}

impl fmt::Debug for RecordView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordView")
            .field("id", &self.id())
            .field("operation", &self.operation)
            .field("encoding", &self.encoding)
            .field("dimensions", &self.embedding().map(|view| view.dimensions()))
            .field("payload_bytes", &self.payload.len())
            .finish_non_exhaustive()
    }
}

/// Compares the payloads, which is sufficient because the encoding is canonical.
impl PartialEq for RecordView {
    fn eq(&self, other: &Self) -> bool {
        self.payload == other.payload
    }
}

impl Eq for RecordView {}

/// The fixed-size record header. Absent fields have size 0.
struct Header {
    operation: Operation,
    encoding: Option<Encoding>,
    flags: u8,
    id: usize,
    dimensions: usize,
    document: usize,
    uri: usize,
    metadata: usize,
}

impl Header {
    fn read(payload: &[u8]) -> Result<Self, DecodeError> {
        let mut bytes = Reader::new(payload, 0);
        match bytes.u8("a version")? {
            RECORD_VERSION => {}
            found @ 1..=MAX_RESERVED_VERSION => {
                return Err(DecodeError::UnsupportedVersion { found, supported: RECORD_VERSION });
            }
            other => return Err(malformed(0, "version 1", other.to_string())),
        }
        if payload.len() > MAX_PAYLOAD_BYTES {
            let found = format!("{} bytes", payload.len());
            return Err(malformed(MAX_PAYLOAD_BYTES, "at most 256 MiB", found));
        }
        let code = bytes.u8("an operation")?;
        let operation = Operation::from_code(code)
            .ok_or_else(|| malformed(1, "an operation, 0 to 4", code.to_string()))?;
        let encoding = match bytes.u8("an encoding")? {
            0 => None,
            1 => Some(Encoding::Float32),
            2 => Some(Encoding::Int32),
            other => return Err(malformed(2, "an encoding, 0 to 2", other.to_string())),
        };
        let flags = bytes.u8("flags")?;
        if flags & !flag::ALL != 0 {
            return Err(malformed(3, "flags within mask 0x0f", format!("{flags:#04x}")));
        }
        if flags & flag::EMBEDDING != 0 && encoding.is_none() {
            return Err(malformed(2, "an encoding for the embedding", "none"));
        }
        let header = Header {
            operation,
            encoding,
            flags,
            id: bytes.u32("the id's length")?,
            dimensions: read_size(&mut bytes, flags & flag::EMBEDDING, "the dimensions")?,
            document: read_size(&mut bytes, flags & flag::DOCUMENT, "the document's length")?,
            uri: read_size(&mut bytes, flags & flag::URI, "the uri's length")?,
            metadata: read_size(&mut bytes, flags & flag::METADATA, "the metadata's length")?,
        };
        if header.id > MAX_ID_BYTES {
            return Err(malformed(4, "an id of at most 65535 bytes", header.id.to_string()));
        }
        Ok(header)
    }
}

/// Reads the size of an optional field, which must be 0 if the field is absent.
fn read_size(bytes: &mut Reader<'_>, present: u8, expected: &'static str) -> Result<usize, DecodeError> {
    let position = bytes.position;
    match bytes.u32(expected)? {
        found if present == 0 && found != 0 => {
            Err(malformed(position, "size 0 for an absent field", found.to_string()))
        }
        size => Ok(size),
    }
}

/// A zero-copy view of the embedding in a [`RecordView`].
#[derive(Clone, Copy)]
pub struct EmbeddingView<'a> {
    payload: &'a Bytes,
    raw: &'a [u8],
    encoding: Encoding,
}

impl<'a> EmbeddingView<'a> {
    /// Returns the number of elements.
    #[must_use]
    pub fn dimensions(&self) -> usize {
        self.raw.as_chunks::<4>().0.len()
    }

    /// Returns the element type.
    #[must_use]
    pub fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// Returns the little-endian data, which is 8-byte aligned if the payload is.
    #[must_use]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.raw
    }

    /// Returns the data as [`Bytes`] that share the payload's buffer.
    #[must_use]
    pub fn bytes(&self) -> Bytes {
        self.payload.slice_ref(self.raw)
    }

    /// Returns an iterator over the elements, or `None` if the encoding is not [`Encoding::Float32`].
    #[must_use]
    pub fn f32s(&self) -> Option<impl ExactSizeIterator<Item = f32> + use<'a>> {
        let elements = self.raw.as_chunks::<4>().0.iter().map(|x| LittleEndian::read_f32(x));
        (self.encoding == Encoding::Float32).then_some(elements)
    }

    /// Returns an iterator over the elements, or `None` if the encoding is not [`Encoding::Int32`].
    #[must_use]
    pub fn i32s(&self) -> Option<impl ExactSizeIterator<Item = i32> + use<'a>> {
        let elements = self.raw.as_chunks::<4>().0.iter().map(|x| LittleEndian::read_i32(x));
        (self.encoding == Encoding::Int32).then_some(elements)
    }

    /// Returns the elements as floats. See [`Embedding::to_vec`].
    #[must_use]
    pub fn to_vec(self) -> Vec<f32> {
        match self.to_embedding() {
            Embedding::F32(values) => values,
            integers => integers.to_vec(),
        }
    }

    /// Returns an owned copy of the embedding.
    #[must_use]
    pub fn to_embedding(&self) -> Embedding {
        let elements = self.raw.as_chunks::<4>().0.iter();
        match self.encoding {
            Encoding::Float32 => Embedding::F32(elements.map(|x| LittleEndian::read_f32(x)).collect()),
            Encoding::Int32 => Embedding::I32(elements.map(|x| LittleEndian::read_i32(x)).collect()),
        }
    }
}

impl fmt::Debug for EmbeddingView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddingView")
            .field("encoding", &self.encoding)
            .field("dimensions", &self.dimensions())
            .finish_non_exhaustive()
    }
}
