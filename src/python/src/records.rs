//! A batch of decoded records, with row and column access.

use bytes::Bytes;
use pyo3::exceptions::{PyIndexError, PyMemoryError};
use pyo3::prelude::*;
use pyo3::types::{PyIterator, PyList, PySlice, PyString, PyTuple};
use stratalog::ingest::{self, Encoding};

use crate::errors::invalid_argument;
use crate::record::{LogRecord, numpy};
use crate::{interpreter, metadata};

/// A sequence of `LogRecord`s that also exposes each field as a column.
#[pyclass(frozen, sequence, module = "stratalog")]
pub(crate) struct Records(pub(crate) Vec<ingest::LogRecord>);

#[pymethods]
impl Records {
    /// Collects `LogRecord`s, for example from `Collection.read`.
    #[new]
    fn new(py: Python<'_>, records: &Bound<'_, PyAny>) -> PyResult<Self> {
        let records: Vec<Bound<'_, LogRecord>> =
            interpreter::call(&py.get_type::<PyList>(), (records,))?.extract()?;
        Ok(Records(records.iter().map(|record| record.get().0.clone()).collect()))
    }

    fn __getnewargs__(&self) -> (Vec<LogRecord>,) {
        (self.0.iter().cloned().map(LogRecord).collect(),)
    }

    fn __iter__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyIterator>> {
        PyList::new(py, self.0.iter().cloned().map(LogRecord))?.try_iter()
    }

    /// Returns a `pyarrow.Table` with one row per record, in which the metadata is JSON text.
    fn to_arrow<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyAny>> {
        interpreter::call(&slf.py().import("stratalog._arrays")?.getattr("to_arrow")?, (slf,))
    }

    #[pyo3(signature = (requested_schema=None))]
    fn __arrow_c_stream__<'py>(
        slf: &Bound<'py, Self>,
        requested_schema: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        interpreter::call(&Self::to_arrow(slf)?.getattr("__arrow_c_stream__")?, (requested_schema,))
    }

    fn __len__(&self) -> usize {
        self.0.len()
    }

    fn __getitem__<'py>(&self, py: Python<'py>, index: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        if let Ok(slice) = index.cast::<PySlice>() {
            let range = slice.indices(self.0.len() as isize)?;
            let indices = (0..range.slicelength as isize).map(|i| (range.start + i * range.step) as usize);
            let records = indices.filter_map(|index| self.0.get(index).cloned()).collect();
            return Ok(Bound::new(py, Records(records))?.into_any());
        }
        let index: isize = index.extract()?;
        let position = if index < 0 { index.checked_add_unsigned(self.0.len()) } else { Some(index) };
        let record = position.and_then(|position| self.0.get(usize::try_from(position).ok()?));
        let record = record.ok_or_else(|| PyIndexError::new_err("record index out of range"))?;
        Ok(Bound::new(py, LogRecord(record.clone()))?.into_any())
    }

    /// Returns the first index of a record, with the arguments of `list.index`.
    #[pyo3(signature = (*arguments))]
    fn index<'py>(&self, arguments: &Bound<'py, PyTuple>) -> PyResult<Bound<'py, PyAny>> {
        PyList::new(arguments.py(), self.0.iter().cloned().map(LogRecord))?.call_method1("index", arguments)
    }

    /// Returns the number of records that equal `value`.
    fn count(&self, value: &Bound<'_, PyAny>) -> usize {
        let Ok(value) = value.cast::<LogRecord>() else { return 0 };
        self.0.iter().filter(|record| **record == value.get().0).count()
    }

    /// The SeqIds, as an int64 array.
    #[getter]
    fn seq_ids<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.int_column(py, |record| record.seq_id.0 as i64)
    }

    /// The log offsets, as an int64 array.
    #[getter]
    fn log_offsets<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.int_column(py, |record| record.log_offset.0 as i64)
    }

    /// The append times in microseconds since the Unix epoch, as an int64 array.
    #[getter]
    fn unix_micros<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.int_column(py, |record| record.unix_micros)
    }

    /// The user-assigned IDs.
    #[getter]
    fn ids<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        PyList::new(py, self.0.iter().map(|entry| entry.record.id()))
    }

    /// The operations: "add", "update", "upsert" or "delete".
    #[getter]
    fn operations<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        let name =
            |entry: &ingest::LogRecord| PyString::intern(py, &entry.record.operation().name().to_lowercase());
        PyList::new(py, self.0.iter().map(name))
    }

    /// The embeddings, as a float32 array of shape `(records, dimensions)`. Missing rows are filled with NaN.
    ///
    /// Raises `InvalidArgumentError` if the dimensions differ or an embedding is int32, and `MemoryError` if
    /// the array cannot be allocated.
    #[getter]
    pub(crate) fn embeddings<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let (bytes, width) = py.detach(|| self.matrix())?;
        numpy(py, bytes, "<f4")?.call_method1("reshape", (self.0.len(), width))
    }

    /// The documents, with `None` for missing values.
    #[getter]
    fn documents<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        PyList::new(py, self.0.iter().map(|entry| entry.record.document()))
    }

    /// The URIs, with `None` for missing values.
    #[getter]
    fn uris<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        PyList::new(py, self.0.iter().map(|entry| entry.record.uri()))
    }

    /// The metadata dicts, with `None` for missing values.
    #[getter]
    fn metadatas<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        let list = PyList::empty(py);
        for entry in &self.0 {
            list.append(
                entry
                    .record
                    .metadata()
                    .map(|entries| metadata::to_dict(py, &entries.to_metadata()))
                    .transpose()?,
            )?;
        }
        Ok(list)
    }

    /// Returns the metadata as the JSON that `stratalog cat` prints, with `None` for missing values.
    fn _metadata_json<'py>(&self, py: Python<'py>) -> PyResult<Vec<Option<Bound<'py, PyString>>>> {
        let mut json = Vec::new();
        let to_text = |entry: &ingest::LogRecord| {
            let Some(entries) = entry.record.metadata() else { return Ok(None) };
            json.clear();
            ingest::write_metadata(&mut json, &entries.to_metadata())?;
            PyString::from_bytes(py, &json).map(Some)
        };
        self.0.iter().map(to_text).collect()
    }

    /// Returns the bits of all embeddings as one int32 array, the length of each, and which of them are of int32. A
    /// missing embedding has the length -1.
    fn _joined_embeddings<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        let views = || self.0.iter().filter_map(|entry| entry.record.embedding());
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(views().map(|view| view.as_bytes().len()).sum()).map_err(|_| {
            PyMemoryError::new_err("cannot allocate a copy of the embeddings; read smaller batches")
        })?;
        views().for_each(|view| bytes.extend_from_slice(view.as_bytes()));
        let length =
            |entry: &ingest::LogRecord| entry.record.embedding().map_or(-1, |view| view.dimensions() as i64);
        let is_int32 = |entry: &ingest::LogRecord| {
            entry.record.embedding().is_some_and(|view| view.encoding() == Encoding::Int32)
        };
        let are_int32 = self.0.iter().map(|entry| u8::from(is_int32(entry))).collect();
        (numpy(py, bytes.into(), "<i4")?, self.int_column(py, length)?, numpy(py, are_int32, "?")?)
            .into_pyobject(py)
    }

    fn __repr__(&self) -> String {
        match (self.0.first(), self.0.last()) {
            (Some(first), Some(last)) => {
                format!("Records(<{} records, SeqIds {} to {}>)", self.0.len(), first.seq_id, last.seq_id)
            }
            _ => "Records(<0 records>)".to_owned(),
        }
    }
}

impl Records {
    fn int_column<'py>(
        &self,
        py: Python<'py>,
        field: impl Fn(&ingest::LogRecord) -> i64,
    ) -> PyResult<Bound<'py, PyAny>> {
        let bytes: Vec<u8> = self.0.iter().flat_map(|record| field(record).to_le_bytes()).collect();
        numpy(py, bytes.into(), "<i8")
    }

    /// Returns the embeddings in row-major order, and their dimension.
    fn matrix(&self) -> PyResult<(Bytes, usize)> {
        let embeddings = || self.0.iter().filter_map(|entry| entry.record.embedding());
        let width = embeddings().next().map_or(0, |view| view.dimensions());
        if embeddings().any(|view| view.encoding() != Encoding::Float32) {
            return Err(invalid_argument("cannot stack int32 embeddings; read each record's embedding"));
        }
        if let Some(other) = embeddings().map(|view| view.dimensions()).find(|len| *len != width) {
            return Err(invalid_argument(format!(
                "cannot stack embeddings with {width} and {other} dimensions; read each record's embedding"
            )));
        }
        let mut bytes = Vec::new();
        let rows = self.0.len();
        bytes.try_reserve_exact(rows.saturating_mul(width * 4)).map_err(|_| {
            PyMemoryError::new_err(format!(
                "cannot allocate {rows} rows of {width} dimensions; read each record's embedding"
            ))
        })?;
        for entry in &self.0 {
            match entry.record.embedding() {
                Some(view) => bytes.extend_from_slice(view.as_bytes()),
                None => (0..width).for_each(|_| bytes.extend_from_slice(&f32::NAN.to_le_bytes())),
            }
        }
        Ok((bytes.into(), width))
    }
}
