//! A Python function as the callback of a subscription.

use std::cell::Cell;

use pyo3::exceptions::PyKeyboardInterrupt;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use stratalog::ingest::Consume;
use stratalog::{ConsumeError, PermanentError};

use crate::records::Records;

/// Calls `function` with `Records`. What it raises is logged, and offered to it again; `stratalog.PermanentError` stops
/// the subscription.
pub(crate) fn calling(function: Py<PyAny>) -> Consume {
    Box::new(move |records| {
        let records = Records(records.to_vec());
        let called = Python::try_attach(|py| {
            let raised = match function.call1(py, (records,)) {
                Ok(_) => return Ok(()),
                Err(raised) => raised,
            };
            let give_up = raised.is_instance(py, &py.import("stratalog.errors")?.getattr("PermanentError")?);
            log(py, &raised)?;
            if raised.is_instance_of::<PyKeyboardInterrupt>(py) {
                INTERRUPTED.set(true);
            }
            Err(if give_up { Failure::Final(raised) } else { Failure::Raised(raised) })
        });
        match called {
            Some(outcome) => outcome.map_err(ConsumeError::from),
            // The interpreter is on its way out: nobody takes records any more.
            None => Err(PermanentError::new("the Python interpreter has ended").into()),
        }
    })
}

thread_local! {
    /// A callback on this thread was interrupted.
    static INTERRUPTED: Cell<bool> = const { Cell::new(false) };
}

/// Lets go of the interpreter for a call that may call inline callbacks. Ctrl-C in one of them ends that call too.
pub(crate) fn detached<T: Send>(py: Python<'_>, call: impl FnOnce() -> T + Send) -> PyResult<T> {
    INTERRUPTED.set(false);
    let outcome = py.detach(call);
    if INTERRUPTED.take() { Err(PyKeyboardInterrupt::new_err(())) } else { Ok(outcome) }
}

enum Failure {
    Raised(PyErr),
    Final(PyErr),
}

impl From<PyErr> for Failure {
    fn from(raised: PyErr) -> Self {
        Failure::Raised(raised)
    }
}

impl From<Failure> for ConsumeError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Raised(raised) => raised.into(),
            Failure::Final(raised) => PermanentError::new(raised).into(),
        }
    }
}

/// With its traceback, which a status does not show.
fn log(py: Python<'_>, raised: &PyErr) -> PyResult<()> {
    let logger = py.import("logging")?.call_method1("getLogger", ("stratalog",))?;
    let extra = PyDict::new(py);
    extra.set_item("exc_info", raised.value(py))?;
    logger.call_method("warning", ("a subscription's callback failed",), Some(&extra)).map(drop)
}
