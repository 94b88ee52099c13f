//! Selects the thread on which each call to a log runs.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, Weak, mpsc};

use pyo3::prelude::*;
use stratalog::backend::AppendOptions;
use stratalog::ingest::{self, Cancellation, Error, Ingest};
use stratalog::{Appended, Error as LogError, StreamId};

use crate::batch::Batch;
use crate::callback::Interrupt;
use crate::errors::exception;
use crate::pending::Pending;
use crate::pool::{self, Pool};
use crate::store::Stream;

const MAX_POLL_THREADS: usize = 16;

/// A batch's first SeqId, first log offset and record count.
pub(crate) type AppendedTuple = (u64, u64, u64);

/// An open log and the state that its calls share.
pub(crate) struct Handle {
    pub(crate) ingest: Ingest,
    /// A single thread that submits the asynchronous appends that may block, in the order of the calls.
    pub(crate) queue: Pool,
    /// Counts the appends in `queue`, each of which holds a clone.
    queued: Arc<()>,
    /// Polls the futures that may read from storage or run inline callbacks.
    pub(crate) polls: Pool,
    /// The streams with inline subscriptions. An entry expires when the last one ends.
    inline: Mutex<HashMap<StreamId, Weak<Interrupt>>>,
}

impl Handle {
    pub(crate) fn new(ingest: Ingest) -> PyResult<Arc<Self>> {
        Ok(Arc::new(Handle {
            ingest,
            queue: Pool::new(1)?,
            queued: Arc::default(),
            polls: Pool::new(MAX_POLL_THREADS)?,
            inline: Mutex::default(),
        }))
    }

    /// Marks `stream` as having an inline subscription for as long as the result is alive.
    pub(crate) fn add_inline(&self, stream: StreamId) -> Arc<Interrupt> {
        let mut inline = self.inline.lock().unwrap_or_else(PoisonError::into_inner);
        if inline.len() == inline.capacity() {
            inline.retain(|_, interrupt| interrupt.strong_count() > 0);
        }
        let interrupt = inline.get(&stream).and_then(Weak::upgrade).unwrap_or_default();
        inline.insert(stream, Arc::downgrade(&interrupt));
        interrupt
    }

    fn inline(&self, stream: StreamId) -> Option<Arc<Interrupt>> {
        self.inline.lock().unwrap_or_else(PoisonError::into_inner).get(&stream)?.upgrade()
    }

    /// Runs `operation` with the GIL released. Signals can interrupt it if the log is remote.
    pub(crate) fn run<T: Send + 'static>(
        self: &Arc<Self>,
        py: Python<'_>,
        operation: impl FnOnce(&Handle) -> ingest::Result<T> + Send + 'static,
    ) -> PyResult<T> {
        let result = if self.ingest.log().is_some() {
            py.detach(|| self.refresh().and_then(|()| operation(self)))
        } else {
            let this = Arc::clone(self);
            pool::interruptible(py, move || operation(&this)).inspect_err(|_| self.ingest.admin().fence())?
        };
        result.map_err(exception)
    }

    /// Like [`run`](Self::run), for an operation that runs the inline callbacks of `stream` on this thread.
    pub(crate) fn run_delivering<T: Send + 'static>(
        self: &Arc<Self>,
        py: Python<'_>,
        stream: StreamId,
        operation: impl FnOnce(&Handle) -> ingest::Result<T> + Send + 'static,
    ) -> PyResult<T> {
        let Some(interrupt) = self.inline(stream) else { return self.run(py, operation) };
        let result = py.detach(|| self.refresh().and_then(|()| operation(self)));
        interrupt.check()?;
        result.map_err(exception)
    }

    /// Updates a read-only log with the writer's latest commits.
    pub(crate) fn refresh(&self) -> ingest::Result<()> {
        match self.ingest.log() {
            Some(log) if !self.ingest.admin().is_nonblocking() => Ok(log.refresh().map(drop)?),
            _ => Ok(()),
        }
    }

    /// Starts an append without blocking. It is written after those of all earlier calls.
    pub(crate) fn submit(
        self: &Arc<Self>,
        py: Python<'_>,
        stream: Stream,
        batch: &Batch,
        options: AppendOptions,
    ) -> Pending {
        let (id, this, batch) = (stream.0.id(), Arc::clone(self), Arc::clone(&batch.0));
        let submit =
            move |options: AppendOptions| this.ingest.collection(&stream.0).submit((&*batch, &options));
        let is_first = self.ingest.admin().is_nonblocking() && Arc::strong_count(&self.queued) == 1;
        match is_first.then(|| py.detach(|| submit(AppendOptions { fail_if_full: true, ..options.clone() })))
        {
            None | Some(Err(Error::Log(LogError::QueueFull { .. }))) => {
                let (queued, token) = (Arc::clone(&self.queued), Cancellation::default());
                let guard = CancelOnDrop { ingest: self.ingest.clone(), token: Some(token.clone()) };
                let job = self.queue.run(move || {
                    let _queued = queued;
                    token.scope(|| submit(options))
                });
                self.complete(id, job, Some(guard))
            }
            Some(submitted) => self.complete(id, std::future::ready(Ok(submitted)), None),
        }
    }

    /// Returns a function that blocks until the asynchronous appends started so far have reached the log's
    /// own queue, where its barriers cover them.
    pub(crate) fn queue_barrier(&self) -> impl FnOnce() + Send + use<> {
        let (tx, rx) = mpsc::channel::<()>();
        if Arc::strong_count(&self.queued) > 1 {
            self.queue.spawn(move || drop(tx));
        }
        move || rx.recv().unwrap_or_default()
    }

    fn complete(
        self: &Arc<Self>,
        stream: StreamId,
        submitted: impl Future<Output = PyResult<ingest::Result<ingest::PendingSubmit>>> + Send + 'static,
        guard: Option<CancelOnDrop>,
    ) -> Pending {
        let (polls, interrupt) = (self.polls.clone(), self.inline(stream));
        let commit = async move {
            let pending = submitted.await?.map_err(exception)?;
            let result = match interrupt {
                Some(interrupt) => {
                    let result = polls.drive(pending).await?;
                    interrupt.check()?;
                    result
                }
                None => pending.await,
            };
            result.map(appended_tuple).map_err(exception)
        };
        Pending::new(async move {
            // The guard is dropped first. Later writes would wait for a batch that is dropped but not
            // cancelled.
            let commit = pin!(commit);
            let guard = guard;
            let result = commit.await;
            guard.into_iter().for_each(CancelOnDrop::disarm);
            result
        })
    }
}

/// Abandons an append whose future is dropped, so that it cannot be written after the caller's next write.
struct CancelOnDrop {
    ingest: Ingest,
    token: Option<Cancellation>,
}

impl CancelOnDrop {
    fn disarm(mut self) {
        self.token = None;
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(token) = &self.token {
            token.cancel();
            self.ingest.admin().fence();
        }
    }
}

pub(crate) fn appended_tuple(appended: Appended) -> AppendedTuple {
    (appended.first_seq_id.0, appended.first_log_offset.0, appended.count.into())
}
