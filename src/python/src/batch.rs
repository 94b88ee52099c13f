//! Encodes Python records into batches.
#![allow(unsafe_code, reason = "the buffer protocol exchanges raw pointers")]

use std::sync::Arc;

use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use pyo3::types::PyString;
use stratalog::Error;
use stratalog::ingest::{Embedding, EmbeddingRef, EncodeError, Encoding, Metadata, OperationRef};
use stratalog::internal::table::{self, CellError, Value};

use crate::dicts::Dicts;
use crate::errors::{exception, unexpected_value};
use crate::log::Log;
use crate::room::Room;
use crate::{cell, record};

/// Encoded records that are committed atomically.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Batch(pub(crate) Arc<stratalog::Batch>);

#[pymethods]
impl Batch {
    /// Builds a batch for `log` from raw payloads.
    #[staticmethod]
    fn from_bytes(log: &Log, payloads: &Bound<'_, PyAny>) -> PyResult<Batch> {
        let mut batch = stratalog::Batch::new();
        log.room()?.for_each(payloads, |room, _, payload| {
            room.take(payload.len().unwrap_or(0), 1)?;
            batch.push(&payload.extract::<PyBackedBytes>()?);
            room.settle(&batch)
        })?;
        Ok(Batch(batch.into()))
    }

    /// Builds a batch for `log` from `OperationRecord` dicts and `LogRecord`s.
    #[staticmethod]
    fn from_dicts(py: Python<'_>, log: &Log, records: &Bound<'_, PyAny>) -> PyResult<Batch> {
        let (mut batch, mut dicts) = (stratalog::Batch::new(), Dicts::default());
        log.room()?.for_each(records, |room, index, item| {
            if let Ok(stored) = item.cast::<record::LogRecord>() {
                batch.push(stored.get().0.record.payload());
            } else {
                let record = dicts.read(&item, room).map_err(|error| room.blame(py, index, error))?;
                push(&mut batch, index, &OperationRef::from(&record))?;
            }
            room.settle(&batch)
        })?;
        dicts.check()?;
        Ok(Batch(batch.into()))
    }

    /// Raises an exception unless an `OperationRecord` dict can be encoded.
    #[staticmethod]
    fn check(record: &Bound<'_, PyAny>) -> PyResult<()> {
        let record = Dicts::default().read(record, &mut Room::unlimited())?;
        push(&mut stratalog::Batch::new(), 0, &OperationRef::from(&record))
    }

    /// Returns the array of a vector that is written as a text. An error names the column `name`.
    #[staticmethod]
    fn parse_vector<'py>(
        py: Python<'py>,
        name: &str,
        text: &str,
        encoding: Option<&str>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let vector = table::read_embedding(text.into(), encoding.and_then(Encoding::from_name))
            .map_err(|error| cell::refuse(name, &error))?;
        record::embedding_array(py, &vector.unwrap_or(Embedding::F32(Vec::new())))
    }

    /// Builds a batch for `log` from columns, which are iterables.
    ///
    /// `embeddings` is a matrix in native byte order, which is read without copying, and the ascending
    /// indices of the records that have no row in it.
    #[staticmethod]
    fn from_columns(
        log: &Log,
        operation: &Bound<'_, PyAny>,
        ids: &Bound<'_, PyAny>,
        embeddings: Option<(PyBuffer<f32>, Vec<usize>)>,
        documents: Option<&Bound<'_, PyAny>>,
        uris: Option<&Bound<'_, PyAny>>,
        metadatas: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Batch> {
        let py = ids.py();
        let room = &mut log.room()?;
        let operation = table::read_operation(cell::read_name("operation", operation, room)?)
            .map_err(|error| cell::refuse("operation", &error))?;
        let ids = strings("ids", ids, |cell| table::read_id(cell).map(Some), room)?;
        let ids: Vec<_> = ids.into_iter().flatten().collect();
        let (embeddings, missing) = embeddings.unzip();
        let missing = missing.unwrap_or_default();
        let matrix =
            embeddings.as_ref().map(|array| Matrix::new(array, ids.len(), missing.len())).transpose()?;
        room.take(matrix.as_ref().map_or(0, |matrix| matrix.values.len()), size_of::<f32>())?;
        let documents =
            documents.map(|column| strings("documents", column, table::read_text, room)).transpose()?;
        let uris = uris.map(|column| strings("uris", column, table::read_text, room)).transpose()?;
        let metadatas = metadatas.map(|column| dicts(column, room)).transpose()?;
        let check_len = |column: &str, len: Option<usize>| match len {
            Some(len) if len != ids.len() => {
                Err(unexpected_value(column, &format!("{} items (one per ID)", ids.len()), len))
            }
            _ => Ok(()),
        };
        check_len("documents", documents.as_ref().map(Vec::len))?;
        check_len("uris", uris.as_ref().map(Vec::len))?;
        check_len("metadatas", metadatas.as_ref().map(Vec::len))?;
        py.detach(|| {
            let mut batch = stratalog::Batch::new();
            for (index, id) in ids.iter().enumerate() {
                let mut record = OperationRef::new(operation, id);
                if let Some(matrix) = &matrix
                    && let Err(missing_before) = missing.binary_search(&index)
                {
                    record = record.embedding(EmbeddingRef::F32(matrix.row(index - missing_before)));
                }
                record.document = string_at(&documents, index);
                record.uri = string_at(&uris, index);
                record.metadata = metadatas.as_ref().and_then(|column| column.get(index)?.as_ref());
                push(&mut batch, index, &record)?;
            }
            Ok(Batch(batch.into()))
        })
    }
}

/// Reads a column of strings without copying them. `convert` gets any other cell.
fn strings(
    name: &str,
    column: &Bound<'_, PyAny>,
    convert: impl Fn(Value) -> Result<Option<String>, CellError>,
    room: &mut Room,
) -> PyResult<Vec<Option<PyBackedStr>>> {
    let mut texts = Vec::new();
    room.for_each(column, |room, index, item| {
        if item.is_instance_of::<PyString>() {
            room.take(item.len()?, 1)?;
            texts.push(Some(item.extract()?));
        } else {
            let text = convert(cell::read(name, &item, room)?)
                .map_err(|error| cell::refuse(&format!("{name}[{index}]"), &error))?;
            texts.push(text.map(|text| PyString::new(item.py(), &text).try_into()).transpose()?);
        }
        Ok(())
    })?;
    Ok(texts)
}

fn dicts(column: &Bound<'_, PyAny>, room: &mut Room) -> PyResult<Vec<Option<Metadata>>> {
    let mut metadatas = Vec::new();
    room.for_each(column, |room, index, dict| {
        let convert = |cell| table::read_metadata(cell).map_err(|error| cell::refuse("metadata", &error));
        let metadata = cell::read_metadata(&dict, room).and_then(convert);
        metadatas.push(metadata.map_err(|error| room.blame(dict.py(), index, error))?);
        Ok(())
    })?;
    Ok(metadatas)
}

pub(crate) fn push(batch: &mut stratalog::Batch, index: usize, record: &OperationRef<'_>) -> PyResult<()> {
    let record_error = |error: EncodeError| {
        let id = record.id.chars().take(64).collect();
        exception(Error::Record { index, id, error })
    };
    batch.try_push_with(|bytes| record.encode_into(bytes)).map_err(record_error)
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
    fn new(array: &'a PyBuffer<f32>, rows: usize, missing_rows: usize) -> PyResult<Self> {
        let &[height, width] = array.shape() else {
            return Err(unexpected_value("embeddings", "2 dimensions", array.dimensions()));
        };
        if height + missing_rows != rows {
            return Err(unexpected_value(
                "embeddings",
                &format!("{rows} rows (one per ID)"),
                height + missing_rows,
            ));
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
