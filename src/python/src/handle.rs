//! Selects the thread on which each call to a log runs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use pyo3::prelude::*;
use stratalog::ingest::{Feed, Ingest, PendingAppend, Subscriptions};
use stratalog::internal::{AppendOptions, Cancellation};
use stratalog::{Appended, Batch, StreamId};

use crate::callback::Interrupt;
use crate::errors::exception;
use crate::pending::Pending;
use crate::pool::{self, Pool};
use crate::stream::Stream;

const MAX_READ_THREADS: usize = 16;

/// A batch's first SeqId and record count.
pub(crate) type AppendedTuple = (u64, u64);

/// An open log and the state that its calls share.
pub(crate) struct Handle {
    pub(crate) ingest: Ingest,
    /// Runs the reads of asynchronous code.
    pub(crate) reads: Pool,
    /// The streams with inline subscriptions. An entry expires when the last one ends.
    inline: Mutex<HashMap<StreamId, Weak<Interrupt>>>,
    /// The results of `subscribe_all`, by ID. Dropping one waits for its callbacks, which need the GIL.
    subscriptions: Mutex<HashMap<String, Arc<Subscriptions>>>,
    /// The running feeds, for which the same holds.
    feeds: Mutex<Vec<Arc<Feed>>>,
}

impl Handle {
    pub(crate) fn new(ingest: Ingest) -> PyResult<Arc<Self>> {
        let reads = Pool::new(MAX_READ_THREADS)?;
        Ok(Arc::new(Handle {
            ingest,
            reads,
            inline: Mutex::default(),
            subscriptions: Mutex::default(),
            feeds: Mutex::default(),
        }))
    }

    pub(crate) fn subscriptions(&self) -> MutexGuard<'_, HashMap<String, Arc<Subscriptions>>> {
        self.subscriptions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn feeds(&self) -> MutexGuard<'_, Vec<Arc<Feed>>> {
        self.feeds.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the result of a call to `subscribe_all`, unless it has ended.
    pub(crate) fn find_subscriptions(&self, id: &str) -> stratalog::Result<Arc<Subscriptions>> {
        let ended =
            || stratalog::Error::Invalid("the subscriptions have ended; call subscribe_all again".into());
        self.subscriptions().get(id).cloned().ok_or_else(ended)
    }

    /// Ends a subscription of either kind. The caller must not hold the GIL.
    pub(crate) fn unsubscribe(&self, id: &str) -> stratalog::Result<()> {
        let Ok(subscriptions) = self.find_subscriptions(id) else {
            return self.ingest.unsubscribe(&id.into());
        };
        subscriptions.unsubscribe();
        self.subscriptions().remove(id);
        Ok(())
    }

    /// Drops the results of `subscribe_all` and the feeds, whose delivery has ended. The caller must not hold the GIL.
    pub(crate) fn release_subscriptions(&self) {
        let all = std::mem::take(&mut *self.subscriptions());
        drop(all);
        // Python may still refer to a feed, whose comparison may be in the store.
        let feeds = std::mem::take(&mut *self.feeds());
        feeds.iter().for_each(|feed| feed.unsubscribe());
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
        operation: impl FnOnce(&Handle) -> stratalog::Result<T> + Send + 'static,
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
        operation: impl FnOnce(&Handle) -> stratalog::Result<T> + Send + 'static,
    ) -> PyResult<T> {
        let Some(interrupt) = self.inline(stream) else { return self.run(py, operation) };
        let result = py.detach(|| self.refresh().and_then(|()| operation(self)));
        interrupt.check()?;
        result.map_err(exception)
    }

    /// Updates a read-only log with the writer's latest commits.
    pub(crate) fn refresh(&self) -> stratalog::Result<()> {
        match self.ingest.log() {
            Some(log) if !self.ingest.admin().is_nonblocking() => Ok(log.refresh().map(drop)?),
            _ => Ok(()),
        }
    }

    /// Starts an append without blocking. It is written after those of all earlier calls.
    pub(crate) fn submit(
        &self,
        py: Python<'_>,
        stream: Stream,
        batch: &Batch,
        options: &AppendOptions,
    ) -> Pending {
        let interrupt = self.inline(stream.0.id());
        let token = Cancellation::default();
        let pending =
            py.detach(|| token.scope(|| self.ingest.collection(stream.0).append_async((batch, options))));
        let mut append = CancelOnDrop { ingest: self.ingest.clone(), token: Some(token), pending };
        Pending::new(async move {
            let result = (&mut append.pending).await;
            append.token.take();
            interrupt.map_or(Ok(()), |interrupt| interrupt.check())?;
            result.map(appended_tuple).map_err(exception)
        })
    }
}

/// Abandons an append whose future is dropped, so that it cannot be written after the caller's next write.
struct CancelOnDrop {
    ingest: Ingest,
    /// The append's token, or `None` once it has ended.
    token: Option<Cancellation>,
    /// Dropped after the cancellation. Later writes would wait for a batch that is dropped but not cancelled.
    pending: PendingAppend,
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
    (appended.first_seq_id.0, appended.count.into())
}
