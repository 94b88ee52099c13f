//! A private tokio runtime and backpressure for network backends.
//!
//! This is a crate rather than a feature of `stratalog`, because Cargo unifies features across the workspace
//! and would then compile tokio for programs that use only a local log.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::Error as LogError;
use stratalog::backend::BackendInfo;
use stratalog::ingest::{Error, Result};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::{task, time};

/// Every batch in flight may have a waker that blocks, and each such waker occupies a thread.
const MAX_BLOCKING_THREADS: usize = 2_048;
/// Extra time on close, so that batches in flight can fail with their own timeout first.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// A tokio runtime that can be blocked on, closed and dropped from any thread, including its own.
#[derive(Debug)]
pub struct Runtime {
    handle: Handle,
    /// `None` once closed.
    inner: Mutex<Option<tokio::runtime::Runtime>>,
}

impl Runtime {
    /// Starts a runtime with `workers` worker threads, and at least one.
    ///
    /// # Errors
    /// Fails if the operating system cannot provide the required resources.
    pub fn new(thread_name: &str, workers: usize) -> Result<Self> {
        let inner = Builder::new_multi_thread()
            .worker_threads(workers.max(1))
            .max_blocking_threads(MAX_BLOCKING_THREADS)
            .thread_name(thread_name)
            .enable_all()
            .build()
            .map_err(|error| LogError::Invalid(format!("failed to start the async runtime: {error}")))?;
        Ok(Runtime { handle: inner.handle().clone(), inner: Mutex::new(Some(inner)) })
    }

    /// Runs a task in the background until it completes or the runtime is closed.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxing avoids instantiating tokio's task machinery for every future type.
        let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
        drop(self.handle.spawn(task));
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
        // The caller may be a tokio task, whose cooperative budget is not refilled while it blocks.
        let wait = || pollster::block_on(task::unconstrained(future));
        // Wakers run on our own workers, which must hand off their other tasks before blocking.
        let is_worker = Handle::try_current().is_ok_and(|current| current.id() == self.handle.id());
        if is_worker { task::block_in_place(wait) } else { wait() }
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
        if let Some(inner) = inner {
            inner.shutdown_background();
        }
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        self.close();
    }
}

/// Capacity reserved for one batch. It is released when the last clone is dropped.
pub type Permit = Arc<OwnedSemaphorePermit>;

/// A limit on the number and total size of batches in flight.
#[derive(Debug)]
pub struct InFlightLimit {
    /// Holds one permit per byte.
    semaphore: Arc<Semaphore>,
    max_bytes: u32,
    /// Charging every batch at least this much also bounds the number of batches.
    min_charge: u32,
    is_closing: AtomicBool,
    address: String,
    timeout: Duration,
}

impl InFlightLimit {
    /// Creates a limit. A batch larger than `max_bytes` is admitted when nothing else is in flight.
    #[must_use]
    pub fn new(backend: &BackendInfo, max_batches: u32, max_bytes: u32) -> Self {
        InFlightLimit {
            semaphore: Arc::new(Semaphore::new(max_bytes as usize)),
            max_bytes,
            min_charge: max_bytes.div_ceil(max_batches.max(1)),
            is_closing: AtomicBool::new(false),
            address: backend.address.clone(),
            timeout: backend.timeout,
        }
    }

    /// Reserves capacity for a batch of `bytes`, blocking for up to the backend's timeout.
    ///
    /// # Errors
    /// Returns [`LogError::QueueFull`] instead of blocking if `fail_if_full` is set, [`Error::Unreachable`]
    /// on timeout, and [`LogError::Closed`] once [`close`](Self::close) has been called.
    pub fn acquire(&self, runtime: &Runtime, bytes: usize, fail_if_full: bool) -> Result<Permit> {
        let check_open =
            || if self.is_closing.load(Ordering::SeqCst) { Err(LogError::Closed) } else { Ok(()) };
        check_open()?;
        let charge = u32::try_from(bytes).unwrap_or(u32::MAX).clamp(self.min_charge, self.max_bytes);
        let permit = match Arc::clone(&self.semaphore).try_acquire_many_owned(charge) {
            Ok(permit) => permit,
            Err(_) if fail_if_full => {
                let limit = u64::from(self.max_bytes);
                let queued_bytes = limit - self.semaphore.available_permits() as u64;
                return Err(LogError::QueueFull { queued_bytes, limit }.into());
            }
            Err(_) => self.wait_for(runtime, charge, self.timeout)?.ok_or_else(|| Error::Unreachable {
                address: self.address.clone(),
                reason: "timed out waiting for earlier batches".to_owned(),
            })?,
        };
        check_open()?;
        Ok(Arc::new(permit))
    }

    /// Rejects new batches and waits for those in flight.
    ///
    /// # Errors
    /// Returns [`Error::OutcomeUnknown`] on timeout.
    pub fn close(&self, runtime: &Runtime) -> Result<()> {
        self.is_closing.store(true, Ordering::SeqCst);
        match self.wait_for(runtime, self.max_bytes, self.timeout + CLOSE_GRACE) {
            Ok(None) => Err(Error::OutcomeUnknown {
                address: self.address.clone(),
                reason: "batches were still in flight".to_owned(),
            }),
            // An error means that an earlier call has already closed the runtime.
            Ok(Some(_)) | Err(_) => Ok(()),
        }
    }

    /// Returns `None` on timeout.
    fn wait_for(
        &self,
        runtime: &Runtime,
        bytes: u32,
        timeout: Duration,
    ) -> Result<Option<OwnedSemaphorePermit>> {
        let acquire = Arc::clone(&self.semaphore).acquire_many_owned(bytes);
        runtime.run(async move { time::timeout(timeout, acquire).await.ok()?.ok() })
    }
}
