//! Lets an asyncio event loop poll Rust futures.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::interpreter;
use crate::pool::{Pool, StaticPool};
use crate::process::ProcessLocal;

type BoxFuture = Pin<Box<dyn Future<Output = PyResult<Py<PyAny>>> + Send>>;

/// A Rust future that resolves to a Python object. Polling it must not block.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Pending(ProcessLocal<Mutex<Option<BoxFuture>>>);

impl Pending {
    pub(crate) fn new<T: for<'py> IntoPyObject<'py>>(
        future: impl Future<Output = PyResult<T>> + Send + 'static,
    ) -> Self {
        Pending(ProcessLocal::new(Mutex::new(Some(Box::pin(async move {
            let output = future.await?;
            interpreter::attach(|py| output.into_py_any(py))
        })))))
    }
}

#[pymethods]
impl Pending {
    /// Returns the result if it is ready. Otherwise returns `None`, and another thread later calls `wake`.
    fn poll(&self, py: Python<'_>, wake: Py<PyAny>) -> PyResult<Option<Py<PyAny>>> {
        static WAKEUPS: StaticPool = StaticPool::new(1);

        let slot = self.0.get()?;
        let waker = Waker::from(Arc::new(PythonWaker { function: wake, pool: WAKEUPS.get(py)? }));
        py.detach(|| {
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            let mut future =
                slot.take().ok_or_else(|| PyRuntimeError::new_err("the future has completed"))?;
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result.map(Some);
            }
            *slot = Some(future);
            Ok(None)
        })
    }

    /// Drops the future, which abandons its work.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let slot = self.0.get()?;
        py.detach(|| *slot.lock().unwrap_or_else(PoisonError::into_inner) = None);
        Ok(())
    }
}

/// A waker that calls a Python function on a pool, because a committing thread must not wait for the GIL.
struct PythonWaker {
    function: Py<PyAny>,
    pool: Pool,
}

impl Wake for PythonWaker {
    fn wake(self: Arc<Self>) {
        self.pool.clone().spawn(move || {
            // The call fails only if the event loop or the interpreter has stopped.
            Python::try_attach(|py| drop(interpreter::call(self.function.bind(py), ())));
        });
    }
}
