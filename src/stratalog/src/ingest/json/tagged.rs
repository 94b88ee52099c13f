//! Values that JSON cannot write: objects that name their `#type`.

use serde::Deserialize;
use serde_json::value::RawValue;

use super::JsonError;
use super::source::Part;
use super::value::{read_elements, read_floats, read_list, read_u32s};
use crate::ingest::record::{MetadataValue, SparseVector};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields<'a> {
    #[serde(rename = "#type", borrow)]
    kind: Option<&'a RawValue>,
    bits: Option<&'a RawValue>,
    values: Option<&'a RawValue>,
    indices: Option<&'a RawValue>,
    tokens: Option<&'a RawValue>,
}

/// An object with its `#type`.
struct Tagged<'a> {
    object: Part<'a>,
    kind: &'static str,
    fields: Fields<'a>,
}

impl<'a> Tagged<'a> {
    /// Reads the object. Its `#type` must be among `kinds`, each given with its fields.
    fn read(object: Part<'a>, kinds: &[(&'static str, &[&str])]) -> Result<Self, JsonError> {
        let fields: Fields<'a> = object.object()?;
        let found = match fields.kind {
            Some(raw) => object.at(raw.get()).string()?,
            None => String::new(),
        };
        let Some((kind, known)) = kinds.iter().find(|(kind, _)| *kind == found) else {
            let known: Vec<_> = kinds.iter().map(|(kind, _)| *kind).collect();
            let expected = format!("an object whose \"#type\" is {}", known.join(" or "));
            return Err(object.at(fields.kind.map_or(object.text, RawValue::get)).wrong(&expected));
        };
        for (field, value) in [
            ("bits", fields.bits),
            ("values", fields.values),
            ("indices", fields.indices),
            ("tokens", fields.tokens),
        ] {
            if let Some(raw) = value.filter(|_| !known.contains(&field)) {
                return Err(object.at(raw.get()).wrong(&format!("no {field:?} in a {kind}")));
            }
        }
        Ok(Tagged { object, kind, fields })
    }

    /// A field that it must have.
    fn required(&self, field: &str, value: Option<&'a RawValue>) -> Result<Part<'a>, JsonError> {
        let missing = || self.object.wrong(&format!("an object with {field:?}"));
        value.map(|raw| self.object.at(raw.get())).ok_or_else(missing)
    }

    fn bits(&self, digits: usize) -> Result<u64, JsonError> {
        let text = self.required("bits", self.fields.bits)?.string()?;
        let valid = text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u64::from_str_radix(&text, 16).ok().filter(|_| valid);
        number.ok_or_else(|| self.object.wrong(&format!("\"bits\" of {digits} hexadecimal digits")))
    }

    fn sparse_vector(&self) -> Result<SparseVector, JsonError> {
        let indices = self.required("indices", self.fields.indices)?;
        let values = self.required("values", self.fields.values)?;
        let tokens = self.fields.tokens.map(|raw| read_list(self.object.at(raw.get()), Part::string));
        SparseVector::from_parts(read_u32s(indices)?, read_floats(values)?, tokens.transpose()?)
            .map_err(|error| self.object.about(&error))
    }
}

pub(super) fn read_f32_bits(object: Part<'_>) -> Result<f32, JsonError> {
    let bits = Tagged::read(object, &[("f32_bits", &["bits"])])?.bits(8)?;
    Ok(f32::from_bits(bits as u32))
}

pub(super) fn read_f64_bits(object: Part<'_>) -> Result<f64, JsonError> {
    Tagged::read(object, &[("f64_bits", &["bits"])])?.bits(16).map(f64::from_bits)
}

/// Any tagged value that metadata can have.
pub(super) fn read_tagged(object: Part<'_>) -> Result<MetadataValue, JsonError> {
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
            let empty = match kind {
                "string_list" => MetadataValue::StrList(Vec::new()),
                "int_list" => MetadataValue::IntList(Vec::new()),
                "float_list" => MetadataValue::FloatList(Vec::new()),
                _ => MetadataValue::BoolList(Vec::new()),
            };
            read_elements(kind, empty, list)
        }
    }
}
