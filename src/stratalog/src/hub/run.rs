//! A run of a subscription: look into the log, call back, look again, until nothing is left.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::callback::{ConsumeError, PermanentError, discard, panic_message};
use super::cursor::{self, NotAdvanced};
use super::reentrancy::Entered;
use super::scheduler::{Rest, Rested};
use super::slot::Terminal;
use super::state::HubState;
use super::subscription::{Subscription, Work};
use crate::error::{Error, ErrorKind};
use crate::ids::SeqId;
use crate::log::Record;
use crate::sync::Instant;
use crate::sync::atomic::Ordering;

/// After this long, others have their turn.
const TURN: Duration = Duration::from_millis(10);

/// Before the feed is asked again that could not be reached.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(100);

/// How far a run goes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Upto {
    /// Until nothing is left, or its turn is over.
    Dry,
    /// The same, but its turn is not over before this SeqId was taken.
    SeqId(SeqId),
}

enum Outcome {
    /// Nothing was there at the last look.
    Dry,
    /// There may be more.
    TurnOver,
    Failed(String),
    /// The feed could not be reached. That is no failure of the subscription, and is tried again for ever.
    Unreachable(String),
    Over(Terminal),
}

impl From<NotAdvanced> for Outcome {
    fn from(why: NotAdvanced) -> Self {
        match why {
            NotAdvanced::Closed => Outcome::Over(Terminal::Closed),
            NotAdvanced::Failed(why) => Outcome::Failed(why),
            NotAdvanced::Unreachable(why) => Outcome::Unreachable(why),
        }
    }
}

/// Runs a subscription that counts as running on this thread.
pub(super) fn serve(state: &HubState, subscription: &Arc<Subscription>, upto: Upto) {
    let _entered = Entered::callback();
    let Some(mut work) = subscription.work.lock().take() else {
        return state.retire(subscription, None, Terminal::Closed);
    };
    work.source.resume(&subscription.cache);
    let started = Instant::now();
    let mut records = Vec::new();
    loop {
        let run = AssertUnwindSafe(|| run(state, subscription, &mut work, &mut records, upto, started));
        let outcome = catch_unwind(run).unwrap_or_else(|payload| {
            subscription.failed(format!("the hub itself panicked: {}", panic_message(payload.as_ref())));
            discard(payload);
            Outcome::Over(Terminal::Stopped)
        });
        // Records pin the map of their segment.
        records.clear();
        match finish(state, subscription, work, outcome) {
            Some(again) => work = again,
            None => return,
        }
    }
}

fn run(
    state: &HubState,
    subscription: &Subscription,
    work: &mut Work,
    records: &mut Vec<Record>,
    upto: Upto,
    started: Instant,
) -> Outcome {
    loop {
        if subscription.is_leaving() {
            return Outcome::Over(Terminal::Closed);
        }
        if let Err(why) = cursor::advance(state, subscription, work) {
            return why.into();
        }
        // Before the look: a notification from here on causes another look.
        subscription.notified.swap(false, Ordering::AcqRel);
        let read = work.source.fill(state.feed.as_ref(), subscription.config.limits, work.refused, records);
        subscription.steps_back_to(work.source.passed());
        let read = match read {
            Ok(upto) => upto,
            Err(error) => return failed_read(subscription, work, error),
        };
        if records.is_empty() {
            subscription.caught_up(read);
            if subscription.is_inline() {
                state.scheduler().position_moved();
            }
            let ended = subscription.config.end.is_some_and(|end| read >= end);
            return if ended { Outcome::Over(Terminal::Ended) } else { Outcome::Dry };
        }
        let (count, last) = match call(subscription, work, records) {
            Ok(taken) => taken,
            Err(outcome) => {
                work.refused = Some(read);
                work.source.step_back();
                return outcome;
            }
        };
        work.refused = None;
        work.source.advance(last.seq_id);
        let partly = count < records.len();
        if partly {
            work.source.step_back();
        }
        let full = partly || count >= subscription.config.limits.records;
        subscription.took(count, last, full);
        work.owed = subscription.config.cursor.is_some().then_some(last.seq_id);
        if subscription.is_inline() {
            state.scheduler().position_moved();
        }
        // Also if it is about to leave: what was taken was taken.
        if let Err(why) = cursor::advance(state, subscription, work) {
            return why.into();
        }
        let reached = match upto {
            Upto::Dry => true,
            Upto::SeqId(upto) => subscription.position() >= upto,
        };
        if reached && started.elapsed() > TURN {
            return Outcome::TurnOver;
        }
    }
}

/// How many records the callback took, and the last of them. Errors and panics of the callback alike.
fn call<'a>(
    subscription: &Subscription,
    work: &mut Work,
    records: &'a [Record],
) -> Result<(usize, &'a Record), Outcome> {
    let consume = &mut work.consume;
    let failed = |error: ConsumeError| {
        let why = error.to_string();
        if error.is::<PermanentError>() {
            subscription.failed(why);
            return Outcome::Over(Terminal::Stopped);
        }
        Outcome::Failed(why)
    };
    let called = catch_unwind(AssertUnwindSafe(|| consume(records).map_err(failed)));
    let taken = called.unwrap_or_else(|payload| {
        let why = format!("the callback panicked: {}", panic_message(payload.as_ref()));
        discard(payload);
        Err(Outcome::Failed(why))
    });
    let count = taken?.min(records.len());
    let last = count.checked_sub(1).and_then(|last| records.get(last));
    last.map(|last| (count, last))
        .ok_or_else(|| Outcome::Failed("the callback took none of its records".to_owned()))
}

fn failed_read(subscription: &Subscription, work: &mut Work, error: Error) -> Outcome {
    work.source.step_back();
    match error {
        Error::Closed => Outcome::Over(Terminal::Closed),
        Error::Unreachable { .. } => Outcome::Unreachable(error.to_string()),
        error if error.kind() == ErrorKind::Retry => Outcome::Failed(error.to_string()),
        // What is damaged or gone stays so, and stepping over it would skip records silently.
        error => {
            subscription.failed(error.to_string());
            Outcome::Over(Terminal::Stopped)
        }
    }
}

/// Ends a run. Returns the work if it runs on.
fn finish(
    state: &HubState,
    subscription: &Subscription,
    work: Box<Work>,
    outcome: Outcome,
) -> Option<Box<Work>> {
    let rest = match outcome {
        Outcome::Dry => Ok(Rest::Idle),
        Outcome::TurnOver => Ok(Rest::Queued),
        Outcome::Over(how) => Err(how),
        Outcome::Unreachable(why) => {
            subscription.note_failure(why);
            Ok(Rest::Pause(UNREACHABLE_PAUSE))
        }
        Outcome::Failed(why) => {
            let pause = subscription.config.retry.pause_after(subscription.failed(why));
            // Retrying a cursor update cannot succeed once the stream has lost records.
            let pause = pause.filter(|_| state.feed.check_history(subscription.stream).is_ok());
            pause.map(Rest::Pause).ok_or(Terminal::Stopped)
        }
    };
    let (work, how) = match rest {
        Err(how) => (work, how),
        Ok(rest) => match state.scheduler().rest(state.feed.as_ref(), subscription, work, &rest) {
            Rested::Done => return None,
            Rested::RunOn(work) => return Some(work),
            Rested::Leave(work) => (work, Terminal::Closed),
        },
    };
    // The callback goes before anyone that waits is told.
    state.retire(subscription, Some(work), how);
    None
}
