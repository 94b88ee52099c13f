//! Converts metadata to Python dicts.

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString};
use stratalog::ingest::{Metadata, MetadataValue};

use crate::interpreter;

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
