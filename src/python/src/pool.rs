//! Background threads, which keep blocking calls off the event loop and let the main thread handle signals.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use stratalog::Error;
use stratalog::internal::Cancellation;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

use crate::errors::{exception, new_exception};
use crate::process::ProcessLocal;
use crate::{callback, interpreter};

/// The longest time that a blocking call delays a signal handler.
pub(crate) const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A pool that starts threads on demand and stops them when they are idle. Jobs start in order.
#[derive(Clone)]
pub(crate) struct Pool {
    handle: Handle,
    _owner: Arc<Owner>,
}

type Call<T> = Box<dyn FnOnce() -> T + Send>;

struct Owner(Option<Runtime>);

impl Drop for Owner {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Pool {
    pub(crate) fn new(max_threads: usize) -> PyResult<Pool> {
        let mut builder = Builder::new_current_thread();
        // The threads may run Python code, which expects the usual stack size of a POSIX thread.
        builder.max_blocking_threads(max_threads).thread_name("stratalog-py").thread_stack_size(8 << 20);
        let runtime = builder.build()?;
        Ok(Pool { handle: runtime.handle().clone(), _owner: Arc::new(Owner(Some(runtime))) })
    }

    /// Queues a job whose result is not needed. If the pool has no thread and cannot start one, the job runs
    /// on the calling thread.
    pub(crate) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        // Boxing avoids instantiating tokio's task machinery for every closure.
        if let Err(Some(job)) = self.try_spawn(Box::new(job)) {
            job();
        }
    }

    /// Queues a job and returns a future for its result, which is an error if no thread can be started.
    pub(crate) fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Job<T> {
        Job(self.try_spawn(Box::new(job)).ok())
    }

    /// Returns the job if there is no thread for it. tokio panics in that case, but leaves the job queued.
    fn try_spawn<T: Send + 'static>(&self, job: Call<T>) -> Result<JoinHandle<Option<T>>, Option<Call<T>>> {
        let slot = Arc::new(Mutex::new(Some(job)));
        let queued = Arc::clone(&slot);
        let mut job = slot.lock().unwrap_or_else(PoisonError::into_inner);
        let run = move || {
            let job = queued.lock().unwrap_or_else(PoisonError::into_inner).take();
            job.map(|job| job())
        };
        catch_unwind(AssertUnwindSafe(|| self.handle.spawn_blocking(run))).map_err(|_| job.take())
    }
}

/// The result of a job. Dropping it cancels the job, unless it has started.
pub(crate) struct Job<T>(Option<JoinHandle<Option<T>>>);

impl<T> Future for Job<T> {
    type Output = PyResult<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<PyResult<T>> {
        let Some(job) = &mut self.0 else {
            return Poll::Ready(Err(PyRuntimeError::new_err("can't start new thread")));
        };
        Pin::new(job).poll(context).map(|result| match result {
            Ok(Some(output)) => Ok(output),
            Err(error) if error.is_panic() => Err(panicked()),
            _ => Err(exception(Error::Closed)),
        })
    }
}

impl<T> Drop for Job<T> {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

/// A pool that is created on first use in each process.
pub(crate) struct StaticPool {
    max_threads: usize,
    pool: Mutex<Option<ProcessLocal<Pool>>>,
}

impl StaticPool {
    pub(crate) const fn new(max_threads: usize) -> Self {
        StaticPool { max_threads, pool: Mutex::new(None) }
    }

    /// Returns the pool. `os.fork` also needs the GIL, so a child never inherits a locked mutex.
    pub(crate) fn get(&self, _: Python<'_>) -> PyResult<Pool> {
        let mut cached = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        match cached.as_ref().and_then(ProcessLocal::try_get) {
            Some(pool) => Ok(pool.clone()),
            None => cached.insert(ProcessLocal::new(Pool::new(self.max_threads)?)).get().cloned(),
        }
    }
}

/// Runs a call that may block for a long time, with the GIL released.
///
/// If a signal handler raises an exception, this returns it and the call finishes in the background.
pub(crate) fn interruptible<T: Send + 'static>(
    py: Python<'_>,
    call: impl FnOnce() -> T + Send + 'static,
) -> PyResult<T> {
    with_timeout(py, None, call)?.ok_or_else(panicked)
}

/// Like [`interruptible`], but returns `None` if the call is still running after `timeout`.
pub(crate) fn with_timeout<T: Send + 'static>(
    py: Python<'_>,
    timeout: Option<Duration>,
    call: impl FnOnce() -> T + Send + 'static,
) -> PyResult<Option<T>> {
    static CALLS: StaticPool = StaticPool::new(512);

    // The hub avoids deadlocks by recognizing the threads that are in a callback.
    if callback::is_in_callback() || (timeout.is_none() && !interpreter::is_main_thread()) {
        return Ok(Some(py.detach(call)));
    }
    let (tx, rx) = mpsc::sync_channel(1);
    let cancellation = Cancellation::default();
    let start = Instant::now();
    let token = cancellation.clone();
    let pool = CALLS.get(py)?;
    py.detach(move || {
        pool.spawn(move || drop(tx.send(token.scope(call))));
        loop {
            match rx.recv_timeout(SIGNAL_CHECK_INTERVAL) {
                Ok(output) => return Ok(Some(output)),
                Err(RecvTimeoutError::Disconnected) => return Err(panicked()),
                Err(RecvTimeoutError::Timeout) => {}
            }
            if let Some(Err(error)) = Python::try_attach(|py| py.check_signals()) {
                cancellation.cancel();
                return Err(error);
            }
            if timeout.is_some_and(|timeout| start.elapsed() >= timeout) {
                return Ok(None);
            }
        }
    })
}

fn panicked() -> PyErr {
    new_exception("InternalError", "a background thread panicked".to_owned(), &[])
}
