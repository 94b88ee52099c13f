//! Reads raw records from a local log.

use std::ops;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::types::PyList;
use stratalog::{Position, StreamId};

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
    /// Opens a reader for the records in `(start, end]` of one stream, or of all streams. Without a `start`,
    /// it begins at the oldest remaining record.
    pub(crate) fn open(
        log: &stratalog::Log,
        stream: Option<StreamId>,
        start: Option<Position>,
        end: Option<Position>,
    ) -> stratalog::Result<Reader> {
        log.refresh()?;
        let seq_ids = range(start, end, |position| match position {
            Position::SeqId(seq_id) => Some(seq_id),
            Position::LogOffset(_) => None,
        });
        let log_offsets = range(start, end, |position| match position {
            Position::LogOffset(log_offset) => Some(log_offset),
            Position::SeqId(_) => None,
        });
        let reader = match (stream, seq_ids, log_offsets) {
            (Some(stream), Some(seq_ids), _) => log.stream(stream).read(seq_ids)?,
            (Some(stream), _, Some(log_offsets)) => log.stream(stream).read(log_offsets)?,
            (None, Some(seq_ids), _) => log.reader(seq_ids)?,
            _ => {
                let message = "`start` and `end` must both be SeqIds, or both be log offsets of one stream";
                return Err(stratalog::Error::Invalid(message.to_owned()));
            }
        };
        Ok(Reader(ProcessLocal::new(Mutex::new(ReaderState {
            reader: reader.with_forks(),
            deferred_error: None,
        }))))
    }
}

/// Returns the range `(start, end]`, or `None` if `convert` rejects either position.
fn range<T>(
    start: Option<Position>,
    end: Option<Position>,
    convert: fn(Position) -> Option<T>,
) -> Option<(ops::Bound<T>, ops::Bound<T>)> {
    let start =
        start.map_or(Some(ops::Bound::Unbounded), |start| convert(start).map(ops::Bound::Excluded))?;
    Some((start, end.map_or(Some(ops::Bound::Unbounded), |end| convert(end).map(ops::Bound::Included))?))
}

impl ReaderState {
    fn read_batch(
        &mut self,
        max_records: usize,
        timeout: Duration,
    ) -> stratalog::Result<Vec<stratalog::Record>> {
        if let Some(error) = self.deferred_error.take() {
            return Err(error);
        }
        let mut records = Vec::new();
        while records.len() < max_records {
            let next = match records.is_empty() && !timeout.is_zero() {
                true => self.reader.wait_record(Some(timeout)),
                false => self.reader.next_record(),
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
        let (state, start) = (self.0.get()?, Instant::now());
        loop {
            let remaining = timeout.map(|timeout| timeout.saturating_sub(start.elapsed()));
            let interval =
                remaining.map_or(SIGNAL_CHECK_INTERVAL, |remaining| remaining.min(SIGNAL_CHECK_INTERVAL));
            let read = || {
                let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
                state.read_batch(max_records, interval).map(|records| (records, state.reader.is_finished()))
            };
            let (records, finished) = py.detach(read).map_err(exception)?;
            if !records.is_empty() || finished || remaining == Some(Duration::ZERO) {
                return PyList::new(py, records.into_iter().map(Record));
            }
            py.check_signals()?;
        }
    }
}
