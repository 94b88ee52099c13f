//! `rows`, `replace` and `squash` of a collection.

use std::sync::{Arc, Mutex, PoisonError};

use pyo3::prelude::*;
use pyo3::types::PyTuple;
use stratalog::ingest::{self, OperationRecord, Replacement};

use crate::dicts::Dicts;
use crate::log::Log;
use crate::options::timeout;
use crate::record::{LogRecord, embedding_array};
use crate::stream::Stream;
use crate::{interpreter, metadata};

/// The limits of the rows that pass between Python and the library at a time.
const PAGE_ROWS: usize = 1024;
const PAGE_BYTES: usize = 4 << 20;

/// The rows that a collection had at one moment.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Rows(Arc<Mutex<ingest::Rows>>);

#[pymethods]
impl Rows {
    #[new]
    fn new(py: Python<'_>, log: &Log, stream: Stream, ids: Option<Vec<String>>) -> PyResult<Rows> {
        let rows = log.run_slow(py, move |ingest| {
            let collection = ingest.collection(stream.0);
            ids.map_or_else(|| collection.rows(), |ids| collection.rows_with_ids(ids))
        })?;
        Ok(Rows(Arc::new(Mutex::new(rows))))
    }

    /// Returns the fields of the next rows. The list is empty at the end.
    fn next_page<'py>(&self, py: Python<'py>, log: &Log) -> PyResult<Vec<Bound<'py, PyTuple>>> {
        let rows = Arc::clone(&self.0);
        let page = log.run_slow(py, move |_| {
            let mut rows = rows.lock().unwrap_or_else(PoisonError::into_inner);
            let (mut page, mut bytes) = (Vec::new(), 0);
            while page.len() < PAGE_ROWS
                && bytes < PAGE_BYTES
                && let Some(row) = rows.next().transpose()?
            {
                bytes += row.encoded_bytes();
                page.push(row);
            }
            Ok(page)
        })?;
        let fields = |ingest::Row { id, seq_id, embedding, document, uri, metadata }| {
            let embedding = embedding.map(|embedding| embedding_array(py, &embedding)).transpose()?;
            (id, seq_id.0, embedding, document, uri, metadata::to_dict(py, &metadata)?).into_pyobject(py)
        };
        page.into_iter().map(fields).collect()
    }
}

/// Returns the numbers of added, changed, unchanged and deleted rows, and the last SeqId.
#[pyfunction]
pub(crate) fn replace(
    log: &Log,
    stream: Stream,
    rows: &Bound<'_, PyAny>,
) -> PyResult<(u64, u64, u64, u64, u64)> {
    let py = rows.py();
    let items = interpreter::iterate(rows)?;
    let mut replacement = log.run_slow(py, move |ingest| ingest.collection(stream.0).begin_replace())?;
    let push = |mut replacement: Replacement, page: Vec<OperationRecord>| {
        log.run_slow(py, move |_| {
            page.into_iter().try_for_each(|row| replacement.push(row)).map(|()| replacement)
        })
    };
    let (empty_room, mut dicts) = (log.room()?, Dicts::default());
    let (mut page, mut bytes) = (Vec::new(), 0);
    for (index, item) in items.enumerate() {
        let (item, mut room) = (item?, empty_room.clone());
        let row = match item.cast::<LogRecord>() {
            Ok(stored) => stored.get().0.to_record(),
            Err(_) => dicts.read(&item, &mut room).map_err(|error| room.blame(py, index, error))?,
        };
        bytes += row.encoded_bytes().unwrap_or(PAGE_BYTES);
        page.push(row);
        if page.len() == PAGE_ROWS || bytes >= PAGE_BYTES {
            dicts.check()?;
            replacement = push(replacement, std::mem::take(&mut page))?;
            bytes = 0;
        }
    }
    dicts.check()?;
    let replacement = push(replacement, page)?;
    let report = log.run_slow(py, move |_| replacement.finish())?;
    Ok((report.added, report.changed, report.unchanged, report.deleted, report.last_seq_id.0))
}

/// Returns the numbers of copied rows and purged records.
#[pyfunction]
pub(crate) fn squash(
    py: Python<'_>,
    log: &Log,
    stream: Stream,
    seconds: Option<f64>,
) -> PyResult<(u64, u64)> {
    let timeout = timeout(seconds)?;
    let report = log.run_slow(py, move |ingest| ingest.collection(stream.0).squash(timeout))?;
    Ok((report.copied_rows, report.purged_records))
}
