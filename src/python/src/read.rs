//! Reading a log of bytes, record by record.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::types::PyList;
use stratalog::{SeqId, StreamId};

use crate::errors::exception;
use crate::process::Here;
use crate::record::Record;

/// How long a wait keeps Ctrl-C waiting.
const SLICE: Duration = Duration::from_millis(50);

/// Reads what is committed, in order.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Reader(Here<Mutex<Source>>);

struct Source {
    reader: stratalog::WithForks,
    /// What ended the last call: that one returned the records before it.
    failed: Option<stratalog::Error>,
}

impl Reader {
    /// What comes after `start` and up to `end`, of a stream or of all.
    pub(crate) fn open(
        log: &stratalog::Log,
        stream: Option<StreamId>,
        start: u64,
        end: Option<u64>,
    ) -> stratalog::Result<Reader> {
        let range = SeqId(start).next()..=end.map_or(SeqId::MAX, SeqId);
        let reader = match stream {
            Some(stream) => log.stream_reader_by_seq_id(stream, range)?,
            None => log.reader(range)?,
        };
        Ok(Reader(Here::new(Mutex::new(Source { reader: reader.with_forks(), failed: None }))))
    }
}

impl Source {
    fn take(&mut self, most: usize, wait: Duration) -> stratalog::Result<Vec<stratalog::Record>> {
        if let Some(error) = self.failed.take() {
            return Err(error);
        }
        let mut records = Vec::new();
        while records.len() < most {
            let next = match records.is_empty() && !wait.is_zero() {
                true => self.reader.wait_record(Some(wait)),
                false => self.reader.next_record(),
            };
            match next {
                Ok(Some(record)) => records.push(record),
                Ok(None) => break,
                Err(error) if records.is_empty() => return Err(error),
                Err(error) => {
                    self.failed = Some(error);
                    break;
                }
            }
        }
        Ok(records)
    }
}

#[pymethods]
impl Reader {
    /// Up to `most` records. At the tail it waits for the first of them: for ever, or for so many seconds. An empty
    /// list: the time is over, or the end of the range is reached.
    fn next<'py>(&self, py: Python<'py>, most: usize, seconds: Option<f64>) -> PyResult<Bound<'py, PyList>> {
        let wait =
            seconds.map(|seconds| Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX));
        let (source, begin) = (self.0.get()?, Instant::now());
        loop {
            let left = wait.map(|wait| wait.saturating_sub(begin.elapsed()));
            let slice = left.map_or(SLICE, |left| left.min(SLICE));
            let take = || {
                let mut source = source.lock().unwrap_or_else(PoisonError::into_inner);
                source.take(most, slice).map(|records| (records, source.reader.is_finished()))
            };
            let (records, finished) = py.detach(take).map_err(exception)?;
            if !records.is_empty() || finished || left == Some(Duration::ZERO) {
                return PyList::new(py, records.into_iter().map(Record));
            }
            py.check_signals()?;
        }
    }
}
