//! Lists, numbers and metadata out of raw JSON.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::JsonError;
use super::source::{Name, Part};
use super::tagged::{read_f32_bits, read_f64_bits, read_tagged};
use crate::ingest::record::{Metadata, MetadataValue, repeated_key};

pub(super) fn read_floats(list: Part<'_>) -> Result<Vec<f32>, JsonError> {
    let finite = |token: &str| token.parse().ok().filter(|value: &f32| value.is_finite());
    match plain_numbers(list.text, finite) {
        Some(values) => Ok(values),
        None => read_list(list, |element| match element.text.starts_with('{') {
            true => read_f32_bits(element),
            false => finite(element.text).ok_or_else(|| element.wrong("a number within f32")),
        }),
    }
}

pub(super) fn read_i32s(list: Part<'_>) -> Result<Vec<i32>, JsonError> {
    read_integers(list, "an integer from -2147483648 to 2147483647")
}

pub(super) fn read_u32s(list: Part<'_>) -> Result<Vec<u32>, JsonError> {
    read_integers(list, "an integer from 0 to 4294967295")
}

fn read_integers<T: std::str::FromStr>(list: Part<'_>, expected: &str) -> Result<Vec<T>, JsonError> {
    match plain_numbers(list.text, |token| token.parse().ok()) {
        Some(values) => Ok(values),
        None => read_list(list, |element| element.text.parse().map_err(|_| element.wrong(expected))),
    }
}

/// The elements of a list if they are plain numbers that `parse` takes: the usual case, without
/// a heap allocation per element. What can't be taken is looked at more closely by
/// [`read_list`]. As `list` is valid JSON, what lies between two of its commas and parses is
/// one of its numbers.
fn plain_numbers<T>(list: &str, parse: impl Fn(&str) -> Option<T>) -> Option<Vec<T>> {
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

/// The elements of a list, each read by `read`.
pub(super) fn read_list<'a, T>(
    list: Part<'a>,
    read: impl Fn(Part<'a>) -> Result<T, JsonError>,
) -> Result<Vec<T>, JsonError> {
    let mut values = Vec::new();
    each_element(list, |element| {
        values.push(read(element)?);
        Ok(())
    })?;
    Ok(values)
}

/// Hands over the elements of a list one by one: a line has room for millions, so nothing else is kept of them.
fn each_element<'a>(
    list: Part<'a>,
    mut take: impl FnMut(Part<'a>) -> Result<(), JsonError>,
) -> Result<(), JsonError> {
    if !list.text.starts_with('[') {
        return Err(list.wrong("a list"));
    }
    let mut refused = None;
    let elements = Elements(|element: &'a RawValue| {
        refused = take(list.at(element.get())).err();
        refused.is_none()
    });
    let read = serde_json::Deserializer::from_str(list.text).deserialize_seq(elements);
    match refused {
        Some(error) => Err(error),
        None => read.map_err(|_| list.wrong("a list")),
    }
}

/// Visits the elements of a list for as long as the function says so.
struct Elements<F>(F);

impl<'de, F: FnMut(&'de RawValue) -> bool> Visitor<'de> for Elements<F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<(), A::Error> {
        while let Some(element) = list.next_element()? {
            if !(self.0)(element) {
                return Err(A::Error::custom("refused"));
            }
        }
        Ok(())
    }
}

/// Reads the map of a record's metadata.
pub(super) fn read_metadata(object: Part<'_>) -> Result<Metadata, JsonError> {
    let Entries(entries) = object.object()?;
    let mut keys: Vec<_> = entries.iter().enumerate().map(|(at, (key, _))| (key.as_str(), at)).collect();
    if let Some((key, value)) = repeated_key(&mut keys).and_then(|at| entries.get(at)) {
        return Err(object.at(value.get()).named(Name::Key(key)).wrong("one value of this key"));
    }
    let mut values = Vec::with_capacity(entries.len());
    for (key, raw) in entries {
        let value = read_value(object.at(raw.get()).named(Name::Key(&key)))?;
        values.push((key, value));
    }
    Ok(Metadata::from_unique(values))
}

/// An object's entries as they are, repeated keys and all.
struct Entries<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for Entries<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct EntriesVisitor;

        impl<'de> Visitor<'de> for EntriesVisitor {
            type Value = Entries<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(Entries(entries))
            }
        }

        deserializer.deserialize_map(EntriesVisitor)
    }
}

fn read_value(value: Part<'_>) -> Result<MetadataValue, JsonError> {
    match value.text.bytes().next() {
        Some(b'{') => read_tagged(value),
        Some(b'[') => {
            let mut list = None;
            each_element(value, |element| {
                let element = read_element(element)?;
                if list.is_none() {
                    list = empty_list_of(&element);
                }
                let Some(list) = &mut list else {
                    return Err(value.wrong("a list of strings, ints, floats or bools"));
                };
                if push(list, element) { Ok(()) } else { Err(value.wrong("a list of one type")) }
            })?;
            list.ok_or_else(|| value.wrong(r##"a typed list, as in {"#type":"int_list","values":[]}"##))
        }
        _ => read_plain(value),
    }
}

/// An empty list for such values.
fn empty_list_of(value: &MetadataValue) -> Option<MetadataValue> {
    match value {
        MetadataValue::Str(_) => Some(MetadataValue::StrList(Vec::new())),
        MetadataValue::Int(_) => Some(MetadataValue::IntList(Vec::new())),
        MetadataValue::Float(_) => Some(MetadataValue::FloatList(Vec::new())),
        MetadataValue::Bool(_) => Some(MetadataValue::BoolList(Vec::new())),
        _ => None,
    }
}

/// Adds a value to a list; false if it is of another type.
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

/// Adds the elements of `values` to a list of the `#type` that is named `kind`.
pub(super) fn read_elements(
    kind: &str,
    mut list: MetadataValue,
    values: Part<'_>,
) -> Result<MetadataValue, JsonError> {
    each_element(values, |element| match push(&mut list, read_element(element)?) {
        true => Ok(()),
        false => Err(values.wrong(&format!("the values of a {kind}"))),
    })?;
    Ok(list)
}

/// An element of a list in metadata. It is no list and holds none, so nothing here goes deeper than that, however
/// deep the line is.
fn read_element(element: Part<'_>) -> Result<MetadataValue, JsonError> {
    match element.text.starts_with('{') {
        true => read_f64_bits(element).map(MetadataValue::Float),
        false => read_plain(element),
    }
}

fn read_plain(value: Part<'_>) -> Result<MetadataValue, JsonError> {
    match value.text.bytes().next() {
        Some(b'"') => value.string().map(MetadataValue::Str),
        Some(b't') => Ok(MetadataValue::Bool(true)),
        Some(b'f') => Ok(MetadataValue::Bool(false)),
        Some(b'n') => Ok(MetadataValue::Null),
        Some(b'-' | b'0'..=b'9') => read_number(value),
        _ => Err(value.wrong("a string, a number, a bool or null")),
    }
}

fn read_number(number: Part<'_>) -> Result<MetadataValue, JsonError> {
    if number.text.contains(['.', 'e', 'E']) {
        let finite = number.text.parse().ok().filter(|value: &f64| value.is_finite());
        return finite.map(MetadataValue::Float).ok_or_else(|| number.wrong("a number within f64"));
    }
    let expected = "an integer from -9223372036854775808 to 9223372036854775807";
    number.text.parse().map(MetadataValue::Int).map_err(|_| number.wrong(expected))
}
