//! Waits until a store has a collection's records.

use super::doubts::{Doubt, Finding};
use super::monitor::Monitor;
use crate::hub::{Interrupt, in_callback};
use crate::sync::Instant;
use crate::{Error, Result, SeqId, StreamName};

/// The number of consecutive failures of a comparison that ends a wait without a timeout.
const MAX_AWAITED_FAILURES: u32 = 4;

impl Monitor {
    /// See [`Feed::wait_for`](super::Feed::wait_for). The user's wait began at `since`, and may make several calls.
    pub(super) fn wait_for(
        &self,
        collection: StreamName,
        seq_id: SeqId,
        since: Instant,
        deadline: Option<Instant>,
    ) -> Result<()> {
        collection.check()?;
        self.check_running()?;
        let writer = &self.writer;
        let has_reached_store = || {
            writer.label.is_confirmed()
                || !writer.feeds(collection.id())
                || writer.interrupt.scope(|| writer.has_consumed(collection.id())).unwrap_or(false)
        };
        loop {
            let was_standby = self.subscriptions.is_standby();
            self.wait_for_delivery(&collection, seq_id, since, deadline)?;
            match (was_standby, self.subscriptions.is_standby()) {
                (false, false) => return Ok(()),
                // This process has taken over, and has yet to wait for its first comparison.
                (true, false) => continue,
                (_, true) if has_reached_store() => return Ok(()),
                (_, true) => {}
            }
            let pause_end = Instant::now() + Interrupt::POLL_INTERVAL;
            self.wait(Some(deadline.map_or(pause_end, |end| end.min(pause_end))), |state| {
                state.reason.clone()
            })?;
            self.check_running()?;
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(Error::TimedOut { stream: collection, seq_id });
            }
        }
    }

    /// Waits until the cursor has passed `seq_id`, after this process's first comparison if it delivers.
    fn wait_for_delivery(
        &self,
        collection: &StreamName,
        seq_id: SeqId,
        since: Instant,
        deadline: Option<Instant>,
    ) -> Result<()> {
        if !self.wait_for_comparison(collection, deadline)? {
            return Err(Error::TimedOut { stream: collection.clone(), seq_id });
        }
        // A check from before the comparison may have missed its rollback of the cursor.
        let since = self.compared_at().map_or(since, |compared_at| since.max(compared_at));
        let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let result = self.subscriptions.continue_wait(collection.clone(), seq_id, since, remaining);
        match (result.map_err(|error| self.explain(error)), self.writer.doubts.get(collection.id())) {
            (Ok(()) | Err(Error::Invalid(_)), Some(Doubt::Confirmed(Finding { message, .. })))
                if !self.subscriptions.is_standby() =>
            {
                Err(Error::Invalid(format!("cannot wait for a collection that has stopped: {message}")))
            }
            (result, _) => result,
        }
    }

    /// Waits until the store has been compared with the log as it is now, or this process stands by. Returns whether that has
    /// happened in time.
    pub(super) fn wait_for_comparison(
        &self,
        collection: &StreamName,
        deadline: Option<Instant>,
    ) -> Result<bool> {
        if in_callback() {
            return Err(Error::Invalid(
                "cannot wait for a feed in a callback, which could deadlock".to_owned(),
            ));
        }
        let failing = |(attempts, error): (u32, &str)| Error::SubscriptionFailing {
            subscription: self.subscriptions.id().as_str().into(),
            stream: collection.clone(),
            attempts,
            last_error: error.to_owned(),
        };
        let outcome = self.wait(deadline, |state| {
            if state.reason.is_some()
                || self.period().is_none_or(|period| state.schedule.has_compared(period))
            {
                return Some(Ok(()));
            }
            let is_late = |attempts| {
                deadline.map_or(attempts >= MAX_AWAITED_FAILURES, |deadline| Instant::now() >= deadline)
            };
            state
                .schedule
                .failures()
                .filter(|(attempts, _)| is_late(*attempts))
                .map(|failures| Err(failing(failures)))
        })?;
        self.check_running()?;
        Ok(outcome.transpose()?.is_some())
    }

    /// Replaces an error that is only the consequence of the feed's end.
    pub(super) fn explain(&self, error: Error) -> Error {
        self.check_running().err().unwrap_or(error)
    }
}
