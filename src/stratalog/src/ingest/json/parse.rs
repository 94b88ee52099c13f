//! Parsing of JSON Lines into records.
//!
//! Values are first captured as raw text and then parsed directly into their target type. This avoids
//! rounding an `f32` twice by way of `f64`, and lets errors report the field name and column.

use std::fmt;
use std::str::FromStr;

use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::{JsonError, JsonLine};
use crate::ids::{LogOffset, SeqId};
use crate::ingest::record::{
    Embedding, Encoding, Metadata, MetadataValue, Operation, OperationRecord, SparseVector,
    find_duplicate_key,
};

const EXPECTED_I32: &str = "an integer from -2147483648 to 2147483647";
const EXPECTED_U32: &str = "an integer from 0 to 4294967295";
const EXPECTED_I64: &str = "an integer from -9223372036854775808 to 9223372036854775807";
const EXPECTED_U64: &str = "an integer from 0 to 18446744073709551615";

/// The maximum length of the input quoted in an error message.
const MAX_EXCERPT_CHARS: usize = 40;

const NON_FINITE_HINT: &str = "; NaN and infinity must be written as objects: \
    {\"#type\":\"f32_bits\",\"bits\":\"7fc00000\"} in an embedding, \
    {\"#type\":\"f64_bits\",\"bits\":\"7ff8000000000000\"} in metadata";

/// Parses one line of JSON into a record. Surrounding whitespace, including a newline, is ignored.
///
/// # Examples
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
/// Fails if the line is not a single UTF-8 JSON object, or a field is missing, unknown, repeated or invalid.
pub fn parse_line(line: &[u8]) -> Result<JsonLine, JsonError> {
    read_line(Span::line(line)?)
}

/// Parses a JSON object in the format of a line's `metadata` field. It returns exactly what
/// [`write_metadata`](super::write_metadata) was given, so a [`Store`](crate::ingest::Store) can keep a row's metadata as a text.
///
/// # Examples
///
/// ```
/// use stratalog::ingest::{Metadata, parse_metadata, write_metadata};
///
/// let mut metadata = Metadata::new();
/// metadata.set("page", 3).set("score", 1.0);
///
/// let mut json = Vec::new();
/// write_metadata(&mut json, &metadata)?;
/// let json = String::from_utf8(json)?;
/// assert_eq!(json, r#"{"page":3,"score":1.0}"#);
/// assert_eq!(parse_metadata(&json)?, metadata);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// Fails if the text is not a single JSON object, a key is repeated or a value is invalid.
pub fn parse_metadata(text: &str) -> Result<Metadata, JsonError> {
    read_metadata(Span { line: text, text, name: Label::Field("metadata") })
}

fn read_line<'a>(line: Span<'a>) -> Result<JsonLine, JsonError> {
    let fields: Fields<'_> = line.object()?;
    let span = |name, raw: &'a RawValue| line.subspan(raw.get()).with_name(Label::Field(name));
    let required = |name, field: Option<&'a RawValue>| match field {
        Some(raw) => Ok(span(name, raw)),
        None => Err(JsonError::new(None, format!("missing field `{name}`"))),
    };
    let string = |name, field: Option<&'a RawValue>| field.map(|raw| span(name, raw).string()).transpose();
    let number = |name, field: Option<&'a RawValue>| {
        field.map(|raw| span(name, raw).integer(EXPECTED_U64)).transpose()
    };
    let time = |raw| span("unix_micros", raw).integer(EXPECTED_I64);

    let id = required("id", fields.id)?.string()?;
    let operation = required("operation", fields.operation)?;
    let operation = Operation::from_name(&operation.string()?)
        .ok_or_else(|| operation.mismatch("ADD, UPDATE, UPSERT, DELETE or BACKFILL_FN"))?;
    let encoding = fields.encoding.map(|raw| span("encoding", raw));
    let embedding = fields.embedding.map(|raw| span("embedding", raw));
    let (encoding, embedding) = read_embedding(encoding, embedding)?;
    Ok(JsonLine {
        collection: string("collection", fields.collection)?,
        seq_id: number("seq_id", fields.seq_id)?.map(SeqId),
        log_offset: number("log_offset", fields.log_offset)?.map(LogOffset),
        unix_micros: fields.unix_micros.map(time).transpose()?,
        record: OperationRecord {
            id,
            operation,
            encoding,
            embedding,
            document: string("document", fields.document)?,
            uri: string("uri", fields.uri)?,
            metadata: fields.metadata.map(|raw| read_metadata(span("metadata", raw))).transpose()?,
        },
    })
}

/// The unparsed top-level fields of a line.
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
    encoding: Option<Span<'_>>,
    embedding: Option<Span<'_>>,
) -> Result<(Option<Encoding>, Option<Embedding>), JsonError> {
    let read_encoding = |span: Span<'_>| {
        Encoding::from_name(&span.string()?).ok_or_else(|| span.mismatch("FLOAT32 or INT32"))
    };
    let encoding = encoding.map(read_encoding).transpose()?;
    let Some(span) = embedding else { return Ok((encoding, None)) };
    let embedding = match encoding {
        None | Some(Encoding::Float32) => Embedding::F32(read_floats(span)?),
        Some(Encoding::Int32) => Embedding::I32(read_integers(span, EXPECTED_I32)?),
    };
    Ok((Some(embedding.encoding()), Some(embedding)))
}

fn read_floats(list: Span<'_>) -> Result<Vec<f32>, JsonError> {
    let finite = |token: &str| token.parse().ok().filter(|value: &f32| value.is_finite());
    match parse_number_list(list.text, finite) {
        Some(values) => Ok(values),
        None => read_list(list, |element| match is_tagged(element) {
            true => read_f32_bits(element),
            false => finite(element.text).ok_or_else(|| element.mismatch("a finite f32")),
        }),
    }
}

fn read_integers<T: FromStr>(list: Span<'_>, expected: &str) -> Result<Vec<T>, JsonError> {
    match parse_number_list(list.text, |token| token.parse().ok()) {
        Some(values) => Ok(values),
        None => read_list(list, |element| element.integer(expected)),
    }
}

/// Fast path for a list of plain numbers. Returns `None` if the caller must fall back to [`read_list`].
///
/// Splitting on commas is safe because `list` is valid JSON, and any other content fails to parse.
fn parse_number_list<T>(list: &str, parse: impl Fn(&str) -> Option<T>) -> Option<Vec<T>> {
    let inner = list.strip_prefix('[')?.strip_suffix(']')?.trim_ascii();
    if inner.is_empty() {
        return Some(Vec::new());
    }
    let commas = inner.bytes().filter(|byte| *byte == b',').count();
    let mut values = Vec::with_capacity(commas + 1);
    for token in inner.split(',') {
        values.push(parse(token.trim_ascii())?);
    }
    Some(values)
}

fn read_list<'a, T>(
    list: Span<'a>,
    read: impl Fn(Span<'a>) -> Result<T, JsonError>,
) -> Result<Vec<T>, JsonError> {
    let mut values = Vec::new();
    for_each_element(list, |element| {
        values.push(read(element)?);
        Ok(())
    })?;
    Ok(values)
}

/// Visits the elements of a list without collecting them, since a line can contain millions.
fn for_each_element<'a>(
    list: Span<'a>,
    mut visit: impl FnMut(Span<'a>) -> Result<(), JsonError>,
) -> Result<(), JsonError> {
    if !list.text.starts_with('[') {
        return Err(list.mismatch("a list"));
    }
    let mut first_error = None;
    let elements = ElementVisitor(|element: &'a RawValue| {
        first_error = visit(list.subspan(element.get())).err();
        first_error.is_none()
    });
    let result = serde_json::Deserializer::from_str(list.text).deserialize_seq(elements);
    match first_error {
        Some(error) => Err(error),
        None => result.map_err(|_| list.mismatch("a list")),
    }
}

/// Calls a function for each element of a list, stopping if it returns `false`.
struct ElementVisitor<F>(F);

impl<'de, F: FnMut(&'de RawValue) -> bool> Visitor<'de> for ElementVisitor<F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<(), A::Error> {
        while let Some(element) = list.next_element()? {
            if !(self.0)(element) {
                return Err(A::Error::custom("invalid element"));
            }
        }
        Ok(())
    }
}

fn read_metadata(object: Span<'_>) -> Result<Metadata, JsonError> {
    let Entries(entries) = object.object()?;
    let mut keys: Vec<_> =
        entries.iter().enumerate().map(|(index, (key, _))| (key.as_str(), index)).collect();
    if let Some((key, value)) = find_duplicate_key(&mut keys).and_then(|index| entries.get(index)) {
        return Err(object.subspan(value.get()).with_name(Label::Key(key)).error(&"duplicate key"));
    }
    let mut values = Vec::with_capacity(entries.len());
    for (key, raw) in entries {
        let value = read_value(object.subspan(raw.get()).with_name(Label::Key(&key)))?;
        values.push((key, value));
    }
    Ok(Metadata::from_entries_unchecked(values))
}

/// The entries of an object in input order, including any duplicate keys.
#[derive(Default)]
struct Entries<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for Entries<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Entries::default())
    }
}

impl<'de> Visitor<'de> for Entries<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(entry) = map.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

fn read_value(value: Span<'_>) -> Result<MetadataValue, JsonError> {
    match value.text.bytes().next() {
        Some(b'{') => read_tagged(value),
        Some(b'[') => {
            let mut list = None;
            for_each_element(value, |element| {
                let element = read_element(element)?;
                if list.is_none() {
                    list = empty_list_for(&element);
                }
                let Some(list) = &mut list else {
                    return Err(value.mismatch("a list of strings, ints, floats or bools"));
                };
                if push(list, element) { Ok(()) } else { Err(value.mismatch("a list of one type")) }
            })?;
            list.ok_or_else(|| value.mismatch(r##"a typed list, as in {"#type":"int_list","values":[]}"##))
        }
        _ => read_scalar(value),
    }
}

/// Returns an empty list whose element type matches `value`.
fn empty_list_for(value: &MetadataValue) -> Option<MetadataValue> {
    match value {
        MetadataValue::Str(_) => Some(MetadataValue::StrList(Vec::new())),
        MetadataValue::Int(_) => Some(MetadataValue::IntList(Vec::new())),
        MetadataValue::Float(_) => Some(MetadataValue::FloatList(Vec::new())),
        MetadataValue::Bool(_) => Some(MetadataValue::BoolList(Vec::new())),
        _ => None,
    }
}

/// Appends `value` to `list`. Returns `false` if their types differ.
fn push(list: &mut MetadataValue, value: MetadataValue) -> bool {
    match (list, value) {
        (MetadataValue::StrList(list), MetadataValue::Str(value)) => list.push(value),
        (MetadataValue::IntList(list), MetadataValue::Int(value)) => list.push(value),
        (MetadataValue::FloatList(list), MetadataValue::Float(value)) => list.push(value),
        (MetadataValue::BoolList(list), MetadataValue::Bool(value)) => list.push(value),
        _ => return false,
    }
    true
}

/// Parses an element of a metadata list. Nested lists are rejected, which bounds the recursion depth.
fn read_element(element: Span<'_>) -> Result<MetadataValue, JsonError> {
    match element.text.starts_with('{') {
        true => read_f64_bits(element).map(MetadataValue::Float),
        false => read_scalar(element),
    }
}

fn read_scalar(value: Span<'_>) -> Result<MetadataValue, JsonError> {
    match value.text.bytes().next() {
        Some(b'"') => value.string().map(MetadataValue::Str),
        Some(b't') => Ok(MetadataValue::Bool(true)),
        Some(b'f') => Ok(MetadataValue::Bool(false)),
        Some(b'n') => Ok(MetadataValue::Null),
        Some(b'-' | b'0'..=b'9') => read_number(value),
        _ => Err(value.mismatch("a string, a number, a bool or null")),
    }
}

fn read_number(number: Span<'_>) -> Result<MetadataValue, JsonError> {
    if number.text.contains(['.', 'e', 'E']) {
        let finite = number.text.parse().ok().filter(|value: &f64| value.is_finite());
        return finite.map(MetadataValue::Float).ok_or_else(|| number.mismatch("a finite f64"));
    }
    number.integer(EXPECTED_I64).map(MetadataValue::Int)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TaggedFields<'a> {
    #[serde(rename = "#type", borrow)]
    kind: Option<&'a RawValue>,
    bits: Option<&'a RawValue>,
    values: Option<&'a RawValue>,
    indices: Option<&'a RawValue>,
    tokens: Option<&'a RawValue>,
}

/// The tag of an object, whatever its other fields are.
#[derive(Deserialize)]
struct Tag<'a> {
    #[serde(rename = "#type", borrow)]
    kind: Option<&'a RawValue>,
}

/// Returns `true` if `value` is an object with a `#type` tag.
fn is_tagged(value: Span<'_>) -> bool {
    value.text.starts_with('{') && matches!(value.object(), Ok(Tag { kind: Some(_) }))
}

/// An object with a `#type` tag, representing a value that has no native JSON form.
struct Tagged<'a> {
    object: Span<'a>,
    kind: &'static str,
    fields: TaggedFields<'a>,
}

impl<'a> Tagged<'a> {
    /// Parses a tagged object. `kinds` lists the accepted tags and the fields that each allows.
    fn read(object: Span<'a>, kinds: &[(&'static str, &[&str])]) -> Result<Self, JsonError> {
        let fields: TaggedFields<'a> = object.object().map_err(|error| match object.object() {
            Ok(Tag { kind: None }) => {
                object.error(&"nested objects are not supported; flatten this one, or store it as a string")
            }
            _ => error,
        })?;
        let tag = match fields.kind {
            Some(raw) => object.subspan(raw.get()).string()?,
            None => String::new(),
        };
        let Some((kind, allowed)) = kinds.iter().find(|(kind, _)| *kind == tag) else {
            let allowed: Vec<_> = kinds.iter().map(|(kind, _)| *kind).collect();
            let expected = format!("an object whose \"#type\" is {}", allowed.join(" or "));
            return Err(object.subspan(fields.kind.map_or(object.text, RawValue::get)).mismatch(&expected));
        };
        for (field, value) in [
            ("bits", fields.bits),
            ("values", fields.values),
            ("indices", fields.indices),
            ("tokens", fields.tokens),
        ] {
            if let Some(raw) = value.filter(|_| !allowed.contains(&field)) {
                return Err(object
                    .subspan(raw.get())
                    .error(&format!("field {field:?} is not allowed in {kind}")));
            }
        }
        Ok(Tagged { object, kind, fields })
    }

    fn required(&self, field: &str, value: Option<&'a RawValue>) -> Result<Span<'a>, JsonError> {
        let missing = || self.object.mismatch(&format!("an object with {field:?}"));
        value.map(|raw| self.object.subspan(raw.get())).ok_or_else(missing)
    }

    fn bits(&self, digits: usize) -> Result<u64, JsonError> {
        let text = self.required("bits", self.fields.bits)?.string()?;
        let valid = text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u64::from_str_radix(&text, 16).ok().filter(|_| valid);
        number.ok_or_else(|| self.object.mismatch(&format!("\"bits\" of {digits} hexadecimal digits")))
    }

    fn sparse_vector(&self) -> Result<SparseVector, JsonError> {
        let indices = self.required("indices", self.fields.indices)?;
        let values = self.required("values", self.fields.values)?;
        let tokens = self.fields.tokens.map(|raw| read_list(self.object.subspan(raw.get()), Span::string));
        SparseVector::from_parts(
            read_integers(indices, EXPECTED_U32)?,
            read_floats(values)?,
            tokens.transpose()?,
        )
        .map_err(|error| self.object.error(&error))
    }
}

fn read_f32_bits(object: Span<'_>) -> Result<f32, JsonError> {
    let bits = Tagged::read(object, &[("f32_bits", &["bits"])])?.bits(8)?;
    Ok(f32::from_bits(bits as u32))
}

fn read_f64_bits(object: Span<'_>) -> Result<f64, JsonError> {
    Tagged::read(object, &[("f64_bits", &["bits"])])?.bits(16).map(f64::from_bits)
}

fn read_tagged(object: Span<'_>) -> Result<MetadataValue, JsonError> {
    let kinds: [(&str, &[&str]); 6] = [
        ("f64_bits", &["bits"]),
        ("sparse_vector", &["indices", "values", "tokens"]),
        ("string_list", &["values"]),
        ("int_list", &["values"]),
        ("float_list", &["values"]),
        ("bool_list", &["values"]),
    ];
    let tagged = Tagged::read(object, &kinds)?;
    match tagged.kind {
        "f64_bits" => tagged.bits(16).map(|bits| MetadataValue::Float(f64::from_bits(bits))),
        "sparse_vector" => tagged.sparse_vector().map(MetadataValue::SparseVector),
        kind => {
            let list = tagged.required("values", tagged.fields.values)?;
            let mut values = match kind {
                "string_list" => MetadataValue::StrList(Vec::new()),
                "int_list" => MetadataValue::IntList(Vec::new()),
                "float_list" => MetadataValue::FloatList(Vec::new()),
                _ => MetadataValue::BoolList(Vec::new()),
            };
            for_each_element(list, |element| match push(&mut values, read_element(element)?) {
                true => Ok(()),
                false => Err(list.mismatch(&format!("valid {kind} elements"))),
            })?;
            Ok(values)
        }
    }
}

/// The field or metadata key that an error refers to.
#[derive(Clone, Copy)]
enum Label<'a> {
    Field(&'static str),
    Key(&'a str),
}

impl fmt::Display for Label<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Label::Field(name) => f.write_str(name),
            Label::Key(key) => write!(f, "metadata {key:?}"),
        }
    }
}

/// A slice of the input line. `text` always points into `line`, which lets errors compute their column.
#[derive(Clone, Copy)]
struct Span<'a> {
    line: &'a str,
    text: &'a str,
    name: Label<'a>,
}

impl<'a> Span<'a> {
    /// Creates a span that covers the whole line.
    fn line(line: &'a [u8]) -> Result<Self, JsonError> {
        let line = std::str::from_utf8(line).map_err(|error| {
            let offset = error.valid_up_to();
            let found = line.get(offset).copied().unwrap_or_default();
            JsonError::new(Some(offset + 1), format!("line: expected UTF-8, found byte {found:#04x}"))
        })?;
        Ok(Span { line, text: line, name: Label::Field("line") })
    }

    fn subspan(self, text: &'a str) -> Self {
        Span { text, ..self }
    }

    fn with_name(self, name: Label<'a>) -> Self {
        Span { name, ..self }
    }

    fn object<T: Deserialize<'a>>(self) -> Result<T, JsonError> {
        // Serde would otherwise also accept a list of field values as a struct.
        if !self.text.trim_ascii_start().starts_with('{') {
            return Err(self.mismatch("an object"));
        }
        serde_json::from_str(self.text).map_err(|error| self.syntax_error(&error))
    }

    fn integer<T: FromStr>(self, expected: &str) -> Result<T, JsonError> {
        self.text.parse().map_err(|_| self.mismatch(expected))
    }

    fn string(self) -> Result<String, JsonError> {
        if !self.text.starts_with('"') {
            return Err(self.mismatch("a string"));
        }
        // The syntax has already been validated, so only an unpaired surrogate escape can fail here.
        serde_json::from_str(self.text).map_err(|_| self.mismatch("a string without unpaired surrogates"))
    }

    #[cold]
    fn mismatch(self, expected: &str) -> JsonError {
        self.error(&format_args!("expected {expected}, found {}", excerpt(self.text)))
    }

    #[cold]
    fn error(self, error: &dyn fmt::Display) -> JsonError {
        JsonError::new(Some(self.start() + 1), format!("{}: {error}", self.name))
    }

    #[cold]
    fn syntax_error(self, error: &serde_json::Error) -> JsonError {
        let suffix = format!(" at line {} column {}", error.line(), error.column());
        let message = error.to_string();
        let message = message.strip_suffix(&suffix).unwrap_or(&message);
        let lines_before = self.text.split_inclusive('\n').take(error.line().saturating_sub(1));
        let column = (lines_before.map(str::len).sum::<usize>() + error.column()).max(1);
        let context = excerpt(self.text.get(column - 1..).unwrap_or_default());
        let hint = if is_non_finite_literal(self.text, column) { NON_FINITE_HINT } else { "" };
        JsonError::new(Some(self.start() + column), format!("{}: {message}, at {context}{hint}", self.name))
    }

    /// Returns the byte offset of this span within the line.
    fn start(self) -> usize {
        (self.text.as_ptr() as usize).saturating_sub(self.line.as_ptr() as usize)
    }
}

/// Returns `true` if a literal like `NaN` or `Infinity`, which some JSON writers emit, is near `column`.
fn is_non_finite_literal(text: &str, column: usize) -> bool {
    let context = text.as_bytes().get(column.saturating_sub(3)..).unwrap_or_default();
    let context = context.get(..12.min(context.len())).unwrap_or_default();
    ["NaN", "nan", "Inf", "inf"].iter().any(|word| context.windows(3).any(|window| window == word.as_bytes()))
}

fn excerpt(text: &str) -> String {
    let text = text.trim_ascii();
    match text.char_indices().nth(MAX_EXCERPT_CHARS) {
        None if text.is_empty() => "end of input".to_owned(),
        None => text.to_owned(),
        Some((end, _)) => format!("{}...", text.get(..end).unwrap_or_default()),
    }
}
