//! Keeps hyper from reading faster than calls are admitted or refused.
//!
//! hyper decodes all the input that it can get, and spawns a task for each call. Nothing accounts for a call's memory
//! until that task runs, and it can be far more than the input: one compressed byte adds a header of about a hundred.
//! hyper's own limits apply to one call or one connection, so values that bound the total would hinder real clients.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::{task, time};

use super::BoxFuture;
use super::peers::Peer;

/// An anonymous connection pauses after reading this much, because hyper keeps the buffers that a burst has grown.
const ANONYMOUS_BYTES: usize = 2 << 10;
/// Yielding would not suffice, because hyper reads again after each call that it has accepted.
const ANONYMOUS_PAUSE: Duration = Duration::from_millis(1);
/// An established connection yields after reading this much, so that its calls can account for their data or drop it.
const YIELD_BYTES: usize = 1 << 20;
/// Connections wait while the runtime's shared queue has more tasks than this. It takes the overflow of the workers' own
/// queues, so this bounds the calls that have not started. No worker is idle meanwhile.
const MAX_QUEUED_TASKS: usize = 256;
/// Only this many connections at the front of a line watch the backlog, because all of them would be a backlog themselves.
const FRONT_OF_LINE: usize = 32;

/// The connections of one listener that are waiting to read. An established one never waits behind an anonymous one.
#[derive(Clone)]
pub(super) struct Lines {
    anonymous: Arc<Semaphore>,
    established: Arc<Semaphore>,
}

impl Lines {
    pub(super) fn new() -> Self {
        let line = || Arc::new(Semaphore::new(FRONT_OF_LINE));
        Lines { anonymous: line(), established: line() }
    }
}

/// Decides when one connection may read.
pub(super) struct Pacer {
    lines: Lines,
    /// The bytes that have been read since the last pause or yield.
    received: usize,
    pause: Option<BoxFuture<()>>,
    turn: Option<task::JoinHandle<()>>,
}

impl Pacer {
    pub(super) fn new(lines: &Lines) -> Self {
        Pacer { lines: lines.clone(), received: 0, pause: None, turn: None }
    }

    /// Waits until the connection may read, and returns how many bytes. That is never zero.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>, peer: &Peer) -> Poll<usize> {
        let is_anonymous = !peer.is_established();
        if is_anonymous && self.received >= ANONYMOUS_BYTES {
            self.received = 0;
            // The first request of a real client ends the pause as soon as its headers have been checked.
            let pause = time::timeout(ANONYMOUS_PAUSE, peer.established());
            self.pause = Some(Box::pin(async { pause.await.unwrap_or(()) }));
        } else if self.received >= YIELD_BYTES {
            self.received = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }

        let line = if is_anonymous { &self.lines.anonymous } else { &self.lines.established };
        // Connections that passed a long line could keep the workers busy enough to starve it.
        if self.turn.is_none() && (has_backlog() || line.available_permits() == 0) {
            // This takes a task, because hyper stops polling for input if the peer does not read. The line must move on.
            self.turn = Some(task::spawn(wait_for_turn(Arc::clone(line))));
        }
        if let Some(turn) = &mut self.turn {
            // The task fails only if the runtime is shutting down.
            let _ = ready!(Pin::new(turn).poll(cx));
            self.turn = None;
        }
        Poll::Ready(if is_anonymous { ANONYMOUS_BYTES - self.received } else { usize::MAX })
    }

    pub(super) fn record_read(&mut self, bytes: usize) {
        self.received += bytes;
    }
}

fn has_backlog() -> bool {
    Handle::current().metrics().global_queue_depth() > MAX_QUEUED_TASKS
}

async fn wait_for_turn(line: Arc<Semaphore>) {
    let _place = line.acquire().await;
    while has_backlog() {
        task::yield_now().await;
    }
}
