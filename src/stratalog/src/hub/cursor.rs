//! Advances the durable cursor of a subscription to what its callback took.

use super::state::HubState;
use super::subscription::{Subscription, Work};
use crate::error::{Error, Result};
use crate::ids::SeqId;

/// Why the cursor was not advanced.
pub(super) enum NotAdvanced {
    Closed,
    Failed(String),
    Unreachable(String),
}

/// Advances the cursor to what was taken, if it is not there yet: never before it was taken.
pub(super) fn advance(
    state: &HubState,
    subscription: &Subscription,
    work: &mut Work,
) -> Result<(), NotAdvanced> {
    let (Some(owed), Some((name, purge))) = (work.owed, &subscription.config.cursor) else { return Ok(()) };
    match advance_to(state, subscription, name, owed) {
        Err(Error::Closed) => return Err(NotAdvanced::Closed),
        // It may have advanced; to advance it again does no harm.
        Err(error @ (Error::Unreachable { .. } | Error::OutcomeUnknown { .. })) => {
            return Err(NotAdvanced::Unreachable(format!("cursor {name:?}: {error}")));
        }
        Err(error) => return Err(NotAdvanced::Failed(format!("cursor {name:?}: {error}"))),
        Ok(()) => {}
    }
    work.owed = None;
    subscription.cursor_advanced();
    if *purge && let Err(error) = state.feed.purge_passed(subscription.stream) {
        subscription.note_failure(format!("purge up to cursor {name:?}: {error}"));
    }
    Ok(())
}

fn advance_to(state: &HubState, subscription: &Subscription, name: &str, owed: SeqId) -> Result<()> {
    let (feed, stream) = (&state.feed, subscription.stream);
    let is_there =
        || feed.cursor(stream, name).is_ok_and(|cursor| cursor.is_some_and(|cursor| cursor.seq_id >= owed));
    match feed.advance_cursor(stream, name, owed) {
        Err(Error::CursorDirection { .. }) if is_there() => Ok(()),
        advanced => advanced.map(drop),
    }
}
