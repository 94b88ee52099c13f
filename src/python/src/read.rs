//! Reads raw records from a local log.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::types::PyList;

use crate::errors::exception;
use crate::pool::SIGNAL_CHECK_INTERVAL;
use crate::process::ProcessLocal;
use crate::record::Record;

/// Reads committed records in order.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Reader(ProcessLocal<Mutex<ReaderState>>);

struct ReaderState {
    reader: stratalog::WithForks,
    /// A read error, deferred so that the preceding records could be returned first.
    deferred_error: Option<stratalog::Error>,
}

impl Reader {
    /// Calls `open` once a read-only log has caught up with its writer.
    pub(crate) fn open(
        py: Python<'_>,
        log: &stratalog::Log,
        open: impl FnOnce() -> stratalog::Result<stratalog::Reader> + Send,
    ) -> PyResult<Reader> {
        let reader = py
            .detach(|| log.refresh().and_then(|_| open()).map(stratalog::Reader::with_forks))
            .map_err(exception)?;
        Ok(Reader(ProcessLocal::new(Mutex::new(ReaderState { reader, deferred_error: None }))))
    }
}

impl ReaderState {
    fn read_batch(
        &mut self,
        max_records: usize,
        timeout: Option<Duration>,
    ) -> stratalog::Result<Vec<stratalog::Record>> {
        if let Some(error) = self.deferred_error.take() {
            return Err(error);
        }
        let mut records = Vec::new();
        while records.len() < max_records {
            let next = match timeout {
                Some(timeout) if records.is_empty() => self.reader.wait_record(timeout),
                Some(_) => self.reader.wait_record(Duration::ZERO),
                None => self.reader.next_record(),
            };
            match next {
                Ok(Some(record)) => records.push(record),
                Ok(None) => break,
                Err(error) if records.is_empty() => return Err(error),
                Err(error) => {
                    self.deferred_error = Some(error);
                    break;
                }
            }
        }
        Ok(records)
    }
}

#[pymethods]
impl Reader {
    /// Returns up to `max_records` records, waiting up to `seconds` (`None` means no limit).
    ///
    /// The list is empty after a timeout and at the end of the range.
    fn next<'py>(
        &self,
        py: Python<'py>,
        max_records: usize,
        seconds: Option<f64>,
    ) -> PyResult<Bound<'py, PyList>> {
        let timeout =
            seconds.map(|seconds| Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX));
        let waits = timeout != Some(Duration::ZERO);
        let state = self.0.get()?;
        let start = Instant::now();
        loop {
            let remaining = timeout.map(|timeout| timeout.saturating_sub(start.elapsed()));
            let interval =
                remaining.map_or(SIGNAL_CHECK_INTERVAL, |remaining| remaining.min(SIGNAL_CHECK_INTERVAL));
            let read = || {
                let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
                state
                    .read_batch(max_records, waits.then_some(interval))
                    .map(|records| (records, state.reader.is_finished()))
            };
            let (records, finished) = py.detach(read).map_err(exception)?;
            if !records.is_empty() || finished || remaining == Some(Duration::ZERO) {
                return PyList::new(py, records.into_iter().map(Record));
            }
            py.check_signals()?;
        }
    }
}
