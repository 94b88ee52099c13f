//! Converts individual records to and from Python objects.

use bytes::Bytes;
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyFloat, PyList, PyString, PyType};
use stratalog::ingest::{self, Embedding, Encoding, Operation, OperationRecord, RecordView};
use stratalog::{LogOffset, SeqId, StreamId};

use crate::errors::{decode_error, invalid_argument, unexpected_value};
use crate::memory::Memory;
use crate::room::Room;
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

/// Wraps `bytes` in a NumPy array without copying.
pub(crate) fn numpy<'py>(py: Python<'py>, bytes: Bytes, dtype: &str) -> PyResult<Bound<'py, PyAny>> {
    static FROM_BUFFER: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    if bytes.is_empty() {
        return py.import("numpy")?.call_method1("empty", (0, dtype)); // `frombuffer` rejects an empty buffer.
    }
    FROM_BUFFER.import(py, "numpy", "frombuffer")?.call1((Memory(bytes), dtype))
}

/// Parses an `OperationRecord` dict. The operation and encoding may be strings or Chroma's enums.
pub(crate) fn from_dict(item: &Bound<'_, PyAny>, room: &mut Room) -> PyResult<OperationRecord> {
    let Ok(dict) = item.cast::<PyDict>() else {
        return Err(unexpected_value("record", "a dict", item.get_type()));
    };
    let mut record = OperationRecord::upsert(String::new());
    let mut id = None;
    let mut embedding = None;
    for (key, value) in dict {
        let Ok(key) = key.cast::<PyString>() else { return Err(unexpected_value("record", "str keys", key)) };
        match key.to_str()? {
            "id" => id = Some(string("id", &value, room)?),
            "operation" => record.operation = operation(&value)?,
            "encoding" => record.encoding = encoding(&value)?,
            "embedding" => embedding = Some(value).filter(|value| !value.is_none()),
            "document" => record.document = optional_string("document", &value, room)?,
            "uri" => record.uri = optional_string("uri", &value, room)?,
            "metadata" => record.metadata = metadata::from_dict(&value, room)?,
            other => {
                let expected = "the keys id, operation, embedding, encoding, document, uri or metadata";
                return Err(unexpected_value("record", expected, format!("{other:?}")));
            }
        }
    }
    record.id = id.ok_or_else(|| invalid_argument("missing required key \"id\""))?;
    if let Some(value) = embedding {
        let vector = parse_embedding(&value, record.encoding, room)?;
        record.encoding = Some(vector.encoding());
        record.embedding = Some(vector);
    }
    Ok(record)
}

fn optional_string(field: &str, value: &Bound<'_, PyAny>, room: &mut Room) -> PyResult<Option<String>> {
    if value.is_none() { Ok(None) } else { string(field, value, room).map(Some) }
}

fn string(field: &str, value: &Bound<'_, PyAny>, room: &mut Room) -> PyResult<String> {
    room.string(value.cast().map_err(|_| unexpected_value(field, "str", value.get_type()))?)
}

/// Parses a case-insensitive operation name, or an enum member with such a value.
pub(crate) fn operation(value: &Bound<'_, PyAny>) -> PyResult<Operation> {
    let expected = "\"add\", \"update\", \"upsert\" or \"delete\"";
    let name = variant_name(value).map_err(|_| unexpected_value("operation", expected, value))?;
    Operation::from_name(&name).ok_or_else(|| unexpected_value("operation", expected, value))
}

fn encoding(value: &Bound<'_, PyAny>) -> PyResult<Option<Encoding>> {
    if value.is_none() {
        return Ok(None);
    }
    let error = || unexpected_value("encoding", "\"float32\", \"int32\" or None", value);
    Encoding::from_name(&variant_name(value).map_err(|_| error())?).ok_or_else(error).map(Some)
}

fn variant_name(value: &Bound<'_, PyAny>) -> PyResult<String> {
    let name: String = match value.cast::<PyString>() {
        Ok(name) => name.to_str()?.to_owned(),
        Err(_) => value.getattr("_value_")?.extract()?,
    };
    Ok(name.to_uppercase())
}

/// Parses an array or sequence. Without an `encoding`, int32 arrays stay int32 and the rest become float32.
fn parse_embedding(
    value: &Bound<'_, PyAny>,
    encoding: Option<Encoding>,
    room: &mut Room,
) -> PyResult<Embedding> {
    static NDARRAY: PyOnceLock<Py<PyType>> = PyOnceLock::new();

    let py = value.py();
    // The most common inputs avoid the call into Python.
    if encoding != Some(Encoding::Int32) {
        if let Ok(list) = value.cast_exact::<PyList>()
            && room.fits(list.len(), size_of::<f32>())
            && let Some(floats) = list.iter().map(|item| Some(item.cast::<PyFloat>().ok()?.value())).collect()
        {
            return to_float32(floats);
        }
        // A subclass may have a mask, and PyO3 mistakes big-endian formats for native ones.
        if value.is_exact_instance(NDARRAY.import(py, "numpy", "ndarray")?)
            && let Ok(floats) = PyBuffer::<f32>::get(value)
            && (floats.format(), floats.dimensions()) == (c"f", 1)
            && room.fits(floats.item_count(), size_of::<f32>())
        {
            return floats.to_vec(py).map(Embedding::F32);
        }
    }
    let arrays = py.import("stratalog._arrays")?;
    room.take(interpreter::call(&arrays.getattr("count_numbers")?, (value,))?.extract()?, size_of::<f32>())?;
    let convert = arrays.getattr("vector")?;
    let array = interpreter::call(&convert, (value, encoding.map(|encoding| encoding.name())))?;
    match PyBuffer::<f32>::get(&array) {
        Ok(floats) => floats.to_vec(py).map(Embedding::F32),
        Err(_) => PyBuffer::<i32>::get(&array)?.to_vec(py).map(Embedding::I32),
    }
}

/// Converts to float32, rejecting finite values that would overflow.
fn to_float32(floats: Vec<f64>) -> PyResult<Embedding> {
    let values: Vec<f32> = floats.iter().map(|float| *float as f32).collect();
    let infinities = values.iter().filter(|float| float.is_infinite()).count();
    if infinities > 0
        && let Some(overflow) =
            floats.iter().find(|float| float.is_finite() && (**float as f32).is_infinite())
    {
        return Err(unexpected_value("embedding", "values in the float32 range", format!("{overflow:?}")));
    }
    Ok(Embedding::F32(values))
}
