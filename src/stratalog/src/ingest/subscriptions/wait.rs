//! Waits until a collection's records have been consumed, by whichever subscription or process.

use std::time::Duration;

use super::supervisor::Supervisor;
use crate::ingest::lease;
use crate::sync::Instant;
use crate::{Error, Result, SeqId, StreamName};

impl Supervisor {
    /// See [`Subscriptions::wait_for`](super::Subscriptions::wait_for).
    pub(super) fn wait_for(
        &self,
        collection: StreamName,
        seq_id: SeqId,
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
            // This also brings a remote collection's deletions up to date.
            let (status, state) = cursor.look_up(SeqId(0), seq_id, deadline)?;
            if !status.exists() {
                let message =
                    format!("cannot wait for collection {collection}: it has no records, or was deleted");
                return Err(Error::Invalid(message));
            }
            let Some(member) = member else {
                if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                    return Err(Error::TimedOut { stream: collection, seq_id });
                }
                continue;
            };
            member.compare_cursor(&state);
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
