//! Administrative operations, which return their reports as dicts.

use std::ffi::CString;

use pyo3::exceptions::PyRuntimeWarning;
use pyo3::prelude::*;
use pyo3::types::{IntoPyDict, PyDict, PyRange};
use stratalog::FailingBatch;
use stratalog::check;
use stratalog::check::StreamLoss;
use stratalog::ingest::CollectionProgress;
use stratalog::internal::Cancellation;
use stratalog::stats::SnapshotReport;

use crate::errors::exception;
use crate::interpreter;
use crate::location::Directory;
use crate::log::Log;
use crate::options;
use crate::pool::interruptible;
use crate::record::Uuid;
use crate::stream::Stream;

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
    log: &Log,
    kwargs: &Bound<'_, PyDict>,
) -> PyResult<Bound<'py, PyDict>> {
    let options = options::for_compaction(kwargs)?;
    let report = log.run_slow(py, move |ingest| ingest.compact(&options))?;
    Ok(dict!(py, report: bytes_before, bytes_after, rewritten, merged, freed, corrupt_segments, quarantined))
}

/// Applies a retention policy once, and returns the number of records purged.
#[pyfunction]
pub(crate) fn apply_retention(
    log: &Log,
    stream: Option<Stream>,
    kwargs: &Bound<'_, PyDict>,
) -> PyResult<u64> {
    let retention = options::for_retention(kwargs)?;
    let stream = stream.map(|stream| stream.0.id());
    log.run_slow(kwargs.py(), move |ingest| match stream {
        Some(id) => ingest.collection(id).apply_retention(&retention),
        None => ingest.apply_retention(&retention),
    })
}

/// Writes a point-in-time copy of the log to `target`.
#[pyfunction]
pub(crate) fn snapshot<'py>(py: Python<'py>, log: &Log, target: Directory) -> PyResult<Bound<'py, PyDict>> {
    let report = log.run_slow(py, move |ingest| ingest.snapshot(&target.0))?;
    snapshot_dict(py, &report)
}

/// Returns the log's statistics.
#[pyfunction]
pub(crate) fn stats<'py>(py: Python<'py>, log: &Log) -> PyResult<Bound<'py, PyDict>> {
    let local = log.local()?.clone();
    let stats = log.run(py, move |_| Ok(local.stats()))?;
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
    log: &Log,
    id: &str,
) -> PyResult<Option<Bound<'py, PyDict>>> {
    let id = id.into();
    let status = match log.run(py, move |ingest| ingest.subscription(&id)) {
        Err(_) if log.is_closed()? => None,
        result => result?,
    };
    let Some(status) = status else { return Ok(None) };
    let dict = dict!(py, status: lag_records, delivered, skipped_records, dead_letters, failures, last_error);
    dict.set_item("state", format!("{:?}", status.state).to_lowercase())?;
    dict.set_item("seq_id", status.seq_id.0)?;
    dict.set_item("lag_seconds", status.lag_time.as_secs_f64())?;
    dict.set_item("failing_batch", status.failing_batch.map(batch_bounds))?;
    Ok(Some(dict))
}

pub(crate) fn progress_dict(py: Python<'_>, progress: CollectionProgress) -> PyResult<Bound<'_, PyDict>> {
    let dict = dict!(py, progress: lag_records, last_error, waiting_for_worker);
    dict.set_item("collection", Stream(progress.collection))?;
    dict.set_item("state", format!("{:?}", progress.state).to_lowercase())?;
    dict.set_item("lag_seconds", progress.lag_time.as_secs_f64())?;
    dict.set_item("failing_batch", progress.failing_batch.map(batch_bounds))?;
    Ok(dict)
}

/// Returns the first and the last SeqId of a batch, and then those of its log offsets.
fn batch_bounds(FailingBatch { seq_ids, log_offsets, .. }: FailingBatch) -> [u64; 4] {
    [seq_ids.start().0, seq_ids.end().0, log_offsets.start().0, log_offsets.end().0]
}

fn snapshot_dict<'py>(py: Python<'py>, report: &SnapshotReport) -> PyResult<Bound<'py, PyDict>> {
    let dict = dict!(py, report: segments, bytes, written_bytes);
    dict.set_item("seq_id", report.seq_id.0)?;
    Ok(dict)
}

/// Creates a log in `directory` from a snapshot, leaving the snapshot unchanged.
#[pyfunction]
pub(crate) fn restore(
    py: Python<'_>,
    snapshot: Directory,
    directory: Directory,
) -> PyResult<Bound<'_, PyDict>> {
    let report =
        interruptible(py, || stratalog::Log::restore(snapshot.0, directory.0))?.map_err(exception)?;
    snapshot_dict(py, &report)
}

/// Checks every byte of a log. In the result, `clean` is the verdict and `findings` lists any problems.
#[pyfunction]
pub(crate) fn verify(py: Python<'_>, directory: Directory) -> PyResult<Bound<'_, PyDict>> {
    let verify = move || check::verify(&directory.0, &mut |_| {});
    let report = interruptible(py, verify)?.map_err(exception)?;
    let clean = report.is_clean();
    let findings: Vec<String> = report.findings.iter().map(ToString::to_string).collect();
    let dict = dict!(py, report: files, bytes, segments, records);
    dict.set_item("clean", clean)?;
    dict.set_item("last_seq_id", report.last_seq_id.0)?;
    dict.set_item("findings", findings)?;
    Ok(dict)
}

/// Copies everything that is intact in a corrupt log to `target`, and reports what was lost.
#[pyfunction]
#[pyo3(signature = (damaged, target, *, progress = None))]
pub(crate) fn repair(
    py: Python<'_>,
    damaged: Directory,
    target: Directory,
    progress: Option<Py<PyAny>>,
) -> PyResult<Bound<'_, PyDict>> {
    let progress = interpreter::Function(progress);
    let repair = move || {
        // Capture the whole `Function`, and not just its field, so that it is dropped under the GIL.
        let progress = &progress;
        // An exception in the callback cancels the repair, and is raised once that has cleaned up.
        let cancellation = Cancellation::current();
        let mut raised = None;
        let mut report_progress = |current: check::Progress| {
            let Some(progress) = progress.0.as_ref().filter(|_| raised.is_none()) else { return };
            let args = (current.done, current.total);
            raised = interpreter::attach(|py| interpreter::call(progress.bind(py), args).map(drop)).err();
            raised.iter().for_each(|_| cancellation.cancel());
        };
        let result = cancellation.scope(|| check::repair(damaged.0, target.0, &mut report_progress));
        (result, raised)
    };
    let (result, raised) = interruptible(py, repair)?;
    let report = raised.map_or_else(|| result.map_err(exception), Err)?;
    let dict = dict!(py, report: has_unknown_loss);
    dict.set_item("last_seq_id", report.last_seq_id.0)?;
    dict.set_item("lost_records", report.lost_records())?;
    dict.set_item("warning", report.warning())?;
    let streams = report.streams.iter().map(|stream| stream_loss_dict(py, stream));
    dict.set_item("streams", streams.collect::<PyResult<Vec<_>>>()?)?;
    let producers = report.incomplete_producers.iter().map(Uuid);
    dict.set_item("incomplete_producers", producers.collect::<Vec<_>>())?;
    dict.set_item("findings", report.findings.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    if let Some(warning) = report.warning() {
        PyErr::warn(py, &py.get_type::<PyRuntimeWarning>(), &CString::new(warning)?, 1)?;
    }
    Ok(dict)
}

fn stream_loss_dict<'py>(py: Python<'py>, stream: &StreamLoss) -> PyResult<Bound<'py, PyDict>> {
    let dict = dict!(py, stream: change_lost, name_lost, fork_lost);
    dict.set_item("id", Uuid(stream.id))?;
    dict.set_item("name", &stream.name)?;
    let range = py.get_type::<PyRange>();
    for (key, lost) in
        [("lost_offsets", &stream.lost_offsets), ("previously_lost_offsets", &stream.previously_lost_offsets)]
    {
        let lost = lost.iter().map(|lost| range.call1((lost.start().0, lost.end().0 + 1)));
        dict.set_item(key, lost.collect::<PyResult<Vec<_>>>()?)?;
    }
    dict.set_item("possibly_lost_from", stream.possibly_lost_from.map(|offset| offset.0))?;
    let cursors = stream.reset_cursors.iter().map(|cursor| (&cursor.name, (cursor.from.0, cursor.to.0)));
    dict.set_item("reset_cursors", cursors.into_py_dict(py)?)?;
    Ok(dict)
}
