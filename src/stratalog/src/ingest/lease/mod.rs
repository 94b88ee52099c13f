//! Lets one process at a time deliver the records of a log-wide cursor, while the others stand by.
//!
//! The lease is a cursor in a [reserved stream](StreamId::lease_of). Rolling a cursor back gives it a new, odd generation,
//! and fails if someone else has done so first, so it is a compare-and-swap on every backend. That is how a process takes the
//! lease and renews it. It releases the lease by removing the cursor. Unlike an append, none of this is refused on a full log.
//!
//! A standby takes the lease if it is free, or has kept one generation for the holder's timeout. Each process measures time
//! on its own monotonic clock, so the clocks need not agree.

mod holder;
mod renewal;

use std::sync::Arc;
use std::time::Duration;

pub(super) use holder::remove_lease;
use holder::{Announcer, LEASE_CURSOR, TIMEOUT_KEY, read_timeout};
pub use holder::{LeaseHolder, ObservedLease};
use renewal::RenewalTimer;

use crate::hub::{DEFAULT_LEASE_TIMEOUT, Interrupt, LEASE_TIMEOUTS, LeaseState};
use crate::ingest::backend::{Backend, CursorState, CursorUpdate, cursor_state};
use crate::log::cancellation::Cancellation;
use crate::log::deferred::in_waker;
use crate::pool::{Pool, Task};
use crate::sync::{Instant, Mutex};
use crate::{Error, Result, SeqId, StreamId};

/// The interval at which a standby looks at the lease, and at which a failed request is repeated.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RENEWALS_PER_TIMEOUT: u32 = 5;
/// How long a process that is stopping waits for each request. If it gives up, its successor waits for the timeout.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// One process's view of a lease.
pub(super) struct Lease {
    backend: Arc<dyn Backend>,
    stream: StreamId,
    timeout: Duration,
    state: Mutex<State>,
    task: Task,
    timer: Arc<RenewalTimer>,
    pub(super) announcer: Arc<Announcer>,
}

#[derive(Clone, Copy)]
enum State {
    /// Someone else has the lease, as far as this process knows.
    Standby(Option<Sighting>),
    Held(Grant),
}

/// The reason why this process may deliver.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tenure {
    OnlyWriter,
    Leased(Term),
}

/// A period in which a process holds the lease, so that no other one can. Renewals do not start another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Term {
    first_generation: u64,
    start: Instant,
}

#[derive(Clone, Copy)]
struct Grant {
    term: Term,
    generation: u64,
    /// A moment before any standby can have seen the last successful renewal.
    renewed_at: Instant,
    /// The time for which standbys are known to wait.
    timeout: Duration,
    /// Whether a renewal has failed since, and may nevertheless have changed the generation.
    is_in_doubt: bool,
}

/// What a standby has seen of one generation.
#[derive(Clone, Copy)]
struct Sighting {
    generation: u64,
    seen_at: Instant,
    silence: Duration,
    /// The holder's timeout, once it has been read.
    timeout: Option<Duration>,
}

impl Lease {
    /// Creates the lease of the log-wide cursor `name`. This makes no request.
    pub(super) fn new(backend: Arc<dyn Backend>, name: &str, timeout: Duration) -> Arc<Self> {
        let state = Mutex::new(State::Standby(None));
        let announcer = Announcer::new(Arc::clone(&backend), name);
        let stream = StreamId::lease_of(name);
        let timer = RenewalTimer::new(timeout);
        Arc::new(Lease { backend, stream, timeout, state, task: Task::default(), timer, announcer })
    }

    /// Returns the current term if this process holds the lease, even if that has expired.
    pub(super) fn term(&self) -> Option<Term> {
        self.grant().map(|grant| grant.term)
    }

    /// Returns whether work that belongs to `term` may start now.
    ///
    /// The last tenth of the timeout is left to a callback that has just started. A wider margin would leave a slow link
    /// less time to deliver.
    pub(super) fn state_of(&self, term: Term) -> LeaseState {
        match self.grant().filter(|grant| grant.term == term) {
            Some(grant) if grant.renewed_at.elapsed() < grant.timeout * 9 / 10 => LeaseState::Valid,
            Some(_) => LeaseState::Expired,
            None => LeaseState::Lost,
        }
    }

    fn grant(&self) -> Option<Grant> {
        match *self.state.lock() {
            State::Held(grant) => Some(grant),
            State::Standby(_) => None,
        }
    }

    /// Makes the first attempt to take the lease, and continues in the background until the lease is released.
    ///
    /// `on_change` is called if that attempt leaves the process on standby, and after each later change. It receives whether
    /// the process now holds the lease.
    pub(super) fn start(
        self: &Arc<Self>,
        pool: &Pool,
        on_change: impl Fn(bool) + Send + Sync + 'static,
        on_error: impl Fn(Error) + Send + Sync + 'static,
    ) {
        self.timer.start(pool, Arc::clone(&self.backend), self.stream);
        let delay = self.contend().unwrap_or_else(|error| {
            on_error(error);
            POLL_INTERVAL
        });
        if self.term().is_none() {
            on_change(false);
        }
        let lease = Arc::clone(self);
        self.task.start(pool, move || {
            let before = lease.term();
            let result = lease.interrupt_after_stop().scope(|| lease.contend());
            if lease.task.is_stopped() {
                return None;
            }
            if lease.term() != before {
                on_change(lease.term().is_some());
            }
            match result {
                Ok(delay) => Some(delay),
                Err(Error::Closed) => None,
                Err(error) => {
                    on_error(error);
                    Some(POLL_INTERVAL)
                }
            }
        });
        self.task.notify_at(Instant::now() + delay);
    }

    /// Renews the lease or tries to take it, and returns the time until the next call.
    fn contend(&self) -> Result<Duration> {
        let state = *self.state.lock();
        match state {
            State::Held(grant) => self.keep(grant)?,
            State::Standby(sighting) => self.watch(sighting)?,
        }
        Ok(self.grant().map_or(POLL_INTERVAL, |grant| {
            (grant.timeout / RENEWALS_PER_TIMEOUT).saturating_sub(grant.renewed_at.elapsed())
        }))
    }

    /// Renews the lease, or finds that it is lost.
    fn keep(&self, grant: Grant) -> Result<()> {
        if self.renew(grant)? {
            return Ok(());
        }
        if grant.is_in_doubt {
            let CursorState { cursor, generation } = cursor_state(&*self.backend, self.stream, LEASE_CURSOR)?;
            // No standby can have taken the lease yet, so it was this process that has changed the generation.
            let is_own = cursor.is_some() && grant.renewed_at.elapsed() < grant.timeout;
            if is_own && self.renew(Grant { generation, ..grant })? {
                return Ok(());
            }
        }
        *self.state.lock() = State::Standby(None);
        Ok(())
    }

    /// Stores a renewed `grant`, unless the cursor no longer has its generation. Returns whether it has done so.
    fn renew(&self, grant: Grant) -> Result<bool> {
        let renew = || self.update(CursorUpdate::Rollback(SeqId(0)), grant.generation);
        let (result, renewed_at) = self.timer.time(grant.generation, renew);
        match result {
            Ok(Some(generation)) => {
                *self.state.lock() =
                    State::Held(Grant { generation, renewed_at, is_in_doubt: false, ..grant });
                Ok(true)
            }
            Ok(None) => Ok(false),
            Err(error) => {
                if let State::Held(grant) = &mut *self.state.lock() {
                    grant.is_in_doubt = true;
                }
                Err(error)
            }
        }
    }

    /// Looks at the lease, and takes it if it is free or its holder has been silent for too long.
    fn watch(&self, previous: Option<Sighting>) -> Result<()> {
        let CursorState { cursor, generation } = cursor_state(&*self.backend, self.stream, LEASE_CURSOR)?;
        // Several processes can create the cursor at once, so only a rollback takes the lease.
        if cursor.is_none() || generation % 2 == 0 {
            let published = read_timeout(&*self.backend, self.stream)?;
            if cursor.is_some() || self.update(CursorUpdate::Advance(SeqId(0)), generation)?.is_some() {
                self.take(generation, published)?;
            }
            return Ok(());
        }
        let mut sighting = Sighting::after(previous, generation);
        // No holder has a shorter timeout, and one that renews often never costs this request.
        if sighting.timeout.is_none() && sighting.silence >= *LEASE_TIMEOUTS.start() {
            sighting.timeout = Some(read_timeout(&*self.backend, self.stream)?);
        }
        *self.state.lock() = State::Standby(Some(sighting));
        match sighting.timeout {
            Some(timeout) if sighting.silence >= timeout => self.take(generation, timeout),
            _ => Ok(()),
        }
    }

    /// Tries to start a term, given the timeout that the previous holder has published.
    fn take(&self, generation: u64, published: Duration) -> Result<()> {
        let now = Instant::now();
        let term = Term { first_generation: generation, start: now };
        // A standby may go by either timeout until the first renewal that follows the change of the attribute.
        let timeout = published.min(self.timeout);
        self.renew(Grant { term, generation, renewed_at: now, timeout, is_in_doubt: false })?;
        if let Some(grant) = self.grant().filter(|_| published != self.timeout) {
            self.publish_timeout()?;
            self.renew(Grant { timeout: self.timeout, ..grant })?;
        }
        Ok(())
    }

    fn publish_timeout(&self) -> Result<()> {
        let millis = self.timeout.as_nanos().div_ceil(1_000_000).to_string();
        let value = (self.timeout != DEFAULT_LEASE_TIMEOUT).then_some(millis.as_bytes());
        self.backend.set_attribute(self.stream, TIMEOUT_KEY, value)
    }

    /// Updates the cursor, and returns its new generation. Returns `None` if it does not have `generation`.
    fn update(&self, update: CursorUpdate, generation: u64) -> Result<Option<u64>> {
        match self.backend.update_cursor(self.stream, LEASE_CURSOR, update, generation) {
            Ok(state) => Ok(Some(state.generation)),
            Err(Error::CursorReset { .. } | Error::CursorNotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stops taking and renewing the lease, without waiting.
    pub(super) fn stop_contending(&self) {
        self.task.stop();
    }

    /// Stops contending, and frees the lease if this process holds it.
    fn release(self: &Arc<Self>) {
        self.task.join();
        self.timer.stop();
        self.announcer.stop();
        let state = std::mem::replace(&mut *self.state.lock(), State::Standby(None));
        if let State::Held(grant) = state {
            let remove = || {
                let _ = self.interrupt_after_stop().scope(|| self.announcer.withdraw());
                self.interrupt_after_stop().scope(|| self.update(CursorUpdate::Drop, grant.generation))
            };
            // After a failure, the lease times out. The token of whoever has ended the delivery must not cause one.
            let _ = Cancellation::default().scope(remove);
        }
    }

    /// Returns an interrupt that abandons a request soon after the task has been stopped.
    fn interrupt_after_stop(self: &Arc<Self>) -> Interrupt {
        let lease = Arc::clone(self);
        Interrupt::when(move || lease.task.is_stopped()).with_grace_of(STOP_TIMEOUT)
    }
}

impl Sighting {
    /// Returns what a standby knows once it has just seen `generation`.
    fn after(previous: Option<Sighting>, generation: u64) -> Sighting {
        let seen_at = Instant::now();
        let Some(previous) = previous.filter(|previous| previous.generation == generation) else {
            return Sighting { generation, seen_at, silence: Duration::ZERO, timeout: None };
        };
        // While the log was unreachable, the holder could not renew the lease either, so a long gap counts only in part.
        let max_gap = (previous.timeout.unwrap_or_default() / RENEWALS_PER_TIMEOUT).max(2 * POLL_INTERVAL);
        let gap = seen_at.saturating_duration_since(previous.seen_at);
        Sighting { seen_at, silence: previous.silence + gap.min(max_gap), ..previous }
    }
}

/// Releases a lease when it is dropped.
///
/// The callbacks of a consumer's subscriptions share one. The hub drops a callback once it has returned and its cursor has
/// been saved, so the lease outlasts both, whether the consumer is unsubscribed, retired or closed, and from any thread.
pub(super) struct LeaseGuard(pub(super) Arc<Lease>);

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        let lease = Arc::clone(&self.0);
        if !in_waker() {
            return lease.release();
        }
        // A waker must not wait for a request. Without a thread, the lease times out.
        lease.stop_contending();
        let _ = lease.task.pool().or_shared().and_then(|pool| pool.spawn(move || lease.release()));
    }
}
