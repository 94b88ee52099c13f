//! A private tokio runtime, backpressure and fencing for network backends.
//!
//! This is a crate rather than a feature of `stratalog`, because Cargo unifies features across the workspace
//! and would then compile tokio for programs that use only a local log.

mod driver;
mod in_flight;
mod writer;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::{future, io, process, thread};

pub use driver::Activity;
use driver::Driver;
pub use in_flight::{InFlightLimit, Permit, Receipt};
use parking_lot::Mutex;
use stratalog::Error as LogError;
use stratalog::ingest::Result;
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task;
pub use writer::{Attempt, Writer};

/// Every batch in flight may have a waker that blocks, and each such waker occupies a thread.
const MAX_BLOCKING_THREADS: usize = 2_048;

/// A tokio runtime that can be blocked on, closed and dropped from any thread, including its own.
#[derive(Debug)]
pub struct Runtime {
    handle: Handle,
    driver: Arc<Driver>,
    /// The ID of the process whose callers may run the tasks, or `None` if there are worker threads. A forked
    /// child must not use its parent's connections.
    process: Option<u32>,
    /// `None` once closed.
    inner: Mutex<Option<Arc<Inner>>>,
}

/// Shuts down a runtime without blocking, once no thread is running its tasks.
#[derive(Debug)]
struct Inner(Option<tokio::runtime::Runtime>);

impl Drop for Inner {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(tokio::runtime::Runtime::shutdown_background);
    }
}

impl Runtime {
    /// Starts a runtime with `workers` worker threads, and at least one.
    ///
    /// # Errors
    /// Fails if the operating system cannot provide the required resources.
    pub fn with_workers(thread_name: &str, workers: usize) -> Result<Self> {
        Runtime::build(Builder::new_multi_thread().worker_threads(workers.max(1)), thread_name, None)
    }

    /// Starts a runtime whose tasks run on one thread at a time: a background thread, or one that is blocked
    /// in [`call`](Self::call). Its tasks must not block or use `block_in_place`.
    ///
    /// # Errors
    /// Fails if the operating system cannot provide the required resources.
    pub fn single_threaded(thread_name: &str) -> Result<Self> {
        let runtime = Runtime::build(&mut Builder::new_current_thread(), thread_name, Some(process::id()))?;
        let (driver, inner) = (Arc::clone(&runtime.driver), runtime.inner.lock().clone());
        let run = move || inner.iter().flat_map(|inner| &inner.0).for_each(|inner| driver.run(inner));
        thread::Builder::new().name(thread_name.to_owned()).spawn(run).map_err(start_error)?;
        Ok(runtime)
    }

    fn build(builder: &mut Builder, thread_name: &str, process: Option<u32>) -> Result<Self> {
        builder.max_blocking_threads(MAX_BLOCKING_THREADS).thread_name(thread_name).enable_all();
        let inner = builder.build().map_err(start_error)?;
        let (handle, inner) = (inner.handle().clone(), Mutex::new(Some(Arc::new(Inner(Some(inner))))));
        Ok(Runtime { handle, driver: Arc::default(), process, inner })
    }

    /// Keeps the tasks running while something waits for them by other means than this type's methods.
    pub fn keep_active(&self) -> Activity {
        self.driver.begin(false).0
    }

    /// Runs a task in the background until it completes or the runtime is closed.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxing avoids instantiating tokio's task machinery for every future type.
        let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
        drop(self.handle.spawn(task));
    }

    /// Runs `job` on the blocking pool, or on this thread if the pool has no thread and cannot start one. The
    /// receiver fails if the job panics or the runtime is closed first.
    pub fn spawn_blocking<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (tx, rx) = oneshot::channel();
        spawn_blocking(&self.handle, Box::new(move || drop(tx.send(job()))));
        rx
    }

    /// Runs a task on the runtime and blocks until it completes.
    ///
    /// # Errors
    /// Returns [`LogError::Closed`] if the runtime is closed first.
    pub fn run<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> Result<T> {
        self.check_open()?;
        let (tx, rx) = oneshot::channel();
        self.spawn(async move { drop(tx.send(task.await)) });
        self.wait(rx).map_err(|_| LogError::Closed.into())
    }

    /// Polls `future` to completion on the calling thread.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        let _activity = self.keep_active();
        // The caller may be a tokio task, whose cooperative budget is not refilled while it blocks.
        let wait = || pollster::block_on(task::unconstrained(future));
        // Wakers run on our own workers, which must hand off their other tasks before blocking.
        let is_worker = Handle::try_current().is_ok_and(|current| current.id() == self.handle.id());
        let can_hand_off = self.handle.runtime_flavor() == RuntimeFlavor::MultiThread;
        if is_worker && can_hand_off { task::block_in_place(wait) } else { wait() }
    }

    /// Calls `start`, which sends a request, and blocks on the future that it returns. If this is all that
    /// the runtime is being used for, the calling thread runs the tasks meanwhile.
    ///
    /// # Errors
    /// Returns the error of `start` or of its future.
    pub fn call<T, F: Future<Output = Result<T>>>(&self, start: impl FnOnce() -> Result<F>) -> Result<T> {
        // Tokio does not allow one runtime to run inside another.
        let can_run = Handle::try_current().is_err_and(|error| error.is_missing_context())
            && self.process == Some(process::id());
        let (_activity, must_run) = self.driver.begin(can_run);
        let inner = must_run.then(|| self.inner.lock().clone()).flatten();
        let Some(Inner(Some(runtime))) = inner.as_deref() else {
            return pollster::block_on(task::unconstrained(start()?));
        };
        // A request on a connection that has closed since the last call would have an unknown outcome. The
        // first yield collects such events, and the second lets the tasks handle them.
        runtime.block_on(async {
            task::yield_now().await;
            task::yield_now().await;
        });
        runtime.block_on(start()?)
    }

    /// Wraps a future that a task completes, for an executor whose wakers may block or panic.
    pub fn export<F: Future + Unpin>(&self, mut inner: F) -> impl Future<Output = F::Output> + use<F> {
        let (handle, activity) = (self.handle.clone(), self.keep_active());
        future::poll_fn(move |context| {
            let _activity = &activity;
            let waker = PoolWaker { handle: handle.clone(), waker: context.waker().clone() };
            Pin::new(&mut inner).poll(&mut Context::from_waker(&Arc::new(waker).into()))
        })
    }

    /// Checks that the runtime is still running.
    ///
    /// # Errors
    /// Returns [`LogError::Closed`] otherwise.
    pub fn check_open(&self) -> Result<()> {
        if self.inner.lock().is_some() { Ok(()) } else { Err(LogError::Closed.into()) }
    }

    /// Cancels all tasks without waiting for them.
    pub fn close(&self) {
        let inner = self.inner.lock().take();
        drop(inner);
        self.driver.stop();
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        self.close();
    }
}

fn start_error(error: io::Error) -> LogError {
    LogError::Invalid(format!("failed to start the async runtime: {error}"))
}

fn spawn_blocking(handle: &Handle, job: Box<dyn FnOnce() + Send>) {
    let slot = Arc::new(Mutex::new(Some(job)));
    let run = move || {
        let job = slot.lock().take();
        job.into_iter().for_each(|job| job());
    };
    // Without a thread, tokio panics but leaves the closure queued.
    if catch_unwind(AssertUnwindSafe(|| handle.spawn_blocking(run.clone()))).is_err() {
        let _ = catch_unwind(AssertUnwindSafe(run));
    }
}

/// Calls a waker on the blocking pool.
struct PoolWaker {
    handle: Handle,
    waker: Waker,
}

impl Wake for PoolWaker {
    fn wake(self: Arc<Self>) {
        // A runtime that is shutting down drops the closure instead of calling it.
        struct WakeOnDrop(Waker);
        impl Drop for WakeOnDrop {
            fn drop(&mut self) {
                self.0.wake_by_ref();
            }
        }
        let waker = WakeOnDrop(self.waker.clone());
        spawn_blocking(&self.handle, Box::new(move || drop(waker)));
    }
}
