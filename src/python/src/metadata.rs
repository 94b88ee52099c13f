//! Converts metadata to and from Python dicts.

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict, PyFloat, PyInt, PyList, PyString};
use stratalog::ingest::{Metadata, MetadataValue, SparseVector};

use crate::errors::unexpected_value;
use crate::interpreter;
use crate::room::Room;

/// The encoded size of an entry without its key and value.
const ENTRY_BYTES: usize = 3;
/// The encoded size of a string's length, and of an index or a value in a sparse vector.
const WORD_BYTES: usize = 4;

pub(crate) fn from_dict(dict: &Bound<'_, PyAny>, room: &mut Room) -> PyResult<Option<Metadata>> {
    if dict.is_none() {
        return Ok(None);
    }
    let Ok(dict) = dict.cast::<PyDict>() else {
        return Err(unexpected_value("metadata", "a dict or None", dict.get_type()));
    };
    room.take(dict.len(), ENTRY_BYTES)?;
    let mut entries = Vec::with_capacity(dict.len());
    for (key, value) in dict {
        let name =
            room.string(key.cast().map_err(|_| unexpected_value("metadata", "str keys", key.get_type()))?)?;
        let value = from_value(&name, &value, room)?;
        entries.push((name, value));
    }
    Metadata::try_from(entries).map(Some).map_err(|error| unexpected_value("metadata", "unique keys", error))
}

fn from_value(key: &str, value: &Bound<'_, PyAny>, room: &mut Room) -> PyResult<MetadataValue> {
    if value.is_none() {
        return Ok(MetadataValue::Null);
    }
    if let Ok(text) = value.cast::<PyString>() {
        return Ok(MetadataValue::Str(room.string(text)?));
    }
    // `bool` is a subclass of `int`, so it must be checked first.
    if let Ok(flag) = value.cast::<PyBool>() {
        return Ok(MetadataValue::Bool(flag.is_true()));
    }
    if value.is_instance_of::<PyInt>() {
        room.take(1, size_of::<i64>())?;
        let range_error = || unexpected_value(&format!("metadata {key:?}"), "a 64-bit int", value);
        return value.extract().map(MetadataValue::Int).map_err(|_| range_error());
    }
    if value.is_instance_of::<PyFloat>() {
        room.take(1, size_of::<f64>())?;
        return Ok(MetadataValue::Float(value.extract()?));
    }
    if let Ok(list) = value.cast::<PyList>() {
        return from_list(key, list, room);
    }
    if value.hasattr("indices")? && value.hasattr("values")? {
        return from_sparse(key, value, room);
    }
    let scalar = interpreter::call(&value.py().import("stratalog._arrays")?.getattr("scalar")?, (value,))?;
    if !scalar.is_none() {
        return from_value(key, &scalar, room);
    }
    let expected = "str, int, float, bool, None, a list of one of those types, or a SparseVector";
    Err(unexpected_value(&format!("metadata {key:?}"), expected, value.get_type()))
}

fn from_list(key: &str, list: &Bound<'_, PyList>, room: &mut Room) -> PyResult<MetadataValue> {
    let type_error =
        || unexpected_value(&format!("metadata {key:?}"), "a list of only str, int, float or bool", list);
    let all = |predicate: fn(&Bound<'_, PyAny>) -> bool| list.iter().all(|value| predicate(&value));
    if all(|value| value.is_instance_of::<PyString>()) {
        return strings(list, room).map(MetadataValue::StrList); // This includes the empty list.
    }
    if all(|value| value.is_instance_of::<PyBool>()) {
        room.take(list.len(), 1)?;
        return Ok(MetadataValue::BoolList(list.extract()?));
    }
    if list.iter().any(|value| value.is_instance_of::<PyBool>()) {
        return Err(type_error());
    }
    room.take(list.len(), size_of::<i64>())?;
    if all(|value| value.is_instance_of::<PyInt>()) {
        return list.extract().map(MetadataValue::IntList).map_err(|_| type_error());
    }
    if all(|value| value.is_instance_of::<PyFloat>()) {
        return Ok(MetadataValue::FloatList(list.extract()?));
    }
    Err(type_error())
}

fn strings(items: &Bound<'_, PyAny>, room: &mut Room) -> PyResult<Vec<String>> {
    room.take(items.len()?, WORD_BYTES)?;
    let texts: Vec<Bound<'_, PyString>> = items.extract()?;
    texts.iter().map(|text| room.string(text)).collect()
}

fn from_sparse(key: &str, value: &Bound<'_, PyAny>, room: &mut Room) -> PyResult<MetadataValue> {
    let labels = if value.hasattr("labels")? { "labels" } else { "tokens" };
    let labels = value.getattr_opt(labels)?.filter(|labels| !labels.is_none());
    let labels = labels.map(|labels| strings(&labels, room)).transpose()?;
    let (indices, values) = (value.getattr("indices")?, value.getattr("values")?);
    room.take(indices.len()?.saturating_add(values.len()?), WORD_BYTES)?;
    let (indices, values) = (indices.extract()?, values.extract()?);
    SparseVector::from_parts(indices, values, labels)
        .map(MetadataValue::SparseVector)
        .map_err(|error| unexpected_value(&format!("metadata {key:?}"), "a sparse vector", error))
}

/// Converts metadata to a dict.
pub(crate) fn to_dict<'py>(py: Python<'py>, metadata: &Metadata) -> PyResult<Bound<'py, PyDict>> {
    let dict = PyDict::new(py);
    for (key, value) in metadata.iter() {
        dict.set_item(key, to_value(py, value)?)?;
    }
    Ok(dict)
}

pub(crate) fn to_value<'py>(py: Python<'py>, value: &MetadataValue) -> PyResult<Bound<'py, PyAny>> {
    Ok(match value {
        MetadataValue::Str(text) => PyString::new(py, text).into_any(),
        MetadataValue::Int(number) => number.into_pyobject(py)?.into_any(),
        MetadataValue::Float(number) => number.into_pyobject(py)?.into_any(),
        MetadataValue::Bool(flag) => flag.into_pyobject(py)?.to_owned().into_any(),
        MetadataValue::StrList(list) => PyList::new(py, list)?.into_any(),
        MetadataValue::IntList(list) => PyList::new(py, list)?.into_any(),
        MetadataValue::FloatList(list) => PyList::new(py, list)?.into_any(),
        MetadataValue::BoolList(list) => PyList::new(py, list)?.into_any(),
        MetadataValue::SparseVector(vector) => {
            let parts =
                (vector.indices().to_vec(), vector.values().to_vec(), vector.tokens().map(<[_]>::to_vec));
            interpreter::call(&py.import("stratalog.records")?.getattr("SparseVector")?, parts)?
        }
        _ => py.None().into_bound(py),
    })
}
