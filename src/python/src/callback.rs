//! Runs Python functions as subscription callbacks.

use std::cell::Cell;

use pyo3::exceptions::PyKeyboardInterrupt;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use stratalog::ingest::{Consume, LogRecord};
use stratalog::{ConsumeError, PermanentError, Record};

use crate::records::Records;

thread_local! {
    /// Whether a callback on this thread has raised `KeyboardInterrupt`.
    static INTERRUPTED: Cell<bool> = const { Cell::new(false) };
}

/// Wraps a Python function that takes `Records`.
///
/// Exceptions are logged and the batch is retried, except that `PermanentError` stops the subscription.
pub(crate) fn wrap(function: Py<PyAny>) -> Consume {
    Box::new(move |records| attach_and_invoke(&function, Records(records.to_vec())))
}

/// Wraps a Python function that takes one tuple: `Records` with the rejected record, and the error message.
pub(crate) fn dead_letter(function: Py<PyAny>) -> impl Fn(&Record, &str) -> Result<(), ConsumeError> {
    move |record, message| {
        let record = LogRecord::decode(record.clone()).map_err(PermanentError::new)?;
        attach_and_invoke(&function, (Records(vec![record]), message.to_owned()))
    }
}

fn attach_and_invoke(
    function: &Py<PyAny>,
    argument: impl for<'py> IntoPyObject<'py>,
) -> Result<(), ConsumeError> {
    Python::try_attach(|py| invoke(py, function, argument))
        .unwrap_or_else(|| Err(PermanentError::new("the Python interpreter has shut down").into()))
}

/// Releases the GIL for a call that may run inline callbacks, and re-raises their `KeyboardInterrupt`.
pub(crate) fn detach_interruptible<T: Send>(py: Python<'_>, call: impl FnOnce() -> T + Send) -> PyResult<T> {
    INTERRUPTED.set(false);
    let result = py.detach(call);
    if INTERRUPTED.take() { Err(PyKeyboardInterrupt::new_err(())) } else { Ok(result) }
}

fn invoke<'py>(
    py: Python<'py>,
    function: &Py<PyAny>,
    argument: impl IntoPyObject<'py>,
) -> Result<(), ConsumeError> {
    let Err(error) = function.call1(py, (argument,)) else { return Ok(()) };
    let is_permanent = error.is_instance(py, &py.import("stratalog.errors")?.getattr("PermanentError")?);
    log_exception(py, &error)?;
    if error.is_instance_of::<PyKeyboardInterrupt>(py) {
        INTERRUPTED.set(true);
    }
    Err(if is_permanent { PermanentError::new(error).into() } else { error.into() })
}

/// Logs the exception with its traceback, which the subscription's status omits.
fn log_exception(py: Python<'_>, error: &PyErr) -> PyResult<()> {
    let logger = py.import("logging")?.call_method1("getLogger", ("stratalog",))?;
    let kwargs = PyDict::new(py);
    kwargs.set_item("exc_info", error.value(py))?;
    logger.call_method("warning", ("subscription callback failed",), Some(&kwargs)).map(drop)
}
