//! A connection pool that follows the primary across failovers.
//!
//! PostgreSQL increments its timeline on each promotion. If several hosts claim to be the primary, the pool
//! picks the highest timeline, and it never returns to a lower one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{self, Instant};

use crate::failure::Failure;
use crate::session::{ConnectConfig, Session};

/// The timeout for connecting to one host. A hung server accepts connections but never responds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The time that other hosts have to report a newer timeline after the first primary responds.
const DISCOVERY_GRACE: Duration = Duration::from_millis(200);

pub(crate) struct Pool {
    pub(crate) config: Arc<ConnectConfig>,
    capacity: usize,
    semaphore: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    idle: Vec<Session>,
    /// The highest timeline seen so far.
    timeline: u32,
    /// The host index of the last known primary.
    primary: Option<usize>,
    /// Incremented when a connection is lost. Sessions from earlier generations are not reused.
    generation: u64,
    /// The total number of connections opened.
    opened: u64,
}

/// A session checked out of the pool. Dropping it instead of releasing it closes the connection.
pub(crate) struct PooledSession {
    pub(crate) session: Session,
    generation: u64,
    _permit: OwnedSemaphorePermit,
}

/// A snapshot of the pool's counters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PoolStats {
    pub(crate) timeline: u32,
    pub(crate) in_use: usize,
    pub(crate) opened: u64,
    pub(crate) lost: u64,
    /// The host index of the last known primary.
    pub(crate) primary: Option<usize>,
}

impl Pool {
    pub(crate) fn new(config: ConnectConfig, capacity: usize) -> Self {
        let semaphore = Arc::new(Semaphore::new(capacity));
        Pool { config: Arc::new(config), capacity, semaphore, state: Mutex::default() }
    }

    /// Returns an idle session or opens a new one, waiting if the pool is at capacity.
    pub(crate) async fn acquire(&self) -> Result<PooledSession, Failure> {
        let permit = Arc::clone(&self.semaphore).acquire_owned().await;
        let permit = permit.map_err(|_| Failure::Fatal(stratalog::Error::Closed.into()))?;
        let generation = {
            let mut state = self.state.lock();
            while let Some(session) = state.idle.pop() {
                if !session.is_closed() {
                    return Ok(PooledSession { session, generation: state.generation, _permit: permit });
                }
            }
            state.generation
        };
        let session = self.connect().await?;
        Ok(PooledSession { session, generation, _permit: permit })
    }

    /// Returns a healthy session to the pool.
    pub(crate) fn release(&self, pooled: PooledSession) {
        let mut state = self.state.lock();
        if pooled.generation == state.generation && pooled.session.timeline == state.timeline {
            state.idle.push(pooled.session);
        }
    }

    /// Closes a failed session and retires the rest of its generation, which has probably failed too.
    pub(crate) fn discard(&self, pooled: PooledSession) {
        let mut state = self.state.lock();
        if pooled.generation == state.generation {
            state.generation += 1;
            state.primary = None;
            state.idle.clear();
        }
    }

    /// Closes the idle sessions and makes further calls to `acquire` fail.
    pub(crate) fn close(&self) {
        self.semaphore.close();
        self.state.lock().idle.clear();
    }

    pub(crate) fn stats(&self) -> PoolStats {
        let (state, in_use) = (self.state.lock(), self.capacity - self.semaphore.available_permits());
        let State { timeline, primary, generation, opened, .. } = *state;
        PoolStats { timeline, in_use, opened, lost: generation, primary }
    }

    /// Connects to the last known primary, or probes all hosts concurrently if that fails.
    async fn connect(&self) -> Result<Session, Failure> {
        let primary = self.state.lock().primary;
        if let Some(primary) = primary
            && let Ok(session) = connect(Arc::clone(&self.config), primary).await
            && let Ok(session) = self.accept(session, primary)
        {
            return Ok(session);
        }
        let mut probes = JoinSet::new();
        for host in 0..self.config.address.hosts.len() {
            let config = Arc::clone(&self.config);
            probes.spawn(async move { (host, connect(config, host).await) });
        }
        let (mut reasons, mut fatal_errors) = (Vec::new(), Vec::new());
        let (mut newest, mut deadline) = (None::<(Session, usize)>, None);
        while let Some(probe) = join_next_before(&mut probes, deadline).await {
            let Ok((host, result)) = probe else { continue };
            match result {
                Ok(session) => {
                    // This may be a deposed primary that has not noticed the failover yet.
                    deadline.get_or_insert(Instant::now() + DISCOVERY_GRACE);
                    if newest.as_ref().is_none_or(|(newest, _)| session.timeline > newest.timeline) {
                        newest = Some((session, host));
                    }
                }
                Err(Failure::Fatal(error)) => fatal_errors.push(error),
                Err(Failure::Transient(reason) | Failure::Indeterminate(reason)) => {
                    reasons.push(format!("{}: {reason}", self.config.address.host(host)));
                }
            }
        }
        if let Some((session, host)) = newest {
            return self.accept(session, host);
        }
        // A misconfigured host is fatal only on the first connection, and only if no other host could become
        // the primary.
        let has_connected = self.state.lock().opened > 0;
        match fatal_errors.into_iter().next() {
            Some(fatal) if reasons.is_empty() && !has_connected => Err(Failure::Fatal(fatal)),
            fatal => {
                reasons.extend(fatal.map(|error| error.to_string()));
                Err(Failure::Transient(format!("no primary is available ({})", reasons.join("; "))))
            }
        }
    }

    /// Records `host` as the primary, unless a newer timeline has already been seen.
    fn accept(&self, session: Session, host: usize) -> Result<Session, Failure> {
        let mut state = self.state.lock();
        if session.timeline < state.timeline {
            return Err(Failure::Transient("the only reachable primary has been deposed".to_owned()));
        }
        if session.timeline > state.timeline {
            state.idle.clear();
        }
        (state.timeline, state.primary) = (session.timeline, Some(host));
        state.opened += 1;
        Ok(session)
    }
}

/// Waits for the next task. Returns `None` if none remain or the deadline expires.
async fn join_next_before<T: 'static>(
    tasks: &mut JoinSet<T>,
    deadline: Option<Instant>,
) -> Option<Result<T, JoinError>> {
    match deadline {
        Some(deadline) => time::timeout_at(deadline, tasks.join_next()).await.ok()?,
        None => tasks.join_next().await,
    }
}

async fn connect(config: Arc<ConnectConfig>, host: usize) -> Result<Session, Failure> {
    let result = time::timeout(CONNECT_TIMEOUT, Session::connect(&config, host)).await;
    result.unwrap_or_else(|_| Err(Failure::Transient(format!("timed out after {CONNECT_TIMEOUT:?}"))))
}
