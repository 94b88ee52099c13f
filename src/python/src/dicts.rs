//! Reads `OperationRecord` dicts as the rows of a table.

use std::ffi::CStr;

use pyo3::buffer::{Element, PyBuffer};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyFloat, PyList, PyType};
use stratalog::ingest::{Encoding, OperationRecord};
use stratalog::internal::table::{CellError, Objection, Role, RowReader, Value};

use crate::errors::{invalid_argument, unexpected_value};
use crate::room::Room;
use crate::{cell, interpreter};

/// Reads the records of one batch.
#[derive(Default)]
pub(crate) struct Dicts(RowReader);

impl Dicts {
    pub(crate) fn read(&mut self, item: &Bound<'_, PyAny>, room: &mut Room) -> PyResult<OperationRecord> {
        let Ok(dict) = item.cast::<PyDict>() else {
            return Err(unexpected_value("record", "a dict", item.get_type()));
        };
        let (mut names, mut cells) = (Vec::with_capacity(dict.len()), Vec::with_capacity(dict.len()));
        for (key, value) in dict {
            names
                .push(key.extract::<PyBackedStr>().map_err(|_| unexpected_value("record", "str keys", key))?);
            cells.push(value);
        }
        let read = |index: usize, role, encoding| match (&*names[index], &cells[index], role) {
            (_, cell, Role::Embedding) => read_embedding(cell, encoding, room),
            (_, cell, Role::Metadata) => cell::read_metadata(cell, room),
            (name, cell, Role::Operation | Role::Encoding) => cell::read_name(name, cell, room),
            // Ignoring it could give one tenant the rows of another.
            (_, _, Role::Collection) => Err(invalid_argument(
                "collection: a batch belongs to one collection; append each collection's records to it, without this key",
            )),
            (name, cell, _) => cell::read(name, cell, room),
        };
        let refuse = |index: Option<usize>, error: CellError| {
            invalid_argument(error.describe(index.map(|index| &*names[index])))
        };
        Ok(self.0.read(&names, read, refuse)?.record)
    }

    /// Fails if the batch has keys whose meaning its caller has to give.
    pub(crate) fn check(&self) -> PyResult<()> {
        const ADVICE: &str = r#"rename the key to "embedding" or "document", or move it into "metadata""#;
        let message = match self.0.survey.objection() {
            None => return Ok(()),
            Some(Objection::Vectors(name)) => {
                format!("no record has an embedding, but {name:?} has lists of floats; {ADVICE}")
            }
            Some(Objection::NoContent(names)) => {
                let names = &names[..names.len().min(10)];
                format!(
                    "the records have neither an embedding nor a document, so no search would find them, but they have {names:?}; \
                     {ADVICE}. To change only the metadata of a row, add \"operation\": \"update\""
                )
            }
        };
        Err(invalid_argument(format!("records: {message}")))
    }
}

/// Reads an array, a sequence or a text. Without an `encoding`, int32 arrays stay int32 and the rest become float32.
fn read_embedding(value: &Bound<'_, PyAny>, encoding: Option<Encoding>, room: &mut Room) -> PyResult<Value> {
    static NDARRAY: PyOnceLock<Py<PyType>> = PyOnceLock::new();

    let py = value.py();
    if value.is_none() {
        return Ok(Value::MISSING);
    }
    // The most common inputs avoid the call into Python.
    if encoding != Some(Encoding::Int32) {
        if let Ok(list) = value.cast_exact::<PyList>()
            && room.fits(list.len(), size_of::<f32>())
            && let Some(floats) =
                list.iter().map(|item| Some(item.cast::<PyFloat>().ok()?.value())).collect::<Option<Vec<_>>>()
        {
            return Ok(floats.into());
        }
        // A subclass may have a mask. NumPy's own conversion would give up the GIL several times for each long vector.
        if value.is_exact_instance(NDARRAY.import(py, "numpy", "ndarray")?) {
            if let Some(floats) = vector_buffer::<f32>(value, c"f", room) {
                return floats.to_vec(py).map(|floats| Value::Embedding(floats.into()));
            }
            if let Some(floats) = vector_buffer::<f64>(value, c"d", room) {
                return floats.to_vec(py).map(Value::from);
            }
        }
    }
    let arrays = py.import("stratalog._arrays")?;
    if interpreter::call(&arrays.getattr("is_missing")?, (value,))?.is_truthy()? {
        return Ok(Value::MISSING);
    }
    room.take(interpreter::call(&arrays.getattr("count_numbers")?, (value,))?.extract()?, size_of::<f32>())?;
    let convert = arrays.getattr("vector")?;
    let array = interpreter::call(&convert, (value, encoding.map(|encoding| encoding.name())))?;
    match PyBuffer::<f32>::get(&array) {
        Ok(floats) => floats.to_vec(py).map(|floats| Value::Embedding(floats.into())),
        Err(_) => PyBuffer::<i32>::get(&array)?.to_vec(py).map(|integers| Value::Embedding(integers.into())),
    }
}

/// Returns the buffer of a one-dimensional array, if it has this `format` and fits. PyO3 alone mistakes big-endian formats
/// for native ones.
fn vector_buffer<T: Element>(
    array: &Bound<'_, PyAny>,
    format: &CStr,
    room: &mut Room,
) -> Option<PyBuffer<T>> {
    PyBuffer::get(array).ok().filter(|buffer| {
        (buffer.format(), buffer.dimensions()) == (format, 1)
            && room.fits(buffer.item_count(), size_of::<f32>())
    })
}
