//! The connections to a database: always to its newest leader.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinError, JoinSet};
use tokio::time::error::Elapsed;
use tokio::time::{self, Instant};

use crate::failure::Failure;
use crate::session::{ConnectConfig, Session};

/// To connect to one host. A server that is stopped takes connections and says nothing.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);

/// After one leader has answered, the other hosts may say for so long that they are a newer one.
const OTHERS_WITHIN: Duration = Duration::from_millis(200);

pub(crate) struct Pool {
    pub(crate) config: Arc<ConnectConfig>,
    connections: usize,
    room: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    idle: Vec<Session>,
    /// The newest that was seen. What an older leader says no longer counts.
    timeline: u32,
    /// The host that was the leader last.
    primary: Option<usize>,
    /// How often a connection was lost. Those from before are not used again.
    losses: u64,
    /// Connections that were made.
    opened: u64,
}

/// A session in use.
pub(crate) struct PooledSession {
    pub(crate) session: Session,
    losses: u64,
    _room: OwnedSemaphorePermit,
}

/// For the operator.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PoolStats {
    pub(crate) timeline: u32,
    pub(crate) in_use: usize,
    pub(crate) opened: u64,
    pub(crate) losses: u64,
    /// The host that was the leader last.
    pub(crate) primary: Option<usize>,
}

impl Pool {
    pub(crate) fn new(config: ConnectConfig, connections: usize) -> Self {
        let room = Arc::new(Semaphore::new(connections));
        Pool { config: Arc::new(config), connections, room, state: Mutex::default() }
    }

    /// An idle session, or a new one.
    pub(crate) async fn acquire(&self) -> Result<PooledSession, Failure> {
        let room = Arc::clone(&self.room).acquire_owned().await;
        let room = room.map_err(|_| Failure::Fatal(stratalog::Error::Closed.into()))?;
        let losses = {
            let mut state = self.state.lock();
            while let Some(session) = state.idle.pop() {
                if !session.is_closed() {
                    return Ok(PooledSession { session, losses: state.losses, _room: room });
                }
            }
            state.losses
        };
        let session = self.connect().await?;
        Ok(PooledSession { session, losses, _room: room })
    }

    pub(crate) fn release(&self, pooled: PooledSession) {
        let mut state = self.state.lock();
        if pooled.losses == state.losses && pooled.session.timeline == state.timeline {
            state.idle.push(pooled.session);
        }
    }

    /// The session got no answer. Others of the same time may get none either.
    pub(crate) fn discard(&self, pooled: PooledSession) {
        let mut state = self.state.lock();
        if pooled.losses == state.losses {
            state.losses += 1;
            state.primary = None;
            state.idle.clear();
        }
    }

    /// Nothing is taken any more.
    pub(crate) fn close(&self) {
        self.room.close();
        self.state.lock().idle.clear();
    }

    pub(crate) fn stats(&self) -> PoolStats {
        let (state, in_use) = (self.state.lock(), self.connections - self.room.available_permits());
        let State { timeline, primary, losses, opened, .. } = *state;
        PoolStats { timeline, in_use, opened, losses, primary }
    }

    async fn connect(&self) -> Result<Session, Failure> {
        let primary = self.state.lock().primary;
        if let Some(primary) = primary
            && let Ok(session) = connect(Arc::clone(&self.config), primary).await
            && let Ok(session) = self.accept(session, primary)
        {
            return Ok(session);
        }
        let mut asked = JoinSet::new();
        for host in 0..self.config.address.hosts.len() {
            let config = Arc::clone(&self.config);
            asked.spawn(async move { (host, connect(config, host).await) });
        }
        let (mut found, mut refusals) = (Vec::new(), Vec::new());
        let (mut newest, mut deadline) = (None::<(Session, usize)>, None);
        while let Ok(Some(answered)) = next_until(&mut asked, deadline).await {
            let Ok((host, response)) = answered else { continue };
            match response {
                Ok(session) => {
                    // One that has a successor may not know. It has a moment to answer, too.
                    deadline.get_or_insert(Instant::now() + OTHERS_WITHIN);
                    if newest.as_ref().is_none_or(|(newest, _)| session.timeline > newest.timeline) {
                        newest = Some((session, host));
                    }
                }
                Err(Failure::Fatal(error)) => refusals.push(error),
                Err(Failure::Transient(reason) | Failure::Indeterminate(reason)) => {
                    found.push(format!("{}: {reason}", self.config.address.host(host)));
                }
            }
        }
        if let Some((session, host)) = newest {
            return self.accept(session, host);
        }
        // While another leader is found, one host may be set up wrongly.
        let was_well = self.state.lock().opened > 0;
        match refusals.into_iter().next() {
            Some(refusal) if found.is_empty() && !was_well => Err(Failure::Fatal(refusal)),
            refusal => {
                found.extend(refusal.map(|error| error.to_string()));
                Err(Failure::Transient(format!("expected a leader, found {}", found.join("; "))))
            }
        }
    }

    /// Takes a session to a leader, unless there was a newer one.
    fn accept(&self, session: Session, host: usize) -> Result<Session, Failure> {
        let mut state = self.state.lock();
        if session.timeline < state.timeline {
            return Err(Failure::Transient("a leader that has a successor".to_owned()));
        }
        if session.timeline > state.timeline {
            state.idle.clear();
        }
        (state.timeline, state.primary) = (session.timeline, Some(host));
        state.opened += 1;
        Ok(session)
    }
}

type Asked = (usize, Result<Session, Failure>);

/// The next answer; an error if none came in time.
async fn next_until(
    asked: &mut JoinSet<Asked>,
    deadline: Option<Instant>,
) -> Result<Option<Result<Asked, JoinError>>, Elapsed> {
    match deadline {
        Some(deadline) => time::timeout_at(deadline, asked.join_next()).await,
        None => Ok(asked.join_next().await),
    }
}

async fn connect(config: Arc<ConnectConfig>, host: usize) -> Result<Session, Failure> {
    let connected = time::timeout(CONNECT_WITHIN, Session::connect(&config, host)).await;
    connected.unwrap_or_else(|_| Err(Failure::Transient(format!("no answer within {CONNECT_WITHIN:?}"))))
}
