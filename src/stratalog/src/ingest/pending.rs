//! The future returned by asynchronous submits.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use crate::error::{Error, Result};
use crate::log::Appended;
use crate::log::deferred::in_waker;
use crate::sync::thread::{self, Thread};

/// A batch in flight. Await it on any executor, or block with [`wait`](Self::wait).
///
/// This is the counterpart of a [stream's `PendingAppend`](crate::PendingAppend) for a collection, on any backend.
///
/// Dropping it cancels the batch only if `append_async` has yet to pass that to the backend. Otherwise the batch
/// still precedes this process's later writes to the collection.
/// It keeps the log open, even after the last handle is dropped. Its waker should only schedule a task, as
/// ordinary executors do. In a waker, a call that would wait for the log gets an error.
#[must_use = "a batch is not known to be committed until `wait` or `.await` succeeds"]
pub struct PendingAppend {
    future: Pin<Box<dyn Future<Output = Result<Appended>> + Send>>,
}

impl PendingAppend {
    /// Wraps a future that completes when the batch is committed.
    ///
    /// Wrap a tokio future in `tokio::task::unconstrained`. A task may call [`wait`](Self::wait), and its
    /// cooperative budget is not refilled while it blocks.
    #[doc(hidden)]
    pub fn new(future: impl Future<Output = Result<Appended>> + Send + 'static) -> Self {
        PendingAppend { future: Box::pin(future) }
    }

    /// Blocks until the batch is committed.
    ///
    /// # Errors
    /// Returns the error that prevented the commit. In a waker, this returns [`Error::OutcomeUnknown`] instead of
    /// blocking.
    pub fn wait(self) -> Result<Appended> {
        let mut future = self.future;
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut context = Context::from_waker(&waker);
        loop {
            match future.as_mut().poll(&mut context) {
                Poll::Ready(result) => return result,
                Poll::Pending if in_waker() => {
                    let reason = "a waker cannot wait for a commit; schedule the task instead of running it"
                        .to_owned();
                    return Err(Error::OutcomeUnknown { address: "the log".to_owned(), reason });
                }
                Poll::Pending => thread::park(),
            }
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl Future for PendingAppend {
    type Output = Result<Appended>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.future.as_mut().poll(context)
    }
}

impl fmt::Debug for PendingAppend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingAppend").finish_non_exhaustive()
    }
}
