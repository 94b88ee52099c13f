//! Waits until a collection's records have been consumed, by whichever subscription or process.

use std::time::Duration;

use super::member::Member;
use super::supervisor::Supervisor;
use crate::ingest::handle::CollectionCursor;
use crate::ingest::lease;
use crate::sync::Instant;
use crate::{Error, Result, SeqId, StreamName};

impl Supervisor {
    /// See [`Subscriptions::wait_for`](super::Subscriptions::wait_for). The user's wait began at `since`, and may make several calls.
    pub(super) fn wait_for(
        &self,
        collection: StreamName,
        seq_id: SeqId,
        since: Instant,
        timeout: Option<Duration>,
    ) -> Result<()> {
        let Supervisor { ingest, roster, cursor, .. } = self;
        ingest.0.hub.check_open()?;
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let cursor = ingest.collection(&collection).cursor(cursor);
        let mut obsolete = None;
        loop {
            if cursor
                .wait_while(seq_id, deadline, || self.tenure().is_none() && roster.check_running().is_ok())?
            {
                return Ok(());
            }
            // The lease may be lost before a visit has taken place.
            let next_look = Instant::now() + lease::POLL_INTERVAL;
            let until = deadline.map_or(next_look, |deadline| deadline.min(next_look));
            let member = roster.wait_for_member(collection.id(), obsolete.as_ref(), until)?;
            // Any check that began after this wait serves it too, so that many waits share a request.
            if member.as_ref().is_none_or(|member| *member.checked_at.lock() <= Some(since)) {
                check(&cursor, &collection, member.as_deref(), seq_id, deadline)?;
            }
            let Some(member) = member else {
                if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                    return Err(Error::TimedOut { stream: collection, seq_id });
                }
                continue;
            };
            if !member.is_obsolete(ingest.any_log()) {
                let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
                let subscription = member.subscription.as_ref().map_err(|failure| failure.error.clone())?;
                match subscription.wait_for(seq_id, remaining) {
                    Err(error @ Error::TimedOut { .. }) => return Err(error),
                    // The next subscription may deliver the records.
                    Err(_) if member.is_obsolete(ingest.any_log()) => {}
                    result => return result,
                }
            }
            roster.revisit(collection.id());
            obsolete = Some(member);
        }
    }
}

/// Fails unless the collection exists, and makes its member obsolete if another process has deleted it or moved its cursor.
fn check(
    cursor: &CollectionCursor,
    collection: &StreamName,
    member: Option<&Member>,
    awaited: SeqId,
    deadline: Option<Instant>,
) -> Result<()> {
    let began = Instant::now();
    // This also brings a remote collection's deletions up to date.
    let (status, state) = cursor.look_up(SeqId(0), awaited, deadline)?;
    if !status.exists() {
        let message = format!("cannot wait for collection {collection}: it has no records, or was deleted");
        return Err(Error::Invalid(message));
    }
    if let Some(member) = member {
        member.compare_cursor(&state);
        let mut checked_at = member.checked_at.lock();
        *checked_at = checked_at.max(Some(began));
    }
    Ok(())
}
