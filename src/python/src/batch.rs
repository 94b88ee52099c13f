//! Records on their way in, encoded once, whatever form they come in.
#![allow(unsafe_code, reason = "the buffer protocol exchanges raw pointers")]

use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use stratalog::ingest::{EmbeddingRef, EncodeError, Error, Metadata, OperationRef};

use crate::errors::{exception, raised, wrong};
use crate::{metadata, record};

/// Records that commit together, all or none, in the form in which the log stores them.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Batch(pub(crate) stratalog::Batch);

#[pymethods]
impl Batch {
    /// Payloads as they are.
    #[staticmethod]
    fn of_bytes(payloads: Vec<PyBackedBytes>) -> Batch {
        let mut batch = stratalog::Batch::new();
        payloads.iter().for_each(|payload| batch.push(payload));
        Batch(batch)
    }

    /// Records as dicts.
    #[staticmethod]
    fn of_dicts(py: Python<'_>, records: &Bound<'_, PyAny>) -> PyResult<Batch> {
        let mut batch = stratalog::Batch::new();
        for (index, item) in records.try_iter()?.enumerate() {
            let record = record::from_dict(&item?).map_err(|error| of_record(py, index, error))?;
            push(&mut batch, index, &OperationRef::from(&record))?;
        }
        Ok(Batch(batch))
    }

    /// Records as columns: `embeddings` is the memory of an array of `len(ids)` rows of float32, which is read
    /// in place.
    #[staticmethod]
    fn of_columns(
        py: Python<'_>,
        operation: &Bound<'_, PyAny>,
        ids: Vec<PyBackedStr>,
        embeddings: Option<PyBuffer<f32>>,
        documents: Option<Vec<Option<PyBackedStr>>>,
        uris: Option<Vec<Option<PyBackedStr>>>,
        metadatas: Option<Vec<Bound<'_, PyAny>>>,
    ) -> PyResult<Batch> {
        let operation = record::operation(operation)?;
        let matrix = embeddings.as_ref().map(|array| Matrix::of(array, ids.len())).transpose()?;
        let of_each = |what: &str, len: Option<usize>| match len {
            Some(len) if len != ids.len() => {
                Err(wrong(what, &format!("{}, one for each id", ids.len()), len))
            }
            _ => Ok(()),
        };
        of_each("documents", documents.as_ref().map(Vec::len))?;
        of_each("uris", uris.as_ref().map(Vec::len))?;
        of_each("metadatas", metadatas.as_ref().map(Vec::len))?;
        let metadatas: Vec<Option<Metadata>> = metadatas
            .iter()
            .flatten()
            .enumerate()
            .map(|(index, given)| metadata::from_dict(given).map_err(|error| of_record(py, index, error)))
            .collect::<PyResult<_>>()?;
        py.detach(|| {
            let mut batch = stratalog::Batch::new();
            for (index, id) in ids.iter().enumerate() {
                let mut record = OperationRef::new(operation, id);
                if let Some(matrix) = &matrix {
                    record = record.embedding(EmbeddingRef::F32(matrix.row(index)));
                }
                record.document = text(&documents, index);
                record.uri = text(&uris, index);
                record.metadata = metadatas.get(index).and_then(Option::as_ref);
                push(&mut batch, index, &record)?;
            }
            Ok(Batch(batch))
        })
    }

    fn __len__(&self) -> usize {
        self.0.len()
    }
}

pub(crate) fn push(batch: &mut stratalog::Batch, index: usize, record: &OperationRef<'_>) -> PyResult<()> {
    let refused = |error: EncodeError| {
        let id = record.id.chars().take(64).collect();
        exception(Error::Record { index, id, error })
    };
    batch.try_push_with(|bytes| record.encode_into(bytes)).map_err(refused)
}

/// Says which record of a batch is wrong.
pub(crate) fn of_record(py: Python<'_>, index: usize, error: PyErr) -> PyErr {
    if !error.is_instance_of::<PyException>(py) {
        return error; // an interrupt
    }
    let message = format!("record {index}: {}", error.value(py));
    let named = raised("RecordError", message, &[("index", index as u64)]);
    named.set_cause(py, Some(error));
    named
}

fn text(column: &Option<Vec<Option<PyBackedStr>>>, index: usize) -> Option<&str> {
    column.as_ref()?.get(index)?.as_deref()
}

/// The rows of an array of two dimensions, in place.
struct Matrix<'a> {
    numbers: &'a [f32],
    width: usize,
}

impl<'a> Matrix<'a> {
    fn of(array: &'a PyBuffer<f32>, rows: usize) -> PyResult<Self> {
        let &[found, width] = array.shape() else {
            return Err(wrong("embeddings", "an array of two dimensions", array.dimensions()));
        };
        if found != rows {
            return Err(wrong("embeddings", &format!("{rows} rows, one for each id"), found));
        }
        let memory =
            array.as_slice_ptr().ok_or_else(|| wrong("embeddings", "rows without gaps", "strides"))?;
        // SAFETY: the buffer is held for as long as this lives, and has as many numbers as the pointer says.
        // Python's other threads must not write to an array that is being submitted: `submit` says so.
        Ok(Matrix { numbers: unsafe { memory.as_ref() }, width })
    }

    fn row(&self, index: usize) -> &'a [f32] {
        let start = index * self.width;
        self.numbers.get(start..start + self.width).unwrap_or_default()
    }
}
