//! Converts individual records to Python objects.

use bytes::Bytes;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyType};
use stratalog::ingest::{self, Embedding, Encoding, RecordView};
use stratalog::{LogOffset, SeqId, StreamId};

use crate::errors::decode_error;
use crate::memory::Memory;
use crate::{interpreter, metadata};

/// Converts a stream or producer ID to a `uuid.UUID`. A string would be taken for a name, or rejected, if it were
/// passed back.
pub(crate) struct Uuid<T = StreamId>(pub(crate) T);

impl<'py, T: ToString> IntoPyObject<'py> for Uuid<T> {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        static CLASS: PyOnceLock<Py<PyType>> = PyOnceLock::new();
        interpreter::call(CLASS.import(py, "uuid", "UUID")?, (self.0.to_string(),))
    }
}

/// A raw payload and its position in the log.
#[pyclass(frozen, module = "stratalog")]
pub(crate) struct Record(pub(crate) stratalog::Record);

#[pymethods]
impl Record {
    /// Restores a pickled record.
    #[new]
    fn new(seq_id: u64, log_offset: u64, unix_micros: i64, payload: &[u8], stream: u128) -> Self {
        let stream = StreamId::from_u128(stream);
        let payload = Bytes::copy_from_slice(payload);
        Record(stratalog::Record::new(SeqId(seq_id), stream, LogOffset(log_offset), unix_micros, payload))
    }

    fn __getnewargs__(&self) -> (u64, u64, i64, &[u8], u128) {
        (
            self.seq_id(),
            self.log_offset(),
            self.unix_micros(),
            self.payload(),
            u128::from_be_bytes(*self.0.stream.as_bytes()),
        )
    }

    /// The record's position in the whole log.
    #[getter]
    fn seq_id(&self) -> u64 {
        self.0.seq_id.0
    }

    /// The record's position in its stream.
    #[getter]
    fn log_offset(&self) -> u64 {
        self.0.log_offset.0
    }

    /// The stream ID.
    #[getter]
    fn stream(&self) -> Uuid {
        Uuid(self.0.stream)
    }

    /// The append time, in microseconds since the Unix epoch.
    #[getter]
    fn unix_micros(&self) -> i64 {
        self.0.unix_micros
    }

    /// A copy of the payload.
    #[getter]
    fn payload(&self) -> &[u8] {
        &self.0.payload
    }

    /// A zero-copy view of the payload, for `memoryview` and `numpy.frombuffer`.
    #[getter]
    fn memory(&self) -> Memory {
        Memory(self.0.payload.clone())
    }

    fn __repr__(&self) -> String {
        let Record(record) = self;
        format!(
            "Record(seq_id={}, stream=UUID('{}'), log_offset={}, payload=<{} bytes>)",
            record.seq_id,
            record.stream,
            record.log_offset,
            record.payload.len()
        )
    }
}

/// A committed operation and its position in the log. Fields are decoded on access.
#[pyclass(frozen, eq, module = "stratalog")]
#[derive(PartialEq, Eq)]
pub(crate) struct LogRecord(pub(crate) ingest::LogRecord);

#[pymethods]
impl LogRecord {
    /// Restores a pickled record.
    #[new]
    fn new(seq_id: u64, log_offset: u64, unix_micros: i64, payload: &[u8]) -> PyResult<Self> {
        let Record(record) = Record::new(seq_id, log_offset, unix_micros, payload, 0);
        ingest::LogRecord::decode(record).map(LogRecord).map_err(|error| decode_error(SeqId(seq_id), &error))
    }

    fn __getnewargs__(&self) -> (u64, u64, i64, &[u8]) {
        (self.seq_id(), self.log_offset(), self.unix_micros(), self.0.record.payload())
    }

    fn __hash__(&self) -> u64 {
        self.seq_id()
    }

    /// The record's position in the whole log.
    #[getter]
    fn seq_id(&self) -> u64 {
        self.0.seq_id.0
    }

    /// The record's position in its collection.
    #[getter]
    fn log_offset(&self) -> u64 {
        self.0.log_offset.0
    }

    /// The append time, in microseconds since the Unix epoch.
    #[getter]
    fn unix_micros(&self) -> i64 {
        self.0.unix_micros
    }

    /// The user-assigned ID.
    #[getter]
    fn id(&self) -> &str {
        self.0.record.id()
    }

    /// The operation: "add", "update", "upsert" or "delete".
    #[getter]
    fn operation(&self) -> String {
        self.0.record.operation().name().to_lowercase()
    }

    /// The element type, "float32" or "int32". It can be set even if there is no embedding.
    #[getter]
    fn encoding(&self) -> Option<String> {
        self.0.record.encoding().map(|encoding| encoding.name().to_lowercase())
    }

    /// The embedding, as a read-only NumPy array that shares the log's memory.
    #[getter]
    fn embedding<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        embedding(py, &self.0.record)
    }

    /// The text that was embedded.
    #[getter]
    fn document(&self) -> Option<&str> {
        self.0.record.document()
    }

    /// The URI of the embedded resource.
    #[getter]
    fn uri(&self) -> Option<&str> {
        self.0.record.uri()
    }

    /// The metadata, as a new dict.
    #[getter]
    fn metadata<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyDict>>> {
        self.0.record.metadata().map(|entries| metadata::to_dict(py, &entries.to_metadata())).transpose()
    }

    fn __repr__(&self) -> String {
        let LogRecord(ingest::LogRecord { seq_id, record, .. }) = self;
        let dimensions = record.embedding().map_or(0, |view| view.dimensions());
        format!(
            "LogRecord(seq_id={seq_id}, operation='{}', id={:?}, embedding=<{dimensions} dimensions>)",
            record.operation().name().to_lowercase(),
            record.id()
        )
    }
}

/// Returns a record's embedding as a read-only array that shares the log's memory.
pub(crate) fn embedding<'py>(py: Python<'py>, record: &RecordView) -> PyResult<Option<Bound<'py, PyAny>>> {
    let Some(view) = record.embedding() else { return Ok(None) };
    let dtype = match view.encoding() {
        Encoding::Int32 => "<i4",
        _ => "<f4",
    };
    numpy(py, view.bytes(), dtype).map(Some)
}

/// Copies an embedding into a NumPy array.
pub(crate) fn embedding_array<'py>(py: Python<'py>, embedding: &Embedding) -> PyResult<Bound<'py, PyAny>> {
    let (bytes, dtype): (Vec<_>, _) = match embedding {
        Embedding::I32(integers) => {
            (integers.iter().flat_map(|number| number.to_le_bytes()).collect(), "<i4")
        }
        floats => (floats.to_vec().into_iter().flat_map(f32::to_le_bytes).collect(), "<f4"),
    };
    numpy(py, bytes.into(), dtype)
}

/// Wraps `bytes` in a NumPy array without copying.
pub(crate) fn numpy<'py>(py: Python<'py>, bytes: Bytes, dtype: &str) -> PyResult<Bound<'py, PyAny>> {
    static FROM_BUFFER: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    if bytes.is_empty() {
        return py.import("numpy")?.call_method1("empty", (0, dtype)); // `frombuffer` rejects an empty buffer.
    }
    FROM_BUFFER.import(py, "numpy", "frombuffer")?.call1((Memory(bytes), dtype))
}
