//! Keeps hyper from reading anonymous connections faster than their calls are admitted or refused.
//!
//! hyper decodes all the input that it can get, and spawns a task for each call. Nothing accounts for a call's memory
//! until that task runs, and it can be far more than the input: one compressed byte adds a header of about a hundred.
//! hyper's own limits apply to one call or one connection, so values that bound the total would hinder real clients.
//!
//! An established connection never waits for the backlog of tasks, because honest work can keep that full indefinitely.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::{task, time};

use super::peers::Peer;

/// An anonymous connection pauses after reading this much, because hyper keeps the buffers that a burst has grown.
const ANONYMOUS_BYTES: usize = 2 << 10;
/// Yielding would not suffice, because hyper reads again after each call that it has accepted.
const ANONYMOUS_PAUSE: Duration = Duration::from_millis(1);
/// An established connection yields after reading this much, so that its calls can account for their data or drop it.
const YIELD_BYTES: usize = 1 << 20;
/// A pause lasts while the runtime's shared queue has more tasks than this. It takes the overflow of the workers' own
/// queues, so this bounds the calls that have not started. No worker is idle meanwhile.
const MAX_QUEUED_TASKS: usize = 256;
/// Only this many connections at the front of the line watch the backlog, because all of them would be a backlog themselves.
const FRONT_OF_LINE: usize = 32;
/// A connection leaves the front of the line after this long, even if there is still a backlog. A health checker stays
/// anonymous, and a busy service would otherwise starve it. The whole line gains at most 256 KiB per second from this.
const MAX_WAIT_AT_FRONT: Duration = Duration::from_millis(250);

/// The anonymous connections of one listener that are waiting to read.
#[derive(Clone)]
pub(super) struct Line(Arc<Semaphore>);

impl Line {
    pub(super) fn new() -> Self {
        Line(Arc::new(Semaphore::new(FRONT_OF_LINE)))
    }

    async fn wait(self) {
        time::sleep(ANONYMOUS_PAUSE).await;
        let _place = self.0.acquire().await;
        let deadline = Instant::now() + MAX_WAIT_AT_FRONT;
        while has_backlog() && Instant::now() < deadline {
            task::yield_now().await;
        }
    }
}

/// Decides when one connection may read.
pub(super) struct Pacer {
    line: Line,
    /// The bytes that have been read since the last pause or yield.
    received: usize,
    pause: Option<task::JoinHandle<()>>,
}

impl Pacer {
    pub(super) fn new(line: &Line) -> Self {
        Pacer { line: line.clone(), received: 0, pause: None }
    }

    /// Waits until the connection may read, and returns how many bytes. That is never zero.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>, peer: &Peer) -> Poll<usize> {
        let is_anonymous = !peer.is_established();
        if is_anonymous && self.received >= ANONYMOUS_BYTES {
            self.received = 0;
            let (line, established) = (self.line.clone(), peer.established());
            // This takes a task, because hyper stops polling for input if the peer does not read. The line must move on.
            self.pause = Some(task::spawn(async move {
                tokio::select! {
                    () = line.wait() => {}
                    // The first request of a real client ends the pause as soon as its headers have been checked.
                    () = established => {}
                }
            }));
        } else if self.received >= YIELD_BYTES {
            self.received = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(pause) = &mut self.pause {
            // The task fails only if the runtime is shutting down.
            let _ = ready!(Pin::new(pause).poll(cx));
            self.pause = None;
        }
        Poll::Ready(if is_anonymous { ANONYMOUS_BYTES - self.received } else { usize::MAX })
    }

    pub(super) fn record_read(&mut self, bytes: usize) {
        self.received += bytes;
    }
}

impl Drop for Pacer {
    fn drop(&mut self) {
        // Otherwise a peer could lengthen the line without a bound by reconnecting.
        if let Some(pause) = &self.pause {
            pause.abort();
        }
    }
}

fn has_backlog() -> bool {
    Handle::current().metrics().global_queue_depth() > MAX_QUEUED_TASKS
}
