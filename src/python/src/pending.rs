//! Lets an asyncio event loop poll Rust futures.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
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
pub(crate) struct Pending {
    future: ProcessLocal<Mutex<Option<BoxFuture>>>,
    listener: Arc<Listener>,
}

impl Pending {
    pub(crate) fn new<T: for<'py> IntoPyObject<'py>>(
        future: impl Future<Output = PyResult<T>> + Send + 'static,
    ) -> Self {
        let future: BoxFuture = Box::pin(async move {
            let output = future.await?;
            interpreter::attach(|py| output.into_py_any(py))
        });
        Pending { future: ProcessLocal::new(Mutex::new(Some(future))), listener: Arc::default() }
    }
}

#[pymethods]
impl Pending {
    /// Returns the result if it is ready. Otherwise returns `None`, and another thread later calls `wake`, or leaves that to
    /// `wakeups`.
    #[pyo3(signature = (wake, wakeups=None))]
    fn poll(
        &self,
        py: Python<'_>,
        wake: Py<PyAny>,
        wakeups: Option<&Wakeups>,
    ) -> PyResult<Option<Py<PyAny>>> {
        static WAKEUPS: StaticPool = StaticPool::new(1);

        let slot = self.future.get()?;
        let listener = Arc::downgrade(&self.listener);
        let queue = wakeups.map(|wakeups| (Arc::clone(&wakeups.due), Arc::downgrade(&wakeups.listener)));
        let waker = Waker::from(Arc::new(PythonWaker { listener, queue, pool: WAKEUPS.get(py)? }));
        self.listener.replace(py, Some(wake));
        let result = py.detach(|| {
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            let mut future =
                slot.take().ok_or_else(|| PyRuntimeError::new_err("the future has completed"))?;
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result.map(Some);
            }
            *slot = Some(future);
            Ok(None)
        });
        if !matches!(result, Ok(None)) {
            self.listener.replace(py, None);
        }
        result
    }

    /// Drops the future, which abandons its work.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let slot = self.future.get()?;
        self.listener.replace(py, None);
        py.detach(|| *slot.lock().unwrap_or_else(PoisonError::into_inner) = None);
        Ok(())
    }
}

/// The function to call when a future can make progress. Wakers do not own it, because threads without the GIL drop
/// them; see [`Function`](interpreter::Function).
#[derive(Default)]
struct Listener(Mutex<Option<Py<PyAny>>>);

impl Listener {
    fn replace(&self, _: Python<'_>, function: Option<Py<PyAny>>) -> Option<Py<PyAny>> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), function)
    }

    /// Calls the function, and then drops it unless it `stays` for further calls.
    fn call(listener: &Weak<Listener>, py: Python<'_>, stays: bool) -> PyResult<()> {
        let function = listener.upgrade().and_then(|listener| {
            let mut slot = listener.0.lock().unwrap_or_else(PoisonError::into_inner);
            if stays { slot.as_ref().map(|function| function.clone_ref(py)) } else { slot.take() }
        });
        function.map_or(Ok(()), |function| interpreter::call(function.bind(py), ()).map(drop))
    }
}

type Due = Arc<Mutex<Vec<Weak<Listener>>>>;

/// Collects the wake-ups of one event loop. Until the loop has run them, no other thread takes the GIL from it to add more.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Wakeups {
    due: Due,
    listener: Arc<Listener>,
}

#[pymethods]
impl Wakeups {
    /// Another thread calls `schedule` when the loop is to call `run`.
    #[new]
    fn new(schedule: Py<PyAny>) -> Self {
        Wakeups { due: Due::default(), listener: Arc::new(Listener(Mutex::new(Some(schedule)))) }
    }

    fn run(&self, py: Python<'_>) -> PyResult<()> {
        let due = std::mem::take(&mut *self.due.lock().unwrap_or_else(PoisonError::into_inner));
        // A signal's exception must not keep the other tasks from being woken.
        due.iter().map(|listener| Listener::call(listener, py, false)).fold(Ok(()), PyResult::and)
    }
}

/// A waker that calls its listener on a pool, because a committing thread must not wait for the GIL.
struct PythonWaker {
    listener: Weak<Listener>,
    /// The parts of its event loop's [`Wakeups`], if it has those.
    queue: Option<(Due, Weak<Listener>)>,
    pool: Pool,
}

impl Wake for PythonWaker {
    fn wake(self: Arc<Self>) {
        let mut listener = self.listener.clone();
        if let Some((due, of_loop)) = &self.queue {
            let mut due = due.lock().unwrap_or_else(PoisonError::into_inner);
            due.push(std::mem::replace(&mut listener, of_loop.clone()));
            if due.len() > 1 {
                return;
            }
        }
        let stays = self.queue.is_some();
        // The call fails only if the event loop or the interpreter has stopped.
        self.pool.spawn(move || _ = Python::try_attach(|py| drop(Listener::call(&listener, py, stays))));
    }
}
