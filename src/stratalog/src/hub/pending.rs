//! A batch that was submitted through a hub.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::Hub;
use crate::error::Result;
use crate::ids::StreamId;
use crate::log::{Appended, PendingAppend};

/// A batch on its way: [`wait`](Self::wait) or await it. Either returns after the batch is committed and
/// the inline subscriptions of its stream were called with it, on the thread that waits or polls.
///
/// Dropping it does not take the batch back. It is a handle on its hub.
#[must_use = "a batch is committed only when `wait` or `.await` says so"]
pub struct PendingDelivery {
    pub(super) pending: PendingAppend,
    pub(super) hub: Hub,
    pub(super) stream: StreamId,
}

impl PendingDelivery {
    /// Blocks until the batch is committed and delivered inline.
    ///
    /// # Errors
    /// As [`PendingAppend::wait`].
    pub fn wait(self) -> Result<Appended> {
        self.pending.wait().inspect(|appended| deliver(&self.hub, self.stream, appended))
    }

    /// The numbers the batch will have if it is committed.
    #[must_use]
    pub fn tentative(&self) -> Appended {
        self.pending.tentative()
    }
}

impl Future for PendingDelivery {
    type Output = Result<Appended>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = Pin::new(&mut self.pending).poll(context);
        if let Poll::Ready(Ok(appended)) = &outcome {
            deliver(&self.hub, self.stream, appended);
        }
        outcome
    }
}

fn deliver(hub: &Hub, stream: StreamId, appended: &Appended) {
    if let Some(last) = appended.last_seq_id() {
        hub.deliver(stream, last);
    }
}

impl fmt::Debug for PendingDelivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pending.fmt(f)
    }
}
