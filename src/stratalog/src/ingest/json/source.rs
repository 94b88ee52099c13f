//! A part of the line being read, and what is wrong with it.

use std::fmt;

use serde::Deserialize;

use super::JsonError;

/// An error shows that much of what it found.
const EXCERPT_CHARS: usize = 40;

/// What an error is about.
#[derive(Clone, Copy)]
pub(super) enum Name<'a> {
    Field(&'static str),
    Key(&'a str),
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Field(name) => f.write_str(name),
            Name::Key(key) => write!(f, "metadata {key:?}"),
        }
    }
}

/// A part of a line. Its text lies in that of the line, which tells its column.
#[derive(Clone, Copy)]
pub(super) struct Part<'a> {
    line: &'a str,
    pub(super) text: &'a str,
    name: Name<'a>,
}

/// JSON has no word for them.
const NO_NUMBER_HINT: &str = "; NaN and infinity are objects: \
    {\"#type\":\"f32_bits\",\"bits\":\"7fc00000\"} in an embedding, \
    {\"#type\":\"f64_bits\",\"bits\":\"7ff8000000000000\"} in metadata";

impl<'a> Part<'a> {
    /// All of the line.
    pub(super) fn line(line: &'a [u8]) -> Result<Self, JsonError> {
        let line = std::str::from_utf8(line).map_err(|error| {
            let at = error.valid_up_to();
            let found = line.get(at).copied().unwrap_or_default();
            JsonError::new(Some(at + 1), format!("line: expected UTF-8, found byte {found:#04x}"))
        })?;
        Ok(Part { line, text: line, name: Name::Field("line") })
    }

    /// A smaller part, under the same name.
    pub(super) fn at(self, text: &'a str) -> Self {
        Part { text, ..self }
    }

    pub(super) fn named(self, name: Name<'a>) -> Self {
        Part { name, ..self }
    }

    /// An object of known fields.
    pub(super) fn object<T: Deserialize<'a>>(self) -> Result<T, JsonError> {
        // Without this, a list of the fields' values would pass for an object.
        if !self.text.trim_ascii_start().starts_with('{') {
            return Err(self.wrong("an object"));
        }
        self.parse()
    }

    /// Whatever is asked for.
    pub(super) fn parse<T: Deserialize<'a>>(self) -> Result<T, JsonError> {
        serde_json::from_str(self.text).map_err(|error| self.syntax(&error))
    }

    /// A string. In a text that was found to be valid JSON, only an escape that makes no character can
    /// be wrong.
    pub(super) fn string(self) -> Result<String, JsonError> {
        if !self.text.starts_with('"') {
            return Err(self.wrong("a string"));
        }
        serde_json::from_str(self.text).map_err(|_| self.wrong("a string without half surrogate pairs"))
    }

    #[cold]
    pub(super) fn wrong(self, expected: &str) -> JsonError {
        self.about(&format_args!("expected {expected}, found {}", excerpt(self.text)))
    }

    /// An error that says by itself what was expected and found.
    #[cold]
    pub(super) fn about(self, error: &dyn fmt::Display) -> JsonError {
        JsonError::new(Some(self.start() + 1), format!("{}: {error}", self.name))
    }

    #[cold]
    fn syntax(self, error: &serde_json::Error) -> JsonError {
        let place = format!(" at line {} column {}", error.line(), error.column());
        let message = error.to_string();
        let message = message.strip_suffix(&place).unwrap_or(&message);
        let lines_before = self.text.split_inclusive('\n').take(error.line().saturating_sub(1));
        let column = (lines_before.map(str::len).sum::<usize>() + error.column()).max(1);
        let near = excerpt(self.text.get(column - 1..).unwrap_or_default());
        let hint = if is_near_no_number(self.text, column) { NO_NUMBER_HINT } else { "" };
        JsonError::new(Some(self.start() + column), format!("{}: {message}, at {near}{hint}", self.name))
    }

    /// Bytes of the line before this part.
    fn start(self) -> usize {
        (self.text.as_ptr() as usize).saturating_sub(self.line.as_ptr() as usize)
    }
}

/// Whether a word that other programs write for what is no number stands at a column, or just before it.
fn is_near_no_number(text: &str, column: usize) -> bool {
    let near = text.as_bytes().get(column.saturating_sub(3)..).unwrap_or_default();
    let near = near.get(..12.min(near.len())).unwrap_or_default();
    ["NaN", "nan", "Inf", "inf"].iter().any(|word| near.windows(3).any(|found| found == word.as_bytes()))
}

fn excerpt(text: &str) -> String {
    let text = text.trim_ascii();
    match text.char_indices().nth(EXCERPT_CHARS) {
        None if text.is_empty() => "the end".to_owned(),
        None => text.to_owned(),
        Some((end, _)) => format!("{}...", text.get(..end).unwrap_or_default()),
    }
}
