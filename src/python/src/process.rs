//! Fork safety. A forked child inherits none of its parent's threads, so their locks may never be released.

use std::sync::atomic::{AtomicU32, Ordering};

use pyo3::prelude::*;
use stratalog::Error;

use crate::errors::exception;
use crate::interpreter;

/// The cached process ID, or 0 before first use.
static CURRENT_PID: AtomicU32 = AtomicU32::new(0);

/// Updates the cached process ID. A forked child must call this before any other function.
#[pyfunction]
pub(crate) fn refresh_pid() {
    CURRENT_PID.store(std::process::id(), Ordering::Relaxed);
}

/// A value that only the process that created it can access. A forked child leaks it instead of dropping it.
pub(crate) struct ProcessLocal<T: Send> {
    value: Option<T>,
    pid: u32,
}

impl<T: Send> ProcessLocal<T> {
    pub(crate) fn new(value: T) -> Self {
        if CURRENT_PID.load(Ordering::Relaxed) == 0 {
            refresh_pid();
        }
        ProcessLocal { value: Some(value), pid: CURRENT_PID.load(Ordering::Relaxed) }
    }

    pub(crate) fn get(&self) -> PyResult<&T> {
        self.try_get().ok_or_else(|| exception(Error::WrongProcess { opened_by: self.pid }))
    }

    pub(crate) fn try_get(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.is_owner())
    }

    fn is_owner(&self) -> bool {
        self.pid == CURRENT_PID.load(Ordering::Relaxed)
    }
}

impl<T: Send> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        // During finalization, the threads that the value would wait for can no longer run.
        if self.is_owner() && !interpreter::is_finalizing() {
            // Dropping the last handle closes the log and waits for callbacks, which need the GIL.
            Python::try_attach(|py| py.detach(|| drop(value)));
        } else {
            std::mem::forget(value);
        }
    }
}
