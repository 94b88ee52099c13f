//! Limits and times out the connections of one listener.
//!
//! A connection is *anonymous* until it makes an authorized request, and *established* after that. The two
//! kinds have separate limits. A new connection replaces an anonymous one if necessary, so peers without a
//! token can neither displace established clients nor keep new clients and health checks out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use stratalog_proto::status::overloaded;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tracing::warn;

use super::PROGRESS_BYTES;
use crate::limits::Pool;
use crate::state::State;
use crate::telemetry::metrics::GaugeGuard;
use crate::throttle::Throttle;

/// The maximum number of connections of each kind.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    pub(super) anonymous: usize,
    pub(super) established: usize,
}

/// The open connections of one listener.
pub(super) struct Peers {
    state: Arc<State>,
    capacity: Capacity,
    table: Mutex<Table>,
    anonymous_removed: Notify,
    warnings: Throttle,
}

#[derive(Default)]
struct Table {
    anonymous: BTreeMap<u64, Arc<Peer>>,
    established: BTreeMap<u64, Arc<Peer>>,
}

impl Peers {
    pub(super) fn new(state: Arc<State>, capacity: Capacity) -> Arc<Self> {
        let table = Default::default();
        let anonymous_removed = Default::default();
        let warnings = Default::default();
        Arc::new(Peers { state, capacity, table, anonymous_removed, warnings })
    }

    /// Adds an anonymous connection, after closing another one if the limit is reached.
    pub(super) async fn register(self: &Arc<Self>, address: SocketAddr) -> Registration {
        while let Some(victim) = self.anonymous_victim() {
            self.close(&victim, "too many connections have made no authorized request");
            self.anonymous_removed.notified().await;
        }
        let now = Instant::now();
        let activity =
            Activity { calls: 0, idle_since: now, unsent: BTreeMap::new(), sent: 0, progressed: now };
        let peer = Arc::new(Peer {
            id: next_id(),
            address,
            uploads: self.state.budget.connection_uploads(),
            established: CancellationToken::new(),
            closed: CancellationToken::new(),
            activity: activity.into(),
        });
        self.table.lock().anonymous.insert(peer.id, Arc::clone(&peer));
        // The metric counts gRPC connections, and only those can become established.
        let gauge = (self.capacity.established > 0).then(|| self.state.metrics.track_connection());
        Registration { peers: Arc::clone(self), peer, _gauge: gauge }
    }

    /// If the limit is reached, returns the oldest anonymous connection of the host that has the most.
    fn anonymous_victim(&self) -> Option<Arc<Peer>> {
        let table = self.table.lock();
        if table.anonymous.len() < self.capacity.anonymous {
            return None;
        }
        let mut hosts = HashMap::new();
        for peer in table.anonymous.values() {
            hosts.entry(peer.address.ip()).or_insert((0, peer)).0 += 1;
        }
        let (_, oldest) = hosts.into_values().max_by_key(|(count, oldest)| (*count, Reverse(oldest.id)))?;
        Some(Arc::clone(oldest))
    }

    /// Marks a connection as established. At the limit, it replaces the one that has been idle the longest.
    pub(super) fn establish(&self, peer: &Arc<Peer>) -> Result<(), Status> {
        let mut table = self.table.lock();
        if !table.anonymous.contains_key(&peer.id) {
            return Ok(());
        }
        if table.established.len() >= self.capacity.established {
            let idle =
                table.established.values().filter_map(|peer| Some((peer.idle_since()?, peer.id))).min();
            let idle = idle.filter(|(since, _)| since.elapsed() >= self.state.budget.grace_period());
            let Some(victim) = idle.and_then(|(_, id)| table.established.remove(&id)) else {
                self.warn(peer, "rejected a request because limits.max_connections is reached");
                return Err(overloaded("limits.max_connections is reached"));
            };
            self.close(&victim, "it is idle and limits.max_connections is reached");
        }
        table.anonymous.remove(&peer.id);
        table.established.insert(peer.id, Arc::clone(peer));
        peer.established.cancel();
        self.anonymous_removed.notify_one();
        Ok(())
    }

    /// Closes idle anonymous connections, and connections whose client does not read its responses. Hyper
    /// cannot reset a single stream that is blocked by flow control.
    pub(super) fn close_stalled(&self) {
        let is_expired = |since: Instant| since.elapsed() >= self.state.config.limits.client_timeout();
        let is_needed = |since| self.state.budget.is_needed(since);
        // Responses wait for each other on a connection, which is not the client's fault while it reads.
        let is_stalled = |activity: &Activity| {
            activity.unsent.values().any(|unsent| {
                is_needed(unsent.since.max(activity.progressed))
                    || is_expired(unsent.since) && (!unsent.may_pause || is_needed(unsent.since))
            })
        };
        let table = self.table.lock();
        for peer in table.anonymous.values().filter(|peer| peer.idle_since().is_some_and(is_expired)) {
            peer.closed.cancel();
        }
        for peer in table.anonymous.values().chain(table.established.values()) {
            if is_stalled(&peer.activity.lock()) {
                self.close(peer, "the client stopped reading a response");
            }
        }
    }

    fn close(&self, peer: &Peer, reason: &str) {
        if !peer.closed.is_cancelled() {
            peer.closed.cancel();
            self.warn(peer, &format!("closed a connection because {reason}"));
        }
    }

    pub(super) fn warn(&self, peer: &Peer, message: &str) {
        if let Some(suppressed) = self.warnings.admit() {
            warn!(peer = %peer.address, suppressed, "{message}");
        }
    }
}

/// Counts a connection toward the limits until dropped.
pub(super) struct Registration {
    pub(super) peers: Arc<Peers>,
    pub(super) peer: Arc<Peer>,
    _gauge: Option<GaugeGuard>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut table = self.peers.table.lock();
        table.established.remove(&self.peer.id);
        if table.anonymous.remove(&self.peer.id).is_some() {
            self.peers.anonymous_removed.notify_one();
        }
    }
}

/// The state of one connection, which is shared with its calls.
pub(super) struct Peer {
    id: u64,
    pub(super) address: SocketAddr,
    /// Limits the messages that the client is sending, or for which it has a place in the queue.
    pub(super) uploads: Pool,
    established: CancellationToken,
    closed: CancellationToken,
    activity: Mutex<Activity>,
}

struct Activity {
    calls: usize,
    /// The time at which the connection was accepted or its latest call ended.
    idle_since: Instant,
    unsent: BTreeMap<u64, Unsent>,
    /// The bytes of responses that have been written since `progressed`.
    sent: usize,
    /// The time at which the client had last read another [`PROGRESS_BYTES`].
    progressed: Instant,
}

/// A part of a response that hyper has not yet written to the socket.
struct Unsent {
    since: Instant,
    /// Indicates whether the client may leave it unread for as long as there is enough memory.
    may_pause: bool,
}

impl Peer {
    pub(super) fn is_established(&self) -> bool {
        self.established.is_cancelled()
    }

    /// Completes when the connection has made an authorized request.
    pub(super) fn established(&self) -> WaitForCancellationFutureOwned {
        self.established.clone().cancelled_owned()
    }

    /// Completes when the service decides to close the connection.
    pub(super) fn closed(&self) -> WaitForCancellationFutureOwned {
        self.closed.clone().cancelled_owned()
    }

    pub(super) fn calls(&self) -> usize {
        self.activity.lock().calls
    }

    fn idle_since(&self) -> Option<Instant> {
        let activity = self.activity.lock();
        (activity.calls == 0).then_some(activity.idle_since)
    }

    pub(super) fn track_call(self: &Arc<Self>) -> CallGuard {
        self.activity.lock().calls += 1;
        CallGuard(Arc::clone(self))
    }
}

/// Keeps a connection from being idle until dropped.
pub(super) struct CallGuard(Arc<Peer>);

impl CallGuard {
    pub(super) fn peer(&self) -> &Peer {
        &self.0
    }

    pub(super) fn track_unsent(&self, len: usize, may_pause: bool) -> UnsentGuard {
        let id = next_id();
        self.0.activity.lock().unsent.insert(id, Unsent { since: Instant::now(), may_pause });
        UnsentGuard { peer: Arc::clone(&self.0), id, len }
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.calls -= 1;
        activity.idle_since = Instant::now();
    }
}

/// Tracks an unsent response chunk until dropped, so that [`Peers::close_stalled`] can time it out.
pub(super) struct UnsentGuard {
    peer: Arc<Peer>,
    id: u64,
    len: usize,
}

impl Drop for UnsentGuard {
    fn drop(&mut self) {
        let mut activity = self.peer.activity.lock();
        activity.unsent.remove(&self.id);
        activity.sent += self.len;
        if activity.sent >= PROGRESS_BYTES {
            (activity.sent, activity.progressed) = (0, Instant::now());
        }
    }
}

fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}
