//! Encodes Python records into batches.
#![allow(unsafe_code, reason = "the buffer protocol exchanges raw pointers")]

use std::sync::Arc;

use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use stratalog::Error;
use stratalog::ingest::{EmbeddingRef, EncodeError, Metadata, OperationRef};

use crate::errors::{exception, new_exception, unexpected_value};
use crate::{metadata, record};

/// Encoded records that are committed atomically.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Batch(pub(crate) Arc<stratalog::Batch>);

#[pymethods]
impl Batch {
    /// Builds a batch from raw payloads.
    #[staticmethod]
    fn from_bytes(payloads: Vec<PyBackedBytes>) -> Batch {
        let mut batch = stratalog::Batch::new();
        payloads.iter().for_each(|payload| batch.push(payload));
        Batch(batch.into())
    }

    /// Builds a batch from `OperationRecord` dicts and `LogRecord`s.
    #[staticmethod]
    fn from_dicts(py: Python<'_>, records: &Bound<'_, PyAny>) -> PyResult<Batch> {
        let mut batch = stratalog::Batch::new();
        for (index, item) in records.try_iter()?.enumerate() {
            let item = item?;
            if let Ok(stored) = item.cast::<record::LogRecord>() {
                batch.push(stored.get().0.record.payload());
                continue;
            }
            let record = record::from_dict(&item).map_err(|error| with_record_index(py, index, error))?;
            push(&mut batch, index, &OperationRef::from(&record))?;
        }
        Ok(Batch(batch.into()))
    }

    /// Builds a batch from columns.
    ///
    /// `embeddings` is a matrix in native byte order, which is read without copying, and the ascending
    /// indices of the rows that have no embedding.
    #[staticmethod]
    fn from_columns(
        py: Python<'_>,
        operation: &Bound<'_, PyAny>,
        ids: Vec<PyBackedStr>,
        embeddings: Option<(PyBuffer<f32>, Vec<usize>)>,
        documents: Option<Vec<Option<PyBackedStr>>>,
        uris: Option<Vec<Option<PyBackedStr>>>,
        metadatas: Option<Vec<Bound<'_, PyAny>>>,
    ) -> PyResult<Batch> {
        let operation = record::operation(operation)?;
        let (embeddings, missing) = embeddings.unzip();
        let missing = missing.unwrap_or_default();
        let matrix = embeddings.as_ref().map(|array| Matrix::new(array, ids.len())).transpose()?;
        let check_len = |column: &str, len: Option<usize>| match len {
            Some(len) if len != ids.len() => {
                Err(unexpected_value(column, &format!("{} items (one per ID)", ids.len()), len))
            }
            _ => Ok(()),
        };
        check_len("documents", documents.as_ref().map(Vec::len))?;
        check_len("uris", uris.as_ref().map(Vec::len))?;
        check_len("metadatas", metadatas.as_ref().map(Vec::len))?;
        let metadatas: Vec<Option<Metadata>> = metadatas
            .iter()
            .flatten()
            .enumerate()
            .map(|(index, dict)| {
                metadata::from_dict(dict).map_err(|error| with_record_index(py, index, error))
            })
            .collect::<PyResult<_>>()?;
        py.detach(|| {
            let mut batch = stratalog::Batch::new();
            for (index, id) in ids.iter().enumerate() {
                let mut record = OperationRef::new(operation, id);
                if let Some(matrix) = &matrix
                    && missing.binary_search(&index).is_err()
                {
                    record = record.embedding(EmbeddingRef::F32(matrix.row(index)));
                }
                record.document = string_at(&documents, index);
                record.uri = string_at(&uris, index);
                record.metadata = metadatas.get(index).and_then(Option::as_ref);
                push(&mut batch, index, &record)?;
            }
            Ok(Batch(batch.into()))
        })
    }
}

pub(crate) fn push(batch: &mut stratalog::Batch, index: usize, record: &OperationRef<'_>) -> PyResult<()> {
    let record_error = |error: EncodeError| {
        let id = record.id.chars().take(64).collect();
        exception(Error::Record { index, id, error })
    };
    batch.try_push_with(|bytes| record.encode_into(bytes)).map_err(record_error)
}

/// Wraps `error` in a `RecordError` that identifies the record by its index in the batch.
pub(crate) fn with_record_index(py: Python<'_>, index: usize, error: PyErr) -> PyErr {
    if !error.is_instance_of::<PyException>(py) {
        return error; // `KeyboardInterrupt` and `SystemExit` must propagate unchanged.
    }
    let message = format!("record {index}: {}", error.value(py));
    let wrapped = new_exception("RecordError", message, &[("index", index as u64)]);
    wrapped.set_cause(py, Some(error));
    wrapped
}

fn string_at(column: &Option<Vec<Option<PyBackedStr>>>, index: usize) -> Option<&str> {
    column.as_ref()?.get(index)?.as_deref()
}

/// A borrowed view of a two-dimensional, C-contiguous array.
struct Matrix<'a> {
    values: &'a [f32],
    width: usize,
}

impl<'a> Matrix<'a> {
    fn new(array: &'a PyBuffer<f32>, rows: usize) -> PyResult<Self> {
        let &[height, width] = array.shape() else {
            return Err(unexpected_value("embeddings", "2 dimensions", array.dimensions()));
        };
        if height != rows {
            return Err(unexpected_value("embeddings", &format!("{rows} rows (one per ID)"), height));
        }
        let memory = array
            .as_slice_ptr()
            .ok_or_else(|| unexpected_value("embeddings", "a C-contiguous array", "a strided array"))?;
        // SAFETY: The buffer is borrowed for `'a`, and the pointer carries its length. `append_columns`
        // documents that other threads must not modify the array during the call.
        Ok(Matrix { values: unsafe { memory.as_ref() }, width })
    }

    fn row(&self, index: usize) -> &'a [f32] {
        let start = index * self.width;
        self.values.get(start..start + self.width).unwrap_or_default()
    }
}
