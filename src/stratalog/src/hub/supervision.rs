//! What only a supervised subscription does. The delivery loop calls these steps, which any other subscription passes.

use std::sync::Arc;

use super::delivery::{Outcome, call_user_code, handle_read_error};
use super::scheduler::Termination;
use super::subscription::{Subscription, Task};
use super::{AnyLog, Hook, Incarnation, Incident, Interrupt, Reporter};
use crate::error::{Error, Result};
use crate::ids::SeqId;
use crate::log::metadata::claims::{ClaimedCursor, Hold};
use crate::log::{Cursor, CursorUpdate};
use crate::sync::atomic::Ordering;
use crate::sync::thread;

const LEASE_EXPIRED: &str = "the log has not renewed the consumer's lease in time, so delivery waits until it has; \
                             if the log or the link to it is always this slow, raise lease_timeout";

/// Makes a subscription one of many that form a consumer, whose owner replaces it if it is
/// [displaced](super::Subscription::is_displaced).
#[derive(Debug, Clone)]
pub(crate) struct Supervision {
    pub(crate) opened: OpenedCursor,
    /// This is shared by the subscriptions of one consumer.
    pub(crate) reporter: Arc<Reporter>,
    /// Says whether user code may start. It must not block.
    pub(crate) lease: Hook<dyn Fn() -> LeaseState + Send + Sync>,
    /// Whether a restore of the log displaces the subscription instead of stopping it.
    pub(crate) follows_restores: bool,
}

/// The state of the lease under which a subscription has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Valid,
    /// The lease has not been renewed in time, but may yet be.
    Expired,
    /// Another process may have delivered records since the subscription started.
    Lost,
}

/// A cursor that a supervisor has found or created, together with those of other streams.
#[derive(Debug, Clone)]
pub(crate) struct OpenedCursor {
    pub(crate) cursor: Cursor,
    pub(crate) generation: u64,
    /// The incarnation whose name the supervisor has read.
    pub(crate) incarnation: Incarnation,
    /// The log's [invalidations](AnyLog::invalidations) before the cursor was read.
    pub(crate) invalidations: u64,
    /// Whether the cursor was found at the deletion that precedes that incarnation.
    pub(crate) is_at_deletion: bool,
    /// Whether that deletion [blocks](crate::log::CursorState::is_blocked) the cursor.
    pub(crate) is_blocked: bool,
    /// Whether the subscription starts with the deletion hook, as it does at a deletion and if its consumer has asked.
    pub(crate) calls_hook: bool,
    /// Whether the stream has had no record since, so that nothing follows the deletion.
    pub(crate) is_deleted: bool,
    /// The error that stops the subscription once it has called that hook, or because it has none.
    pub(crate) stop: Option<Error>,
}

impl OpenedCursor {
    /// Returns the start position and a hold on the cursor. This makes no request.
    pub(super) fn adopt(&self, log: &dyn AnyLog, allow_unsynced: bool) -> Result<(SeqId, Option<Hold>)> {
        let Cursor { stream, name, seq_id, .. } = &self.cursor;
        if !allow_unsynced {
            log.sync_through(*seq_id)?;
        }
        let claim = ClaimedCursor::new(log, *stream, name);
        let hold = claim.adopt(self.generation);
        claim.set_awaits_hook(self.is_blocked);
        Ok((*seq_id, Some(hold)))
    }
}

/// Waits for the lease, and calls the hook with which the subscription has to start.
pub(super) fn before_read(
    log: &dyn AnyLog,
    subscription: &Subscription,
    task: &mut Task,
) -> Result<(), Outcome> {
    let Some(supervision) = &subscription.options.supervision else { return Ok(()) };
    wait_for_lease(log, subscription, supervision, task)?;
    if subscription.awaits_hook.load(Ordering::SeqCst) {
        pass_deletion(log, subscription, &supervision.opened, task)?;
        subscription.awaits_hook.store(false, Ordering::SeqCst);
    }
    Ok(())
}

/// Checks the cursor before the first batch of a turn, and waits for the lease, which the read through `last` may have outlasted.
pub(super) fn before_callback(
    log: &dyn AnyLog,
    subscription: &Subscription,
    task: &mut Task,
    last: SeqId,
    starts_turn: bool,
) -> Result<(), Outcome> {
    let Some(supervision) = &subscription.options.supervision else { return Ok(()) };
    if starts_turn && has_cursor_moved(log, subscription, task) {
        return Err(displace(subscription));
    }
    if supervision.lease.0() != LeaseState::Valid {
        wait_for_lease(log, subscription, supervision, task)?;
        // The cause may have been a failover, which has lost the batch.
        log.check_position(subscription.stream, last)
            .map_err(|error| Outcome::Unreachable(error.to_string()))?;
    }
    wait_for_lease(log, subscription, supervision, task)
}

/// Ends the subscription if another one has to start from the cursor.
pub(super) fn after_failed_read(subscription: &Subscription, error: &Error) -> Result<(), Outcome> {
    if is_overtaken(subscription, error) {
        subscription.cursor().inspect(|cursor| cursor.report_overlap());
    }
    if is_displacement(subscription, error) { Err(displace(subscription)) } else { Ok(()) }
}

/// Ends the subscription if the result of a [save](super::cursor::ConsumerCursor::save) shows that its cursor has moved.
pub(super) fn after_save(subscription: &Subscription, result: &Result<bool>) -> Result<(), Outcome> {
    let is_displaced = match result {
        Ok(is_passed) => *is_passed && subscription.is_supervised(),
        Err(error) => is_displacement(subscription, error),
    };
    if is_displaced { Err(displace(subscription)) } else { Ok(()) }
}

/// Returns whether `error` shows that another process has consumed and purged the subscription's records.
pub(super) fn is_overtaken(subscription: &Subscription, error: &Error) -> bool {
    matches!(error, Error::Purged { past_cursor: false, .. }) && subscription.is_supervised()
}

/// Returns once the lease allows user code to start. This keeps the thread, because the end of a turn discards what has
/// been read, and on a slow link the next read would make the lease expire again.
fn wait_for_lease(
    log: &dyn AnyLog,
    subscription: &Subscription,
    supervision: &Supervision,
    task: &mut Task,
) -> Result<(), Outcome> {
    if supervision.lease.0() == LeaseState::Expired {
        subscription.record_failed_attempt(Incident::LogFailure, LEASE_EXPIRED.to_owned());
    }
    loop {
        match supervision.lease.0() {
            LeaseState::Valid => return Ok(()),
            _ if subscription.is_cancelled() => return Err(Outcome::Terminated(Termination::Closed)),
            LeaseState::Expired => thread::sleep(Interrupt::POLL_INTERVAL),
            LeaseState::Lost => break,
        }
    }
    // A restore of the log also takes the lease away. That must stop the subscription as it does any other, whereas its
    // successor would start from the restored cursor without a word.
    task.reader.check_position(log).map_err(|error| handle_read_error(subscription, task, error))?;
    Err(displace(subscription))
}

/// Calls the deletion hook. If the stream has been created again, the first save then moves the cursor past the deletion.
/// Otherwise, this removes the cursor and ends the subscription.
fn pass_deletion(
    log: &dyn AnyLog,
    subscription: &Subscription,
    opened: &OpenedCursor,
    task: &mut Task,
) -> Result<(), Outcome> {
    // A power cut must not bring back a stream that the store has erased.
    if !subscription.options.allow_unsynced {
        log.sync_through(log.log_committed())
            .map_err(|error| handle_read_error(subscription, task, error))?;
    }
    // A later deletion has a subscription of its own, which need not wait for the retries of this one.
    subscription.incarnation.check(log).map_err(|error| handle_read_error(subscription, task, error))?;
    if let Some(hook) = &task.on_delete {
        call_user_code("the deletion hook", || hook.0(&subscription.collection_key()))?;
        ClaimedCursor::new(log, subscription.stream, &opened.cursor.name).set_awaits_hook(false);
        task.on_delete = None;
        task.attempts = 0;
        subscription.end_failures();
    }
    if let Some(error) = &opened.stop {
        subscription.record_stop(error, error.to_string());
        return Err(Outcome::Terminated(Termination::Stopped));
    }
    if !opened.is_deleted {
        return Ok(());
    }
    Err(if opened.is_at_deletion { remove_cursor(log, subscription, opened) } else { displace(subscription) })
}

/// Removes the cursor of a deleted stream, which leaves the rest to the supervisor.
fn remove_cursor(log: &dyn AnyLog, subscription: &Subscription, opened: &OpenedCursor) -> Outcome {
    let Cursor { stream, name, .. } = &opened.cursor;
    let remove = || log.update_cursor(*stream, name, CursorUpdate::Drop, opened.generation);
    let is_created_again =
        || log.fetch_newest(&[*stream]).is_ok() && subscription.incarnation.has_had_records(log);
    let describe = |error: Error| format!("failed to remove cursor {name:?} after the deletion: {error}");
    match subscription.interrupt.with_grace().scope(remove) {
        Ok(_) | Err(Error::CursorReset { .. }) => displace(subscription),
        Err(Error::Closed) => Outcome::Terminated(Termination::Closed),
        Err(error) if error.is_unavailable() => Outcome::Unreachable(describe(error)),
        // The log then refuses the removal.
        Err(_) if is_created_again() => displace(subscription),
        Err(error) => Outcome::Failed(Incident::LogFailure, describe(error)),
    }
}

/// Returns whether someone else has moved the cursor. The next save would reveal this only after a turn had been
/// delivered out of order, and never while the callback fails.
fn has_cursor_moved(log: &dyn AnyLog, subscription: &Subscription, task: &Task) -> bool {
    // A consumer that advances the cursor itself must keep its hold, or a late advance would undo the rollback.
    let Some(own) = subscription.cursor() else { return false };
    let state = task.reader.cursor_state().or_else(|| log.cursor_state(subscription.stream, &own.name).ok());
    // Without a state, the save still makes the same check.
    let Some(state) = state else { return false };
    if state.generation != own.generation {
        return true;
    }
    let is_ahead = state.cursor.is_some_and(|cursor| cursor.seq_id > task.reader.position());
    if is_ahead {
        own.report_overlap();
    }
    is_ahead
}

/// Returns whether `error` leaves it to the supervisor to start another subscription from the cursor. That start fails
/// if retention has purged past the cursor, so no record is skipped unnoticed.
fn is_displacement(subscription: &Subscription, error: &Error) -> bool {
    subscription.options.supervision.as_ref().is_some_and(|supervision| match error {
        Error::Deleted { .. } | Error::Purged { .. } | Error::CursorReset { .. } => true,
        Error::Diverged { .. } => supervision.follows_restores,
        _ => false,
    })
}

/// Ends the subscription without a report.
fn displace(subscription: &Subscription) -> Outcome {
    subscription.displaced.store(true, Ordering::SeqCst);
    Outcome::Terminated(Termination::Unsubscribed)
}
