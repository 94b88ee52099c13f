//! A connection pool that follows the primary across failovers.
//!
//! PostgreSQL increments its timeline on each promotion. If several hosts claim to be the primary, the pool
//! picks the highest timeline, and it never returns to a lower one of the same cluster.
//!
//! The pool limits server processes, not sockets. A process that is waiting for a standby outlives its
//! connection, so an abandoned request keeps its permit until the primary shows that it has finished. One
//! connection is reserved for that check.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{self, Instant};

use crate::address::Address;
use crate::commit::CommitCheck;
use crate::failure::{Failure, invalid};
use crate::options::PostgresOptions;
use crate::query::{Query, params};
use crate::session::{BusyProcess, ConnectConfig, Session};

/// The time that other hosts have to report a newer timeline after the first primary responds.
const DISCOVERY_GRACE: Duration = Duration::from_millis(200);
/// Replaces [`DISCOVERY_GRACE`] if the first primary belongs to a different cluster than the previous one.
const NEW_CLUSTER_GRACE: Duration = Duration::from_secs(10);
/// The interval at which the other hosts are tried while one is slow to respond.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// How long an unused connection stays open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);
/// Bounds the search for abandoned requests that have ended, even if requests have no deadline.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(60);

/// A process that is waiting for input exits as soon as it notices that its connection is closed.
const BUSY_PROCESSES: &str = "
    select pid from pg_stat_activity
    where pid = any($1) and pid <> pg_backend_pid() and usename = session_user and datname = current_database()
        and wait_event is distinct from 'ClientRead'";

pub(crate) struct Pool {
    pub(crate) config: Arc<ConnectConfig>,
    /// The number of connections available to requests.
    pub(crate) capacity: usize,
    request_timeout: Duration,
    semaphore: Arc<Semaphore>,
    state: Mutex<State>,
    maintenance: Once,
}

#[derive(Default)]
struct State {
    /// Each session with the time of its release. The newest is reused first, so that the surplus expires.
    idle: Vec<(Session, Instant)>,
    /// The server processes that may still be running an abandoned request.
    abandoned: Vec<(i32, OwnedSemaphorePermit)>,
    /// The host index of the last known primary.
    primary: Option<usize>,
    /// The cluster of the last session that was opened.
    cluster: Option<i64>,
    /// The outcome of the latest search for a primary, if it failed.
    last_failure: Option<Failure>,
    opened: u64,
    lost: u64,
}

/// A session checked out of the pool. Dropping it instead of releasing it closes the connection.
pub(crate) struct PooledSession {
    pub(crate) session: Session,
    slot: Slot,
}

/// A permit that is not returned on drop if its server process is still busy.
struct Slot {
    pool: Arc<Pool>,
    process: BusyProcess,
    permit: Option<OwnedSemaphorePermit>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(entry) = self.process.get().zip(self.permit.take()) {
            self.pool.state.lock().abandoned.push(entry);
        }
    }
}

/// A snapshot of the pool's counters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PoolStats {
    pub(crate) timeline: u32,
    /// Includes abandoned server processes.
    pub(crate) in_use: usize,
    pub(crate) opened: u64,
    pub(crate) lost: u64,
    /// The host index of the last known primary.
    pub(crate) primary: Option<usize>,
}

impl Pool {
    pub(crate) fn new(address: Address, options: &PostgresOptions) -> Arc<Self> {
        let capacity = options.connections - 1;
        Arc::new(Pool {
            config: Arc::new(ConnectConfig::new(address, options)),
            capacity,
            request_timeout: options.deadline,
            semaphore: Arc::new(Semaphore::new(capacity)),
            state: Mutex::default(),
            maintenance: Once::new(),
        })
    }

    /// Returns an idle session or opens a new one, waiting if the pool is at capacity.
    pub(crate) async fn acquire(self: &Arc<Self>) -> Result<PooledSession, Failure> {
        self.maintenance.call_once(|| drop(tokio::spawn(Arc::clone(self).maintain())));
        let permit = Arc::clone(&self.semaphore).acquire_owned().await;
        let permit = permit.map_err(|_| Failure::Fatal(stratalog::Error::Closed))?;
        let (idle, primary) = {
            let mut state = self.state.lock();
            (
                std::iter::from_fn(|| state.idle.pop()).find(|(session, _)| session.is_reusable()),
                state.primary,
            )
        };
        let session = match idle {
            Some((session, _)) => session,
            None => self.connect(primary).await?,
        };
        let slot =
            Slot { pool: Arc::clone(self), process: session.busy_process.clone(), permit: Some(permit) };
        Ok(PooledSession { session, slot })
    }

    /// Returns the reason why the latest search for a primary failed, if it did.
    pub(crate) fn last_failure(&self) -> Option<String> {
        self.state.lock().last_failure.as_ref().map(ToString::to_string)
    }

    /// Explains why [`acquire`](Self::acquire) has not returned in time.
    pub(crate) fn describe_delay(&self) -> String {
        let state = self.state.lock();
        match (&state.last_failure, state.abandoned.len()) {
            (Some(failure), _) => failure.to_string(),
            _ if self.semaphore.available_permits() > 0 => "timed out connecting".to_owned(),
            (None, 0) => "timed out waiting for a connection".to_owned(),
            (None, count) => format!(
                "no connection is free, and {count} are held by requests that timed out; the primary may be \
                 waiting for a standby"
            ),
        }
    }

    /// Returns a session to the pool, or closes it if it cannot be reused.
    pub(crate) fn release(&self, mut pooled: PooledSession) {
        if pooled.session.is_reusable() {
            // Detach the permit first. Once the session is idle, another request may mark it busy, and
            // dropping the slot would then treat this request as abandoned.
            let _permit = pooled.slot.permit.take();
            self.state.lock().idle.push((pooled.session, Instant::now()));
        }
    }

    /// Closes a failed session and the idle ones, which have probably failed too.
    pub(crate) fn discard(&self, pooled: PooledSession) {
        drop(pooled);
        let mut state = self.state.lock();
        state.lost += 1;
        state.primary = None;
        state.idle.clear();
    }

    /// Closes the idle sessions and makes further calls to `acquire` fail.
    pub(crate) fn close(&self) {
        self.semaphore.close();
        self.state.lock().idle.clear();
    }

    pub(crate) fn stats(&self) -> PoolStats {
        let State { primary, opened, lost, .. } = *self.state.lock();
        let in_use = self.capacity - self.semaphore.available_permits();
        PoolStats { timeline: self.config.newest_timeline().number, in_use, opened, lost, primary }
    }

    /// Closes idle sessions and recovers the permits of abandoned requests, until the pool is closed.
    async fn maintain(self: Arc<Self>) {
        while !self.semaphore.is_closed() {
            time::sleep(MAINTENANCE_INTERVAL).await;
            self.state.lock().idle.retain(|(_, released)| released.elapsed() < IDLE_TIMEOUT);
            // After a failure the permits stay reserved, and the next round tries again.
            let deadline = Instant::now() + self.request_timeout.min(MAX_RECOVERY_TIME);
            let _ = time::timeout_at(deadline, self.recover_permits(deadline)).await;
        }
    }

    async fn recover_permits(&self, deadline: Instant) -> Result<(), Failure> {
        if self.state.lock().abandoned.is_empty() {
            return Ok(());
        }
        // Every host is queried, because the processes of a deposed primary may never finish.
        let mut session = self.connect(None).await?;
        let pids: Vec<_> = self.state.lock().abandoned.iter().map(|(pid, _)| *pid).collect();
        let query = Query::read(BUSY_PROCESSES, params![pids.clone()]);
        let rows = session.execute(&query, &CommitCheck::new(deadline)).await?;
        let busy = rows.iter().map(|row| row.try_get(0)).collect::<Result<Vec<i32>, _>>()?;
        self.state.lock().abandoned.retain(|(pid, _)| busy.contains(pid) || !pids.contains(pid));
        Ok(())
    }

    /// Connects to the primary. All hosts are tried concurrently, after a head start for `preferred`.
    async fn connect(&self, mut preferred: Option<usize>) -> Result<Session, Failure> {
        let new_cluster_grace = NEW_CLUSTER_GRACE.min(self.request_timeout / 2);
        let hosts = 0..self.config.address.hosts.len();
        let mut probes = JoinSet::new();
        let mut pending = HashSet::new();
        let mut failures = BTreeMap::new();
        while failures.len() < hosts.len() {
            for host in preferred.take().map_or(hosts.clone(), |host| host..host + 1) {
                if pending.insert(host) {
                    let config = Arc::clone(&self.config);
                    probes.spawn(async move { (host, probe(&config, host).await) });
                }
            }
            let mut primaries = Vec::new();
            let mut deadline = Instant::now() + DISCOVERY_INTERVAL;
            while let Ok(Some(joined)) = time::timeout_at(deadline, probes.join_next()).await {
                let (host, result) = joined.map_err(|error| Failure::Transient(error.to_string()))?;
                pending.remove(&host);
                match result {
                    Ok(session) => {
                        let is_new =
                            self.state.lock().cluster.is_some_and(|last| last != session.timeline.cluster);
                        // This may be a deposed primary that has not noticed the failover yet.
                        deadline = Instant::now() + if is_new { new_cluster_grace } else { DISCOVERY_GRACE };
                        primaries.push((session, host));
                    }
                    Err(failure) => drop(failures.insert(host, failure)),
                }
            }
            // A logical replica accepts writes too, and nothing says which copy is meant.
            if primaries.windows(2).any(|pair| pair[0].0.timeline.cluster != pair[1].0.timeline.cluster) {
                let reason =
                    "the hosts are primaries of different clusters; stop one, or correct the address";
                let failure = match self.state.lock().opened {
                    0 => Failure::Fatal(invalid(reason.to_owned())),
                    _ => Failure::Transient(reason.to_owned()),
                };
                return Err(self.lose_primary(failure));
            }
            if let Some((session, host)) = primaries.into_iter().find(|(session, _)| session.is_reusable()) {
                let mut state = self.state.lock();
                (state.primary, state.last_failure) = (Some(host), None);
                let cluster = session.timeline.cluster;
                if let Some(previous) = state.cluster.replace(cluster).filter(|previous| *previous != cluster)
                {
                    self.config.timelines.lock().leave(previous);
                }
                state.opened += 1;
                return Ok(session);
            }
        }
        Err(self.lose_primary(self.summarize(&failures)))
    }

    fn lose_primary(&self, failure: Failure) -> Failure {
        let mut state = self.state.lock();
        (state.primary, state.last_failure) = (None, Some(failure.clone()));
        failure
    }

    /// Combines the failures of all hosts.
    fn summarize(&self, failures: &BTreeMap<usize, Failure>) -> Failure {
        // A misconfigured host is fatal only on the first connection, and only if no other host could become
        // the primary.
        let is_fatal = self.state.lock().opened == 0
            && failures.values().all(|failure| matches!(failure, Failure::Fatal(_) | Failure::Denied(_)));
        if let Some(failure) = failures.values().find(|failure| is_fatal || failure.outlasts_failover()) {
            return failure.clone();
        }
        let hosts = &self.config.address.hosts;
        let reasons: Vec<_> =
            failures.iter().map(|(host, failure)| format!("{}: {failure}", hosts[*host])).collect();
        Failure::Transient(format!("no primary is available ({})", reasons.join("; ")))
    }
}

async fn probe(config: &Arc<ConnectConfig>, host: usize) -> Result<Session, Failure> {
    let timeout = config.address.connect_timeout;
    let result = time::timeout(timeout, Session::connect(config, host)).await;
    result.unwrap_or_else(|_| Err(Failure::Transient(format!("connect_timeout expired after {timeout:?}"))))
}
