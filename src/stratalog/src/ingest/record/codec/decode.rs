//! Zero-copy record decoding.

use std::fmt;

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;

use super::{
    DecodeError, HEADER_BYTES, MAX_ID_BYTES, MAX_METADATA_ENTRIES, MAX_PAYLOAD_BYTES, MAX_RESERVED_VERSION,
    RECORD_VERSION, flag, tag,
};
use crate::ingest::record::{
    Embedding, Encoding, MAX_LINEAR_SCAN_KEYS, Metadata, MetadataValue, Operation, OperationRecord,
    SparseVector, find_duplicate_key,
};

/// The size of the smallest metadata entry: an empty key with a null value.
const MIN_ENTRY_BYTES: usize = 3;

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

/// A view of the metadata in a [`RecordView`] that decodes entries on demand.
#[derive(Debug, Clone)]
pub struct MetadataView<'a> {
    count: usize,
    entries: Reader<'a>,
}

impl<'a> MetadataView<'a> {
    /// Reads the entry count. The entries themselves are checked by [`validate_metadata`].
    fn open(mut bytes: Reader<'a>) -> Result<Self, DecodeError> {
        let position = bytes.position;
        let count = bytes.count(MIN_ENTRY_BYTES, "a count of metadata entries")?;
        if count > MAX_METADATA_ENTRIES {
            return Err(malformed(position, "at most 65536 metadata entries", count.to_string()));
        }
        Ok(MetadataView { count, entries: bytes })
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns `true` if there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns an iterator over the entries in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = (&'a str, ValueView<'a>)> + use<'a> {
        let mut entries = self.entries.clone();
        // The entries have been validated, so `read_entry` cannot fail here.
        (0..self.count).map_while(move |_| {
            let (key, value) = read_entry(&mut entries).ok()?;
            Some((key.as_str(), value))
        })
    }

    /// Returns the value for `key`, if present. Takes linear time.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<ValueView<'a>> {
        self.iter().find(|(k, _)| *k == key).map(|(_, value)| value)
    }

    /// Returns an owned copy of the metadata.
    #[must_use]
    pub fn to_metadata(&self) -> Metadata {
        let mut entries = Vec::with_capacity(self.count);
        entries.extend(self.iter().map(|(key, value)| (key.to_owned(), value.to_value())));
        Metadata::from_entries_unchecked(entries)
    }
}

/// Checks that all entries are well-formed, the keys are unique and there are no trailing bytes.
fn validate_metadata(bytes: Reader<'_>) -> Result<(), DecodeError> {
    let MetadataView { count, mut entries } = MetadataView::open(bytes)?;
    let mut on_stack = [(Utf8::default(), 0); MAX_LINEAR_SCAN_KEYS];
    let mut on_heap = Vec::new();
    let keys = match on_stack.get_mut(..count) {
        Some(keys) => keys,
        None => {
            on_heap.resize(count, (Utf8::default(), 0));
            on_heap.as_mut_slice()
        }
    };
    for slot in &mut *keys {
        let position = entries.position;
        *slot = (read_entry(&mut entries)?.0, position);
    }
    if let [first, ..] = entries.rest {
        return Err(malformed(entries.position, "the end of the metadata", format!("byte {first:#04x}")));
    }
    match find_duplicate_key(keys) {
        Some(position) => Err(malformed(position, "a unique metadata key", "a duplicate")),
        None => Ok(()),
    }
}

fn read_entry<'a>(bytes: &mut Reader<'a>) -> Result<(Utf8<'a>, ValueView<'a>), DecodeError> {
    let key_bytes = bytes.u16("the length of a metadata key")?;
    let type_position = bytes.position;
    let type_tag = bytes.u8("the type of a metadata value")?;
    let key = bytes.utf8(key_bytes, "a metadata key")?;
    Ok((key, ValueView(read_value(bytes, type_tag, type_position)?)))
}

fn read_value<'a>(
    bytes: &mut Reader<'a>,
    type_tag: u8,
    type_position: usize,
) -> Result<Value<'a>, DecodeError> {
    Ok(match type_tag {
        tag::NULL => Value::Null,
        tag::STR => Value::Str(bytes.string("a string")?),
        tag::INT => Value::Int(LittleEndian::read_i64(&bytes.array::<8>("an int")?)),
        tag::FLOAT => Value::Float(LittleEndian::read_f64(&bytes.array::<8>("a float")?)),
        tag::BOOL => Value::Bool(read_bools(bytes, 1)? == [1]),
        tag::STR_LIST => {
            let count = bytes.count(4, "a count of strings")?;
            Value::StrList(read_strings(bytes, count)?)
        }
        tag::INT_LIST => {
            let count = bytes.count(8, "a count of ints")?;
            Value::IntList(bytes.chunks(count, "ints")?)
        }
        tag::FLOAT_LIST => {
            let count = bytes.count(8, "a count of floats")?;
            Value::FloatList(bytes.chunks(count, "floats")?)
        }
        tag::BOOL_LIST => {
            let count = bytes.count(1, "a count of bools")?;
            Value::BoolList(read_bools(bytes, count)?)
        }
        tag::SPARSE | tag::SPARSE_TOKENS => {
            Value::Sparse(read_sparse(bytes, type_tag == tag::SPARSE_TOKENS)?)
        }
        other => {
            return Err(malformed(type_position, "the type of a metadata value, 0 to 10", other.to_string()));
        }
    })
}

fn read_bools<'a>(bytes: &mut Reader<'a>, count: usize) -> Result<&'a [u8], DecodeError> {
    let start = bytes.position;
    let bools = bytes.take(count, "bools")?;
    match bools.iter().enumerate().find(|(_, byte)| **byte > 1) {
        Some((index, byte)) => {
            Err(malformed(start.saturating_add(index), "a bool, 0 or 1", byte.to_string()))
        }
        None => Ok(bools),
    }
}

fn read_strings<'a>(bytes: &mut Reader<'a>, count: usize) -> Result<StrList<'a>, DecodeError> {
    let strings = StrList { count, bytes: bytes.clone() };
    for _ in 0..count {
        bytes.string("a string")?;
    }
    Ok(strings)
}

fn read_sparse<'a>(bytes: &mut Reader<'a>, tokens: bool) -> Result<Sparse<'a>, DecodeError> {
    let count = bytes.count(8, "a count of indices and values")?;
    let start = bytes.position;
    let indices = bytes.chunks(count, "indices")?;
    let number = |bytes: &[u8; 4]| LittleEndian::read_u32(bytes);
    let mut pairs = indices.array_windows().enumerate();
    if let Some((index, [_, found])) = pairs.find(|(_, [a, b])| number(a) >= number(b)) {
        let position = start.saturating_add(index.saturating_add(1).saturating_mul(4));
        return Err(malformed(position, "a strictly ascending index", number(found).to_string()));
    }
    let values = bytes.chunks(count, "values")?;
    let tokens = if tokens { Some(read_strings(bytes, count)?) } else { None };
    Ok(Sparse { indices, values, tokens })
}

/// A zero-copy view of a metadata value.
#[derive(Debug, Clone)]
pub struct ValueView<'a>(Value<'a>);

#[derive(Debug, Clone)]
enum Value<'a> {
    Null,
    Str(Utf8<'a>),
    Int(i64),
    Float(f64),
    Bool(bool),
    StrList(StrList<'a>),
    IntList(&'a [[u8; 8]]),
    FloatList(&'a [[u8; 8]]),
    BoolList(&'a [u8]),
    Sparse(Sparse<'a>),
}

/// A sequence of `count` validated strings.
#[derive(Debug, Clone)]
struct StrList<'a> {
    count: usize,
    bytes: Reader<'a>,
}

#[derive(Debug, Clone)]
struct Sparse<'a> {
    indices: &'a [[u8; 4]],
    values: &'a [[u8; 4]],
    tokens: Option<StrList<'a>>,
}

impl<'a> ValueView<'a> {
    /// Returns `true` if the value is null.
    #[must_use]
    pub fn is_null(&self) -> bool {
        matches!(self.0, Value::Null)
    }

    /// Returns the value if it is a string.
    #[must_use]
    pub fn as_str(&self) -> Option<&'a str> {
        if let Value::Str(text) = self.0 { Some(text.as_str()) } else { None }
    }

    /// Returns the value if it is an integer.
    #[must_use]
    pub fn as_int(&self) -> Option<i64> {
        if let Value::Int(value) = self.0 { Some(value) } else { None }
    }

    /// Returns the value if it is a float.
    #[must_use]
    pub fn as_float(&self) -> Option<f64> {
        if let Value::Float(value) = self.0 { Some(value) } else { None }
    }

    /// Returns the value if it is a boolean.
    #[must_use]
    pub fn as_bool(&self) -> Option<bool> {
        if let Value::Bool(value) = self.0 { Some(value) } else { None }
    }

    /// Returns the elements if the value is a list of strings.
    #[must_use]
    pub fn as_str_list(&self) -> Option<impl Iterator<Item = &'a str> + Clone + use<'a>> {
        if let Value::StrList(strings) = &self.0 { Some(strings.iter()) } else { None }
    }

    /// Returns the elements if the value is a list of integers.
    #[must_use]
    pub fn as_int_list(&self) -> Option<impl Iterator<Item = i64> + Clone + use<'a>> {
        let Value::IntList(list) = self.0 else { return None };
        Some(list.iter().copied().map(i64::from_le_bytes))
    }

    /// Returns the elements if the value is a list of floats.
    #[must_use]
    pub fn as_float_list(&self) -> Option<impl Iterator<Item = f64> + Clone + use<'a>> {
        let Value::FloatList(list) = self.0 else { return None };
        Some(list.iter().copied().map(f64::from_le_bytes))
    }

    /// Returns the elements if the value is a list of booleans.
    #[must_use]
    pub fn as_bool_list(&self) -> Option<impl Iterator<Item = bool> + Clone + use<'a>> {
        if let Value::BoolList(list) = self.0 { Some(list.iter().map(|byte| *byte == 1)) } else { None }
    }

    /// Returns the index, value and optional token of each entry if the value is a sparse vector.
    #[must_use]
    pub fn as_sparse_vector(
        &self,
    ) -> Option<impl Iterator<Item = (u32, f32, Option<&'a str>)> + Clone + use<'a>> {
        let Value::Sparse(Sparse { indices, values, tokens }) = self.0.clone() else { return None };
        let mut tokens = tokens.as_ref().map(StrList::iter);
        Some(indices.iter().zip(values).map(move |(index, value)| {
            (u32::from_le_bytes(*index), f32::from_le_bytes(*value), tokens.as_mut().and_then(Iterator::next))
        }))
    }

    /// Returns an owned copy of the value.
    #[must_use]
    pub fn to_value(&self) -> MetadataValue {
        let floats = |list: &[[u8; 8]]| list.iter().map(|x| LittleEndian::read_f64(x)).collect();
        match &self.0 {
            Value::Null => MetadataValue::Null,
            Value::Str(text) => MetadataValue::Str(text.as_str().to_owned()),
            Value::Int(value) => MetadataValue::Int(*value),
            Value::Float(value) => MetadataValue::Float(*value),
            Value::Bool(value) => MetadataValue::Bool(*value),
            Value::StrList(strings) => MetadataValue::StrList(strings.to_vec()),
            Value::IntList(list) => {
                MetadataValue::IntList(list.iter().map(|x| LittleEndian::read_i64(x)).collect())
            }
            Value::FloatList(list) => MetadataValue::FloatList(floats(list)),
            Value::BoolList(list) => MetadataValue::BoolList(list.iter().map(|byte| *byte == 1).collect()),
            Value::Sparse(sparse) => MetadataValue::SparseVector(sparse.to_vector()),
        }
    }
}

impl<'a> StrList<'a> {
    fn iter(&self) -> impl Iterator<Item = &'a str> + Clone + use<'a> {
        let mut bytes = self.bytes.clone();
        (0..self.count).map_while(move |_| Some(bytes.string("a string").ok()?.as_str()))
    }

    fn to_vec(&self) -> Vec<String> {
        let mut strings = Vec::with_capacity(self.count);
        strings.extend(self.iter().map(str::to_owned));
        strings
    }
}

impl Sparse<'_> {
    fn to_vector(&self) -> SparseVector {
        SparseVector::from_parts_unchecked(
            self.indices.iter().map(|x| LittleEndian::read_u32(x)).collect(),
            self.values.iter().map(|x| LittleEndian::read_f32(x)).collect(),
            self.tokens.as_ref().map(StrList::to_vec),
        )
    }
}

/// A bounds-checked reader. Its methods take an `expected` description to use in error messages.
#[derive(Debug, Clone)]
struct Reader<'a> {
    rest: &'a [u8],
    /// The offset of `rest` within the payload.
    position: usize,
}

impl<'a> Reader<'a> {
    fn new(rest: &'a [u8], position: usize) -> Self {
        Reader { rest, position }
    }

    #[inline]
    fn take(&mut self, count: usize, expected: &'static str) -> Result<&'a [u8], DecodeError> {
        match self.rest.split_at_checked(count) {
            Some((head, rest)) => {
                self.rest = rest;
                self.position = self.position.saturating_add(count);
                Ok(head)
            }
            None => Err(self.truncated(expected, count)),
        }
    }

    #[inline]
    fn array<const N: usize>(&mut self, expected: &'static str) -> Result<[u8; N], DecodeError> {
        match self.rest.split_first_chunk::<N>() {
            Some((head, rest)) => {
                self.rest = rest;
                self.position = self.position.saturating_add(N);
                Ok(*head)
            }
            None => Err(self.truncated(expected, N)),
        }
    }

    fn u8(&mut self, expected: &'static str) -> Result<u8, DecodeError> {
        self.array(expected).map(|[byte]| byte)
    }

    fn u16(&mut self, expected: &'static str) -> Result<usize, DecodeError> {
        self.array::<2>(expected).map(|bytes| usize::from(LittleEndian::read_u16(&bytes)))
    }

    fn u32(&mut self, expected: &'static str) -> Result<usize, DecodeError> {
        self.array::<4>(expected).map(|bytes| LittleEndian::read_u32(&bytes) as usize)
    }

    /// Reads an element count and checks that the remaining input has at least `width` bytes per element.
    #[inline]
    fn count(&mut self, width: usize, expected: &'static str) -> Result<usize, DecodeError> {
        let position = self.position;
        let count = self.u32(expected)?;
        if count > self.rest.len().checked_div(width).unwrap_or(0) {
            let remaining = self.rest.len();
            return Err(malformed(
                position,
                expected,
                format!("{count} with only {remaining} bytes remaining"),
            ));
        }
        Ok(count)
    }

    /// Reads `count` elements of `N` bytes each.
    fn chunks<const N: usize>(
        &mut self,
        count: usize,
        expected: &'static str,
    ) -> Result<&'a [[u8; N]], DecodeError> {
        let bytes = self.take(count.saturating_mul(N), expected)?;
        Ok(bytes.as_chunks::<N>().0)
    }

    /// Reads `count` bytes of UTF-8.
    #[inline]
    fn utf8(&mut self, count: usize, expected: &'static str) -> Result<Utf8<'a>, DecodeError> {
        let start = self.position;
        let bytes = self.take(count, expected)?;
        // Most strings are short and ASCII, which is cheaper to check than UTF-8.
        if !bytes.is_ascii() {
            check_utf8(bytes, start, expected)?;
        }
        Ok(Utf8(bytes))
    }

    /// Reads a length-prefixed string.
    #[inline]
    fn string(&mut self, expected: &'static str) -> Result<Utf8<'a>, DecodeError> {
        let len = self.count(1, expected)?;
        self.utf8(len, expected)
    }

    #[cold]
    fn truncated(&self, expected: &'static str, count: usize) -> DecodeError {
        let remaining = self.rest.len();
        malformed(self.position, expected, format!("only {remaining} of {count} bytes"))
    }
}

/// Bytes that have been validated as UTF-8.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Utf8<'a>(&'a [u8]);

impl<'a> Utf8<'a> {
    /// Converts to `&str`. This repeats the validation, which is cheap and avoids unsafe code.
    fn as_str(self) -> &'a str {
        std::str::from_utf8(self.0).unwrap_or_default()
    }
}

fn check_utf8(bytes: &[u8], start: usize, expected: &'static str) -> Result<(), DecodeError> {
    let Err(error) = std::str::from_utf8(bytes) else {
        return Ok(());
    };
    let index = error.valid_up_to();
    let found = bytes.get(index).copied().unwrap_or_default();
    let found = format!("invalid UTF-8 byte {found:#04x}");
    Err(malformed(start.saturating_add(index), expected, found))
}

#[cold]
fn malformed(position: usize, expected: &'static str, found: impl Into<String>) -> DecodeError {
    DecodeError::Malformed { position, expected, found: found.into() }
}
