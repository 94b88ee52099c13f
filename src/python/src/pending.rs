//! Lets an asyncio event loop poll Rust futures.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::callback;
use crate::process::ProcessLocal;

type BoxFuture = Pin<Box<dyn Future<Output = PyResult<Py<PyAny>>> + Send>>;

/// A Rust future that resolves to a Python object.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Pending(ProcessLocal<Mutex<Option<BoxFuture>>>);

impl Pending {
    pub(crate) fn new(future: impl Future<Output = PyResult<Py<PyAny>>> + Send + 'static) -> Self {
        Pending(ProcessLocal::new(Mutex::new(Some(Box::pin(future)))))
    }
}

#[pymethods]
impl Pending {
    /// Returns the result if it is ready. Otherwise returns `None`, and another thread later calls `wake`.
    fn poll(&self, py: Python<'_>, wake: Py<PyAny>) -> PyResult<Option<Py<PyAny>>> {
        let future = self.0.get()?;
        let waker = Waker::from(Arc::new(PythonWaker(Mutex::new(Some((wake, wake_sender(py)?))))));
        let poll = callback::detach_interruptible(py, || {
            let mut future = future.lock().unwrap_or_else(PoisonError::into_inner);
            let poll = future.as_mut().map(|future| future.as_mut().poll(&mut Context::from_waker(&waker)));
            if let Some(Poll::Ready(_)) = &poll {
                *future = None;
            }
            poll
        })?;
        match poll {
            Some(Poll::Ready(result)) => result.map(Some),
            Some(Poll::Pending) => Ok(None),
            None => Err(PyRuntimeError::new_err("future polled after completion")),
        }
    }
}

type WakeSender = mpsc::Sender<Py<PyAny>>;

/// A waker that calls a Python function at most once.
struct PythonWaker(Mutex<Option<(Py<PyAny>, WakeSender)>>);

impl Wake for PythonWaker {
    fn wake(self: Arc<Self>) {
        // The committing thread must not wait for the GIL, so the wake thread makes the call.
        if let Some((function, tx)) = self.0.lock().unwrap_or_else(PoisonError::into_inner).take() {
            let _ = tx.send(function);
        }
    }
}

/// Returns the channel to the wake thread, spawning the thread on first use in each process.
///
/// The mutex is locked only while the GIL is held. `os.fork` also holds the GIL, so a child never inherits
/// the mutex in a locked state.
fn wake_sender(_: Python<'_>) -> io::Result<WakeSender> {
    static SENDER: Mutex<Option<ProcessLocal<WakeSender>>> = Mutex::new(None);
    let mut cached = SENDER.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(tx) = cached.as_ref().and_then(ProcessLocal::try_get) {
        return Ok(tx.clone());
    }
    let (tx, rx) = mpsc::channel::<Py<PyAny>>();
    let run = move || {
        for function in rx {
            // Errors are ignored because the event loop may have been closed.
            Python::try_attach(|py| function.call0(py).map(drop));
        }
    };
    thread::Builder::new().name("stratalog-wake".to_owned()).spawn(run)?;
    *cached = Some(ProcessLocal::new(tx.clone()));
    Ok(tx)
}
