//! Shows who holds the lease of a log-wide cursor.
//!
//! The holder describes itself in an attribute, and removes that before it releases the lease. The description is only for
//! people and metrics. Any client can write it, and it outlasts a holder that is killed, so the lease's own cursor decides
//! whether anyone holds the lease.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::hub::{DEFAULT_LEASE_TIMEOUT, Incident, Interrupt, LEASE_TIMEOUTS};
use crate::ingest::backend::{
    Backend, CursorState, CursorUpdate, PageLimits, PageRequest, answer_all, cursor_state,
};
use crate::pool::{Pool, Task};
use crate::sync::{Instant, Mutex};
use crate::{Error, Result, StreamId, storage};

/// The name of the cursor that is the lease.
pub(super) const LEASE_CURSOR: &str = "holder";
/// The attribute that has the holder's timeout in milliseconds, unless that is the default.
pub(super) const TIMEOUT_KEY: &str = "timeout";
/// The attribute that has the holder's PID, its number of stopped collections and its host, separated by spaces.
const DESCRIPTION_KEY: &str = "description";

/// The length of the longest host name on Linux.
const MAX_HOST_BYTES: usize = 64;
/// The pause after which a holder compares its description with the one that it has written.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the attribute is read. A failover or a late write of the previous holder may have changed it.
const READ_INTERVAL: Duration = Duration::from_secs(10);
/// How long a process that begins to stand by waits to learn who the holder is.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Removes what the processes of a retired cursor have left of its lease.
pub(in crate::ingest) fn remove_lease(backend: &dyn Backend, name: &str) -> Result<()> {
    LeaseHolder::remove(backend, name)?;
    let stream = StreamId::lease_of(name);
    if backend.attributes(stream)?.contains_key(TIMEOUT_KEY) {
        backend.set_attribute(stream, TIMEOUT_KEY, None)?;
    }
    let CursorState { cursor: Some(_), generation } = cursor_state(backend, stream, LEASE_CURSOR)? else {
        return Ok(());
    };
    match backend.update_cursor(stream, LEASE_CURSOR, CursorUpdate::Drop, generation) {
        // The holder is still running, and releases the lease itself.
        Err(Error::CursorReset { .. }) => Ok(()),
        result => result.map(drop),
    }
}

/// What the holder of a lease says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseHolder {
    /// The name of its machine. This is safe to print: it has at most 64 characters, and any other than ASCII letters,
    /// digits, `.`, `-` and `_` are replaced with `?`.
    pub host: String,
    /// Its process ID.
    pub pid: u32,
    /// The number of collections whose delivery an error has stopped.
    pub stopped_collections: u64,
}

impl LeaseHolder {
    fn new(host: &[u8], pid: u32, stopped_collections: u64) -> Self {
        let printable = |&byte: &u8| match byte.is_ascii_alphanumeric() || b".-_".contains(&byte) {
            true => char::from(byte),
            false => '?',
        };
        let host = if host.is_empty() { b"?" } else { host };
        let host = host.iter().take(MAX_HOST_BYTES).map(printable).collect();
        LeaseHolder { host, pid, stopped_collections }
    }

    fn encode(&self) -> String {
        format!("{} {} {}", self.pid, self.stopped_collections, self.host)
    }

    /// Returns `None` if the value is malformed. Later releases may append fields.
    fn decode(value: &[u8]) -> Option<Self> {
        let mut fields = value.split(|byte| *byte == b' ');
        let pid = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let stopped_collections = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        Some(LeaseHolder::new(fields.next()?, pid, stopped_collections))
    }

    /// Returns the stream that has the description. In the lease's own stream, a write that is stuck would hold a lock for
    /// which the renewals wait.
    fn stream(cursor: &str) -> StreamId {
        StreamId::lease_of(&format!("{cursor}/holder"))
    }

    fn read(backend: &dyn Backend, cursor: &str) -> Result<Option<Self>> {
        let attributes = backend.attributes(Self::stream(cursor))?;
        Ok(attributes.get(DESCRIPTION_KEY).and_then(|value| Self::decode(value)))
    }

    fn write(&self, backend: &dyn Backend, cursor: &str) -> Result<()> {
        backend.set_attribute(Self::stream(cursor), DESCRIPTION_KEY, Some(self.encode().as_bytes()))
    }

    /// Removes the description of whoever holds the lease of `cursor`.
    fn remove(backend: &dyn Backend, cursor: &str) -> Result<()> {
        backend.set_attribute(Self::stream(cursor), DESCRIPTION_KEY, None)
    }
}

impl fmt::Display for LeaseHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} on {}", self.pid, self.host)
    }
}

/// A lease that has been taken and not released, as an observer sees it.
///
/// The log does not store when a lease was renewed, so it takes two observations to tell whether its holder is alive.
#[derive(Debug, Clone)]
pub struct ObservedLease {
    /// The process that has taken it, unless that has yet to describe itself.
    pub holder: Option<LeaseHolder>,
    /// The holder's [`lease_timeout`](crate::SubscribeOptions::lease_timeout).
    pub timeout: Duration,
    generation: u64,
    requested_at: Instant,
    /// When the first response that had this generation arrived.
    first_seen_at: Instant,
}

impl ObservedLease {
    /// Implements [`IngestAdmin::leases`](crate::ingest::handle::admin::IngestAdmin::leases).
    pub(in crate::ingest) fn list(backend: &dyn Backend, cursors: &[&str]) -> Result<Vec<Option<Self>>> {
        let request = |cursor: &&str| PageRequest {
            cursor: Some(LEASE_CURSOR.to_owned()),
            ..PageRequest::status(StreamId::lease_of(cursor))
        };
        let requests: Vec<_> = cursors.iter().map(request).collect();
        let requested_at = Instant::now();
        let pages = answer_all(&requests, |list| backend.read_many(list, PageLimits::SCAN))?;
        let first_seen_at = Instant::now();
        let mut leases = Vec::new();
        for (cursor, page) in cursors.iter().zip(pages) {
            leases.push(match page?.cursor {
                Some(CursorState { cursor: Some(_), generation }) if generation % 2 == 1 => {
                    let holder = LeaseHolder::read(backend, cursor)?;
                    let timeout = read_timeout(backend, StreamId::lease_of(cursor))?;
                    Some(ObservedLease { holder, timeout, generation, requested_at, first_seen_at })
                }
                _ => None,
            });
        }
        Ok(leases)
    }

    /// Returns whether the lease has been renewed or taken over since an earlier observation.
    #[must_use]
    pub fn is_renewed_since(&self, earlier: &ObservedLease) -> bool {
        self.generation != earlier.generation
    }

    /// Adds what an earlier observation of the same lease says about its [silence](Self::silence).
    #[must_use]
    pub fn after(self, earlier: Option<&ObservedLease>) -> Self {
        match earlier.filter(|earlier| !self.is_renewed_since(earlier)) {
            Some(earlier) => ObservedLease { first_seen_at: earlier.first_seen_at, ..self },
            None => self,
        }
    }

    /// Returns the time for which the lease is known not to have been renewed.
    #[must_use]
    pub fn silence(&self) -> Duration {
        self.requested_at.saturating_duration_since(self.first_seen_at)
    }

    /// Returns whether the lease is known to have timed out, so that nobody holds it.
    #[must_use]
    pub fn has_timed_out(&self) -> bool {
        self.silence() >= self.timeout
    }
}

/// Returns the timeout that the holder of the lease in `stream` has published.
pub(super) fn read_timeout(backend: &dyn Backend, stream: StreamId) -> Result<Duration> {
    let value = backend.attributes(stream)?.remove(TIMEOUT_KEY);
    let timeout =
        value.and_then(|value| str::from_utf8(&value).ok()?.parse().ok()).map(Duration::from_millis);
    Ok(timeout.filter(|timeout| LEASE_TIMEOUTS.contains(timeout)).unwrap_or(DEFAULT_LEASE_TIMEOUT))
}

/// Describes this process while it holds a lease, and names the holder while it stands by.
///
/// It has a task of its own, so that no renewal waits for its requests.
pub(in crate::ingest) struct Announcer {
    backend: Arc<dyn Backend>,
    cursor: String,
    state: Mutex<State>,
    task: Task,
}

#[derive(Default)]
struct State {
    /// The description that this process has written since it last stood by.
    written: Option<LeaseHolder>,
    /// The holder that the latest message has named.
    named: Option<LeaseHolder>,
    read_at: Option<Instant>,
}

impl Announcer {
    pub(super) fn new(backend: Arc<dyn Backend>, cursor: &str) -> Arc<Self> {
        let cursor = cursor.to_owned();
        Arc::new(Announcer { backend, cursor, state: Mutex::new(State::default()), task: Task::default() })
    }

    /// Starts the task, which runs until [`stop`](Self::stop) is called.
    ///
    /// `count_stopped` returns the number of stopped collections, or `None` while this process stands by.
    pub(in crate::ingest) fn start(
        self: &Arc<Self>,
        pool: &Pool,
        count_stopped: impl Fn() -> Option<u64> + Send + Sync + 'static,
        report: impl Fn(Incident, &str) + Send + Sync + 'static,
    ) {
        let announcer = Arc::clone(self);
        let interrupt = Interrupt::when(move || announcer.task.is_stopped());
        let announcer = Arc::clone(self);
        let host = storage::host_name();
        self.task.start(pool, move || {
            let Some(stopped) = count_stopped() else {
                // The lease reports it if the log cannot be read.
                if let Ok(Some(message)) = interrupt.scope(|| announcer.follow_holder())
                    && count_stopped().is_none()
                {
                    report(Incident::LeaseChange, &message);
                }
                return Some(UPDATE_INTERVAL);
            };
            let own = LeaseHolder::new(&host, std::process::id(), stopped);
            match interrupt.scope(|| announcer.describe(own)) {
                Ok(()) => {}
                Err(error) if matches!(error, Error::Closed) || interrupt.is_raised() => return None,
                Err(error) => {
                    let cursor = &announcer.cursor;
                    let message =
                        format!("failed to record that it holds the lease of cursor {cursor:?}: {error}");
                    report(Incident::LeaseFailure, &message);
                }
            }
            Some(UPDATE_INTERVAL)
        });
        self.task.notify();
    }

    /// Returns the message for a process that has just taken the lease, or has begun to stand by.
    pub(in crate::ingest) fn announce_change(&self, is_held: bool) -> String {
        if is_held {
            self.task.notify();
            return format!("has taken the lease of cursor {:?}, and now delivers its records", self.cursor);
        }
        // If this fails, or the holder has only just started, the task names it later.
        let interrupt = Interrupt::when(|| true).with_grace_of(LOOKUP_TIMEOUT);
        let holder = interrupt.scope(|| self.read()).unwrap_or_default();
        self.standby_message(holder)
    }

    /// Ends the task, and abandons its request.
    pub(super) fn stop(&self) {
        self.task.join();
    }

    /// Removes the description. This must precede the release of the lease, after which the attribute is the successor's.
    pub(super) fn withdraw(&self) -> Result<()> {
        LeaseHolder::remove(&*self.backend, &self.cursor)
    }

    /// Writes this process's description, unless the log has it.
    fn describe(&self, own: LeaseHolder) -> Result<()> {
        // After a failure, it is unknown what the log has.
        let mut stored = self.state.lock().written.take();
        if stored.as_ref() == Some(&own) && self.is_read_due() {
            stored = self.read()?;
        }
        if stored.as_ref() != Some(&own) {
            own.write(&*self.backend, &self.cursor)?;
        }
        self.state.lock().written = Some(own);
        Ok(())
    }

    /// Returns a message if the holder's description differs from the one in the latest message.
    fn follow_holder(&self) -> Result<Option<String>> {
        if self.state.lock().named.is_some() && !self.is_read_due() {
            return Ok(None);
        }
        let holder = self.read()?;
        let is_news = holder.is_some() && holder != self.state.lock().named;
        Ok(is_news.then(|| self.standby_message(holder)))
    }

    fn standby_message(&self, holder: Option<LeaseHolder>) -> String {
        let cursor = &self.cursor;
        let reason = match &holder {
            None => format!("it does not hold the lease of cursor {cursor:?}"),
            Some(holder @ LeaseHolder { stopped_collections: 0, .. }) => {
                format!("{holder} holds the lease of cursor {cursor:?}")
            }
            Some(holder @ LeaseHolder { stopped_collections, .. }) => format!(
                "{holder} holds the lease of cursor {cursor:?}, although errors have stopped {stopped_collections} of its \
                 collections"
            ),
        };
        let mut state = self.state.lock();
        state.written = None;
        state.named = holder;
        format!("stands by, because {reason}; it takes over once the holder has stopped or timed out")
    }

    fn is_read_due(&self) -> bool {
        self.state.lock().read_at.is_none_or(|time| time.elapsed() >= READ_INTERVAL)
    }

    fn read(&self) -> Result<Option<LeaseHolder>> {
        self.state.lock().read_at = Some(Instant::now());
        LeaseHolder::read(&*self.backend, &self.cursor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ingest::Ingest;

    #[test]
    fn hostile_description_is_rejected_or_made_printable() {
        for value in [&b""[..], b"1", b"1 2", b"-1 2 a", b"1 x a", b"4294967296 0 a", b"\xff 0 a"] {
            assert_eq!(LeaseHolder::decode(value), None, "{value:?}");
        }
        let host = |value: &[u8]| LeaseHolder::decode(value).unwrap().host;
        assert_eq!(host(b"1 2 db-1.example_ a later field"), "db-1.example_");
        assert_eq!(host("1 2 \u{1b}[2J<b>\"\n\u{202e}".as_bytes()), "??2J?b??????");
        assert_eq!(host(b"1 2 "), "?");
        assert_eq!(host(format!("1 2 {}", "a".repeat(4_000)).as_bytes()), "a".repeat(64));
    }

    #[test]
    fn description_is_written_only_if_it_has_changed_or_was_lost() {
        let ingest = Ingest::ephemeral().unwrap();
        let backend = ingest.backend().unwrap();
        let announcer = Announcer::new(Arc::clone(&ingest.0.backend), "c");
        let stored_after_describing = |stopped| {
            announcer.describe(LeaseHolder::new(b"host", 7, stopped)).unwrap();
            LeaseHolder::read(backend, "c").unwrap().map(|holder| holder.stopped_collections)
        };
        // No read is due while the last one lies in the future.
        announcer.state.lock().read_at = Some(Instant::now() + Duration::from_hours(1));
        assert_eq!(stored_after_describing(0), Some(0));
        assert_eq!(stored_after_describing(2), Some(2));

        LeaseHolder::remove(backend, "c").unwrap();
        assert_eq!(stored_after_describing(2), None);
        announcer.state.lock().read_at = None;
        assert_eq!(stored_after_describing(2), Some(2));
    }
}
