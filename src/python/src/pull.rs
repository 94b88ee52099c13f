//! Pull-based reading of a collection.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::vec;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use stratalog::{Record, ingest};

use crate::errors::{decode_error, exception};
use crate::pending::Pending;
use crate::process::ProcessLocal;
use crate::records::Records;

/// Reads a collection in batches, first existing records and then new ones.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Pull(ProcessLocal<Slot>);

/// Holds the reader between calls. It is empty while a call is in progress.
type Slot = Arc<Mutex<Option<ReaderState>>>;

struct ReaderState {
    pull: stratalog::Pull,
    /// Records that have been read but not returned, because an earlier record failed to decode.
    buffer: vec::IntoIter<Record>,
    /// A decode error, deferred so that the preceding records could be returned first.
    deferred_error: Option<PyErr>,
}

impl ReaderState {
    fn has_buffered(&self) -> bool {
        self.deferred_error.is_some() || self.buffer.len() > 0
    }

    fn decode(&mut self) -> PyResult<Records> {
        if let Some(error) = self.deferred_error.take() {
            return Err(error);
        }
        let mut records = Vec::with_capacity(self.buffer.len());
        for record in self.buffer.by_ref() {
            let seq_id = record.seq_id;
            match ingest::LogRecord::decode(record).map_err(|error| decode_error(seq_id, &error)) {
                Ok(record) => records.push(record),
                Err(error) if records.is_empty() => return Err(error),
                Err(error) => {
                    self.deferred_error = Some(error);
                    break;
                }
            }
        }
        Ok(Records(records))
    }
}

impl Pull {
    pub(crate) fn new(pull: stratalog::Pull) -> Self {
        let state = ReaderState { pull, buffer: Vec::new().into_iter(), deferred_error: None };
        Pull(ProcessLocal::new(Arc::new(Mutex::new(Some(state)))))
    }
}

#[pymethods]
impl Pull {
    /// Returns the next batch without waiting. It is empty if no records are available.
    fn try_next(&self, py: Python<'_>) -> PyResult<Records> {
        let slot = self.0.get()?;
        py.detach(|| {
            let mut guard = SlotGuard::new(slot);
            let state = guard.state()?;
            if !state.has_buffered() {
                state.buffer = state.pull.next_batch(Some(Duration::ZERO)).map_err(exception)?.into_iter();
            }
            state.decode()
        })
    }

    /// Waits for the next batch. It is empty at the end of the range.
    fn next(&self) -> PyResult<Pending> {
        let slot = Arc::clone(self.0.get()?);
        Ok(Pending::new(async move {
            let mut guard = SlotGuard::new(&slot);
            let state = guard.state()?;
            if !state.has_buffered() {
                state.buffer = state.pull.next_batch_async().await.map_err(exception)?.into_iter();
            }
            let records = state.decode()?;
            Python::attach(|py| Ok(Py::new(py, records)?.into_any()))
        }))
    }
}

/// Takes the reader out of its slot and puts it back on drop, so that cancelling a wait does not lose it.
struct SlotGuard<'a> {
    state: Option<ReaderState>,
    slot: &'a Slot,
}

impl<'a> SlotGuard<'a> {
    fn new(slot: &'a Slot) -> Self {
        SlotGuard { state: slot.lock().unwrap_or_else(PoisonError::into_inner).take(), slot }
    }

    fn state(&mut self) -> PyResult<&mut ReaderState> {
        let busy = || PyRuntimeError::new_err("the reader is in use by another call");
        self.state.as_mut().ok_or_else(busy)
    }
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        if let Some(state) = self.state.take() {
            *self.slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(state);
        }
    }
}
