//! Slices of a line that know their column.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::JsonError;
use crate::ingest::table::value;

const NON_FINITE_HINT: &str = "; write null for a missing value. NaN and infinity must be written as objects: \
    {\"#type\":\"f32_bits\",\"bits\":\"7fc00000\"} in an embedding, \
    {\"#type\":\"f64_bits\",\"bits\":\"7ff8000000000000\"} in metadata";

/// The field or metadata key that an error refers to.
#[derive(Clone, Copy)]
pub(in crate::ingest) enum Label<'a> {
    Field(&'a str),
    Key(&'a str),
}

impl fmt::Display for Label<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Label::Field(name) => f.write_str(&value::excerpt(name)),
            Label::Key(key) => write!(f, "metadata {:?}", value::excerpt(key)),
        }
    }
}

/// A slice of the input line. `text` always points into `line`, which lets errors compute their column.
#[derive(Clone, Copy)]
pub(in crate::ingest) struct Span<'a> {
    line: &'a str,
    pub(in crate::ingest) text: &'a str,
    name: Label<'a>,
}

impl<'a> Span<'a> {
    /// Creates a span that covers the whole line.
    pub(in crate::ingest) fn line(line: &'a [u8]) -> Result<Self, JsonError> {
        let line = std::str::from_utf8(line).map_err(|error| {
            let offset = error.valid_up_to();
            let found = line.get(offset).copied().unwrap_or_default();
            JsonError::new(Some(offset + 1), format!("line: expected UTF-8, found byte {found:#04x}"))
        })?;
        Ok(Span { line, text: line, name: Label::Field("line") })
    }

    /// Creates a span that covers a whole text, without the whitespace around it.
    pub(in crate::ingest) fn of(line: &'a str, name: &'a str) -> Self {
        Span { line, text: line.trim_ascii(), name: Label::Field(name) }
    }

    pub(in crate::ingest) fn subspan(self, text: &'a str) -> Self {
        Span { text, ..self }
    }

    pub(in crate::ingest) fn with_name(self, name: Label<'a>) -> Self {
        Span { name, ..self }
    }

    pub(in crate::ingest) fn object<T: Deserialize<'a>>(self) -> Result<T, JsonError> {
        // Serde would otherwise also accept a list of field values as a struct.
        if !self.text.trim_ascii_start().starts_with('{') {
            return Err(self.mismatch("an object"));
        }
        serde_json::from_str(self.text).map_err(|error| self.syntax_error(&error))
    }

    /// Returns the value of an object's member, or of a nested one whose names `key` joins with dots.
    #[cold]
    pub(in crate::ingest) fn member(self, key: &str) -> Option<Self> {
        let Entries(entries) = self.object().ok()?;
        entries.iter().find_map(|(name, value)| {
            let value = self.subspan(value.get());
            match key.strip_prefix(&**name)? {
                "" => Some(value),
                rest => value.member(rest.strip_prefix('.')?),
            }
        })
    }

    /// Fails unless the span is one JSON value, which its other methods assume.
    pub(in crate::ingest) fn checked(self) -> Result<Self, JsonError> {
        serde_json::from_str::<&RawValue>(self.text).map(|_| self).map_err(|error| self.syntax_error(&error))
    }

    pub(in crate::ingest) fn integer<T: FromStr>(self, expected: &str) -> Result<T, JsonError> {
        self.text.parse().map_err(|_| self.mismatch(expected))
    }

    pub(super) fn string(self) -> Result<String, JsonError> {
        if !self.text.starts_with('"') {
            return Err(self.mismatch("a string"));
        }
        let inner = self.text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
        if let Some(plain) = inner.filter(|text| !text.as_bytes().contains(&b'\\')) {
            return Ok(plain.to_owned());
        }
        // The syntax has already been validated, so only an unpaired surrogate escape can fail here.
        serde_json::from_str(self.text).map_err(|_| self.mismatch("a string without unpaired surrogates"))
    }

    #[cold]
    pub(super) fn mismatch(self, expected: &str) -> JsonError {
        self.error(&format_args!("expected {expected}, found {}", excerpt(self.text)))
    }

    #[cold]
    pub(super) fn error(self, error: &dyn fmt::Display) -> JsonError {
        self.fail(format!("{}: {error}", self.name))
    }

    /// Returns an error whose message names its field.
    #[cold]
    pub(in crate::ingest) fn fail(self, message: String) -> JsonError {
        JsonError::new(Some(self.start() + 1), message)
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
        self.line.substr_range(self.text).map_or(0, |range| range.start)
    }
}

/// Returns `true` if a literal like `NaN` or `Infinity`, which some JSON writers emit, is near `column`.
fn is_non_finite_literal(text: &str, column: usize) -> bool {
    let context = text.as_bytes().get(column.saturating_sub(3)..).unwrap_or_default();
    let context = context.get(..12.min(context.len())).unwrap_or_default();
    ["NaN", "nan", "Inf", "inf"].iter().any(|word| context.windows(3).any(|window| window == word.as_bytes()))
}

fn excerpt(text: &str) -> String {
    match text.trim_ascii() {
        "" => "end of input".to_owned(),
        text => value::excerpt(text),
    }
}

/// Visits the elements of a list without collecting them, since a line can contain millions.
pub(super) fn for_each_element<'a>(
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

/// The entries of an object in input order, including any duplicate keys.
pub(in crate::ingest) struct Entries<'a>(pub(in crate::ingest) Vec<(Cow<'a, str>, &'a RawValue)>);

/// A key, which is copied only if it has an escape.
#[derive(Deserialize)]
#[serde(transparent)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Deserialize<'de> for Entries<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Entries(Vec::with_capacity(8)))
    }
}

impl<'de> Visitor<'de> for Entries<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((Key(key), value)) = map.next_entry()? {
            self.0.push((key, value));
        }
        Ok(self)
    }
}
