//! A submitted batch that is waited for later.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use super::error::Result;
use crate::log::Appended;
use crate::sync::thread::{self, Thread};

/// A submitted batch on its way: its numbers, once it is committed.
///
/// A `Future` for any executor; or [`wait`](Self::wait) for it in a thread. Dropping it does not take the
/// batch back. It keeps the directory locked after the last handle of the log went. Its waker may call the log,
/// close it, and wait for either.
#[must_use = "a batch is committed only when `wait` or `.await` says so"]
pub struct PendingSubmit {
    outcome: Pin<Box<dyn Future<Output = Result<Appended>> + Send>>,
}

impl PendingSubmit {
    /// What `outcome` comes to.
    pub fn new(outcome: impl Future<Output = Result<Appended>> + Send + 'static) -> Self {
        PendingSubmit { outcome: Box::pin(outcome) }
    }

    /// Blocks until the batch is committed.
    ///
    /// # Errors
    /// Why it is not.
    pub fn wait(mut self) -> Result<Appended> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut context = Context::from_waker(&waker);
        loop {
            match self.outcome.as_mut().poll(&mut context) {
                Poll::Ready(outcome) => return outcome,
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

impl Future for PendingSubmit {
    type Output = Result<Appended>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.outcome.as_mut().poll(context)
    }
}

impl fmt::Debug for PendingSubmit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingSubmit").finish_non_exhaustive()
    }
}
