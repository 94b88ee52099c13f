//! Describes the lease of a log-wide cursor.

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use stratalog::Log;
use stratalog::ingest::Ingest;
use stratalog::internal::ObservedLease;

use crate::formatting::{age, count};
use crate::stop_signal::POLL_INTERVAL;

/// How long to wait for a renewal. With the default timeout, there is one every two seconds.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// A longer timeout leaves so much time between renewals that the wait would prove nothing.
const MAX_WATCHED_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known of a lease.
#[derive(Debug, Serialize)]
pub(crate) struct LeaseInfo {
    state: State,
    #[serde(flatten)]
    holder: Option<Holder>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Free,
    /// It has been taken, but nothing shows whether its holder is alive.
    Taken,
    /// It has just been renewed.
    Held,
    /// A renewal is overdue.
    Silent,
    TimedOut,
}

#[derive(Debug, Serialize)]
struct Holder {
    #[serde(skip)]
    name: String,
    host: String,
    pid: u32,
    stopped_collections: u64,
}

impl LeaseInfo {
    /// Describes the leases of log-wide cursors. A free one is `None` in a directory, whose own writer needs no lease.
    ///
    /// With `awaits_renewals`, this takes up to three seconds to find out whether the holders are alive.
    pub(crate) fn list(
        log: &Ingest,
        cursors: &[&str],
        awaits_renewals: bool,
    ) -> stratalog::Result<Vec<Option<Self>>> {
        let first = log.admin().leases(cursors)?;
        let mut leases: Vec<_> = first.iter().map(|lease| LeaseInfo::new(lease.as_ref(), None)).collect();
        let is_watched = |lease: &ObservedLease| awaits_renewals && lease.timeout <= MAX_WATCHED_TIMEOUT;
        let mut watched: Vec<_> =
            (0..first.len()).filter(|index| first[*index].as_ref().is_some_and(is_watched)).collect();
        while !watched.is_empty() {
            std::thread::sleep(POLL_INTERVAL);
            log.log().map_or(Ok(false), Log::refresh)?;
            let names: Vec<_> = watched.iter().map(|index| cursors[*index]).collect();
            for (&index, lease) in watched.iter().zip(log.admin().leases(&names)?) {
                let earlier = first[index].as_ref();
                leases[index] = LeaseInfo::new(lease.map(|lease| lease.after(earlier)).as_ref(), earlier);
            }
            watched.retain(|index| leases[*index].state == State::Taken);
        }
        let is_shown = |lease: &LeaseInfo| lease.state != State::Free || log.log().is_none();
        Ok(leases.into_iter().map(|lease| Some(lease).filter(is_shown)).collect())
    }

    fn new(lease: Option<&ObservedLease>, earlier: Option<&ObservedLease>) -> Self {
        let state = match lease {
            None => State::Free,
            Some(lease) if earlier.is_some_and(|earlier| lease.is_renewed_since(earlier)) => State::Held,
            Some(lease) if lease.has_timed_out() => State::TimedOut,
            Some(lease) if lease.silence() >= MAX_WAIT => State::Silent,
            Some(_) => State::Taken,
        };
        let holder = lease.and_then(|lease| lease.holder.as_ref()).map(|holder| Holder {
            name: holder.to_string(),
            host: holder.host.clone(),
            pid: holder.pid,
            stopped_collections: holder.stopped_collections,
        });
        LeaseInfo { state, holder }
    }
}

impl fmt::Display for LeaseInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let holder = self.holder.as_ref().map_or("an unknown process", |holder| &holder.name);
        match self.state {
            State::Free => write!(f, "is held by nobody"),
            State::Taken => write!(f, "was last taken by {holder}"),
            State::Held => write!(f, "is held by {holder}"),
            State::Silent => {
                let silence = age(MAX_WAIT.as_secs_f64());
                write!(f, "has not been renewed for {silence} by {holder}, which may have been killed")
            }
            State::TimedOut => write!(f, "is held by nobody, because {holder} has let it time out"),
        }?;
        match self.holder.as_ref().map_or(0, |holder| holder.stopped_collections) {
            0 => Ok(()),
            stopped => write!(f, "; errors have STOPPED {} of its collections", count(stopped)),
        }
    }
}
