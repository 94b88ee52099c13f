//! Administrative operations, which return their reports as dicts.

use std::path::PathBuf;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use stratalog::ingest::Error;
use stratalog::stats::SnapshotReport;
use stratalog::storage::DiskStorage;
use stratalog::{CompactOptions, Error as LogError, Log, check};

use crate::errors::exception;
use crate::store::Store;

/// Copies the listed fields of a struct into a new dict.
macro_rules! dict {
    ($py:ident, $source:ident: $($field:ident),+) => {{
        let dict = PyDict::new($py);
        $(dict.set_item(stringify!($field), $source.$field)?;)+
        dict
    }};
}

/// Rewrites segments to reclaim the space of purged records.
#[pyfunction]
pub(crate) fn compact<'py>(
    py: Python<'py>,
    store: &Store,
    min_garbage_ratio: f64,
) -> PyResult<Bound<'py, PyDict>> {
    let options = CompactOptions::new().min_garbage_ratio(min_garbage_ratio);
    let log = store.log()?;
    let report = py.detach(|| log.compact(&options)).map_err(exception)?;
    Ok(dict!(py, report: bytes_before, bytes_after, rewritten, merged, freed, corrupt_segments, quarantined))
}

/// Writes a point-in-time copy of the log to `target`.
#[pyfunction]
pub(crate) fn snapshot<'py>(py: Python<'py>, store: &Store, target: PathBuf) -> PyResult<Bound<'py, PyDict>> {
    let ingest = store.get()?;
    let report = py.detach(|| ingest.snapshot(&target)).map_err(exception)?;
    snapshot_dict(py, &report)
}

/// Returns the log's statistics without performing I/O.
#[pyfunction]
pub(crate) fn stat<'py>(py: Python<'py>, store: &Store) -> PyResult<Bound<'py, PyDict>> {
    let stats = store.log()?.stats();
    let dict = dict!(py, stats: queued_bytes, segments, open_segments, bytes_since_checkpoint, producers,
        newest_unix_micros, background_error);
    dict.set_item("committed", stats.watermarks.committed.0)?;
    dict.set_item("durable", stats.watermarks.durable.0)?;
    dict.set_item("appended_records", stats.commits.records)?;
    dict.set_item("appended_bytes", stats.commits.bytes)?;
    dict.set_item("syncs", stats.commits.syncs)?;
    Ok(dict)
}

/// Returns the status of a subscription, or `None` if the ID is unknown or the log is closed.
#[pyfunction]
pub(crate) fn subscription<'py>(
    py: Python<'py>,
    store: &Store,
    id: &str,
) -> PyResult<Option<Bound<'py, PyDict>>> {
    let ingest = store.get()?;
    let status = py.detach(|| ingest.subscription(&id.into())).or_else(|error| match error {
        Error::Log(LogError::Closed) => Ok(None),
        other => Err(exception(other)),
    })?;
    let Some(status) = status else { return Ok(None) };
    let dict = dict!(py, status: lag_records, delivered, failures, last_error);
    dict.set_item("state", format!("{:?}", status.state).to_lowercase())?;
    dict.set_item("seq_id", status.seq_id.0)?;
    Ok(Some(dict))
}

fn snapshot_dict<'py>(py: Python<'py>, report: &SnapshotReport) -> PyResult<Bound<'py, PyDict>> {
    let dict = dict!(py, report: segments, bytes, written_bytes);
    dict.set_item("seq_id", report.seq_id.0)?;
    Ok(dict)
}

/// Creates a log in `directory` from a snapshot, leaving the snapshot unchanged.
#[pyfunction]
pub(crate) fn restore(py: Python<'_>, snapshot: PathBuf, directory: PathBuf) -> PyResult<Bound<'_, PyDict>> {
    let report = py.detach(|| Log::restore(snapshot, directory)).map_err(exception)?;
    snapshot_dict(py, &report)
}

/// Checks every byte of a log. In the result, `clean` is the verdict and `findings` lists any problems.
#[pyfunction]
pub(crate) fn verify(py: Python<'_>, directory: PathBuf) -> PyResult<Bound<'_, PyDict>> {
    let verify = || check::verify(&DiskStorage::existing(&directory)?, &mut |_| {});
    let report = py.detach(verify).map_err(exception)?;
    let clean = report.is_clean();
    let findings: Vec<String> = report.findings.iter().map(ToString::to_string).collect();
    let dict = dict!(py, report: files, bytes, segments, records);
    dict.set_item("clean", clean)?;
    dict.set_item("last_seq_id", report.last_seq_id.0)?;
    dict.set_item("findings", findings)?;
    Ok(dict)
}
