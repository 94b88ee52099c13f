//! Runs Python functions as subscription callbacks.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use pyo3::exceptions::{PyException, PySystemExit};
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use stratalog::{ConsumeError, PermanentError, StreamId, StreamName};

use crate::interpreter::{self, Function};

/// The minimum time between two logged exceptions of one callback in one collection.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

thread_local! {
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the current thread is in a callback.
#[pyfunction]
pub(crate) fn is_in_callback() -> bool {
    IS_RUNNING.get()
}

/// A Python function that a subscription calls.
pub(crate) struct Callback {
    function: Function,
    /// Set if the subscription is inline.
    interrupt: Option<Arc<Interrupt>>,
    logged_at: Mutex<HashMap<StreamId, Instant>>,
}

impl Callback {
    pub(crate) fn new(function: Py<PyAny>, interrupt: Option<Arc<Interrupt>>) -> Self {
        Callback { function: Function(Some(function)), interrupt, logged_at: Mutex::default() }
    }

    /// Calls the function on behalf of `collection`. An exception is returned, so that the subscription retries or
    /// stops, and is logged at a limited rate.
    pub(crate) fn call(
        &self,
        collection: &StreamName,
        args: impl for<'py> IntoPyObject<'py, Target = PyTuple>,
    ) -> Result<(), ConsumeError> {
        let logged_at = || self.logged_at.lock().unwrap_or_else(PoisonError::into_inner);
        let should_log = logged_at().get(&collection.id()).is_none_or(|time| time.elapsed() >= LOG_INTERVAL);
        let was_running = IS_RUNNING.replace(true);
        let result = Python::try_attach(|py| {
            let invoke = || -> PyResult<Option<(String, bool)>> {
                let invoke = py.import("stratalog._callbacks")?.getattr("invoke")?;
                interpreter::call(&invoke, (&self.function.0, args, collection.to_string(), should_log))?
                    .extract()
            };
            match invoke() {
                Ok(None) => Ok(()),
                Ok(Some((message, true))) => Err(PermanentError::new(message).into()),
                Ok(Some((message, false))) => Err(message.into()),
                Err(error) => {
                    let message = format!("the callback raised {}", error.get_type(py));
                    let is_exit = error.is_instance_of::<PySystemExit>(py);
                    if let Some(interrupt) = &self.interrupt
                        && !error.is_instance_of::<PyException>(py)
                    {
                        interrupt.set(error);
                    }
                    Err(if is_exit { PermanentError::stop(message).into() } else { message.into() })
                }
            }
        });
        IS_RUNNING.set(was_running);
        if should_log && matches!(result, Some(Err(_))) {
            let mut logged_at = logged_at();
            logged_at.retain(|_, time| time.elapsed() < LOG_INTERVAL);
            logged_at.insert(collection.id(), Instant::now());
        }
        result.unwrap_or_else(|| Err("the interpreter is exiting".into()))
    }
}

/// Carries `SystemExit` or `KeyboardInterrupt` from a stream's inline callbacks to the call that awaits them.
///
/// The callback may have run on any thread. An exception from the main thread may stem from a signal, so it
/// is raised only there.
#[derive(Default)]
pub(crate) struct Interrupt {
    main_thread: Mutex<Option<PyErr>>,
    other_threads: Mutex<Option<PyErr>>,
}

impl Interrupt {
    fn set(&self, error: PyErr) {
        let slot = if interpreter::is_main_thread() { &self.main_thread } else { &self.other_threads };
        // Dropping an exception can run Python code, so it must outlive the lock.
        let _previous = slot.lock().unwrap_or_else(PoisonError::into_inner).replace(error);
    }

    /// Takes and returns the exception, if there is one.
    pub(crate) fn check(&self) -> PyResult<()> {
        let take = |slot: &Mutex<Option<PyErr>>| slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        let own = interpreter::is_main_thread().then(|| take(&self.main_thread)).flatten();
        own.or_else(|| take(&self.other_threads)).map_or(Ok(()), Err)
    }
}
