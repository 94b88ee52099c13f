//! Conversion to and from Chroma's records, which use enums and store the document and URI as metadata.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};
use stratalog::ingest::{self, Encoding, Metadata, MetadataValue, Operation, OperationRecord, OperationRef};

use crate::batch::{self, Batch};
use crate::dicts::Dicts;
use crate::errors::{invalid_argument, unexpected_value};
use crate::record::numpy;
use crate::{metadata, records::Records};

const DOCUMENT: &str = "chroma:document";
const URI: &str = "chroma:uri";

/// Converts between Chroma's record types and the log's.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct ChromaCodec {
    /// The members of Chroma's `Operation` enum, indexed by operation code.
    operations: Vec<Py<PyAny>>,
    float32: Py<PyAny>,
    int32: Py<PyAny>,
}

#[pymethods]
impl ChromaCodec {
    /// Creates a codec from Chroma's `Operation` and `ScalarEncoding` classes.
    #[new]
    fn new(operation: &Bound<'_, PyAny>, encoding: &Bound<'_, PyAny>) -> PyResult<Self> {
        let kinds = [Operation::Add, Operation::Update, Operation::Upsert, Operation::Delete];
        let operations = kinds.iter().map(|kind| Ok(operation.getattr(kind.name())?.unbind()));
        Ok(ChromaCodec {
            operations: operations.collect::<PyResult<_>>()?,
            float32: encoding.getattr(Encoding::Float32.name())?.unbind(),
            int32: encoding.getattr(Encoding::Int32.name())?.unbind(),
        })
    }

    /// Encodes Chroma `OperationRecord`s as a batch.
    fn batch(&self, log: &crate::log::Log, records: &Bound<'_, PyAny>) -> PyResult<Batch> {
        let mut batch = stratalog::Batch::new();
        let mut dicts = Dicts::default();
        log.room()?.for_each(records, |room, index, item| {
            let record = dicts.read(&item, room).and_then(extract_text_fields);
            let record = record.map_err(|error| room.blame(records.py(), index, error))?;
            batch::push(&mut batch, index, &OperationRef::from(&record))?;
            room.settle(&batch)
        })?;
        dicts.check()?;
        Ok(Batch(batch.into()))
    }

    /// Converts records into Chroma `LogRecord`s.
    fn log_records<'py>(&self, py: Python<'py>, records: &Records) -> PyResult<Bound<'py, PyList>> {
        // Embeddings usually share a shape and type, and row views are cheaper than separate arrays.
        // Rows for the records without one could make the matrix far larger than the batch.
        let is_dense = records.0.iter().all(|entry| entry.record.embedding().is_some());
        let matrix = is_dense.then(|| records.embeddings(py).ok()).flatten();
        let list = PyList::empty(py);
        for (row, entry) in records.0.iter().enumerate() {
            let embedding = match (&matrix, entry.record.embedding()) {
                (_, None) => py.None().into_bound(py),
                (Some(matrix), Some(_)) => matrix.get_item(row)?,
                (None, Some(view)) => {
                    let dtype = if view.encoding() == Encoding::Int32 { "<i4" } else { "<f4" };
                    numpy(py, view.bytes(), dtype)?
                }
            };
            list.append(self.log_record(py, entry, embedding)?)?;
        }
        Ok(list)
    }
}

impl ChromaCodec {
    fn log_record<'py>(
        &self,
        py: Python<'py>,
        entry: &ingest::LogRecord,
        embedding: Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyDict>> {
        let view = &entry.record;
        let operation = self.operations.get(usize::from(view.operation().code()));
        let operation =
            operation.ok_or_else(|| unexpected_value("operation", "a Chroma operation", view.operation()))?;
        let record = PyDict::new(py);
        record.set_item(intern!(py, "id"), view.id())?;
        record.set_item(intern!(py, "embedding"), embedding)?;
        record.set_item(
            intern!(py, "encoding"),
            view.encoding().map(|encoding| match encoding {
                Encoding::Int32 => &self.int32,
                _ => &self.float32,
            }),
        )?;
        record.set_item(intern!(py, "metadata"), self.metadata(py, view)?)?;
        record.set_item(intern!(py, "operation"), operation)?;
        let log_record = PyDict::new(py);
        log_record.set_item(intern!(py, "log_offset"), entry.seq_id.0)?;
        log_record.set_item(intern!(py, "record"), record)?;
        Ok(log_record)
    }

    fn metadata<'py>(
        &self,
        py: Python<'py>,
        view: &ingest::RecordView,
    ) -> PyResult<Option<Bound<'py, PyDict>>> {
        let text_fields = [(intern!(py, DOCUMENT), view.document()), (intern!(py, URI), view.uri())];
        let metadata = view.metadata().map(|metadata| metadata.to_metadata());
        if metadata.is_none() && text_fields.iter().all(|(_, text)| text.is_none()) {
            return Ok(None);
        }
        let dict = metadata::to_dict(py, &metadata.unwrap_or_default())?;
        for (key, text) in text_fields {
            if let Some(text) = text {
                dict.set_item(key, text)?;
            }
        }
        Ok(Some(dict))
    }
}

/// Moves the document and URI from the metadata into their own fields, and rejects sparse vectors.
///
/// Non-string values stay in the metadata, because Chroma uses `None` to remove a document.
fn extract_text_fields(mut record: OperationRecord) -> PyResult<OperationRecord> {
    let entries = || record.metadata.iter().flat_map(Metadata::iter);
    if let Some((key, _)) = entries().find(|(_, value)| matches!(value, MetadataValue::SparseVector(_))) {
        return Err(invalid_argument(format!(
            "metadata {key:?} is a sparse vector, which Chroma's local database cannot store"
        )));
    }
    let is_text = |(key, value): (&str, &MetadataValue)| {
        (key == DOCUMENT || key == URI) && matches!(value, MetadataValue::Str(_))
    };
    if !entries().any(is_text) {
        return Ok(record);
    }
    let mut rest = Vec::new();
    for (key, value) in record.metadata.take().unwrap_or_default() {
        match value {
            MetadataValue::Str(text) if key == DOCUMENT => record.document = Some(text),
            MetadataValue::Str(text) if key == URI => record.uri = Some(text),
            other => rest.push((key, other)),
        }
    }
    let rest =
        Metadata::try_from(rest).map_err(|error| unexpected_value("metadata", "unique keys", error))?;
    record.metadata = Some(rest);
    Ok(record)
}
