//! A callback that fails: offered again, counted, seen, given up at last, and nothing skipped.

use std::panic::resume_unwind;
use std::sync::mpsc;
use std::time::Duration;

use super::Checked;
use super::client::Client;
use super::ensure::{ensure, ensure_eq};
use super::samples::{collection, numbers, record, seq_ids};
use super::seen::{Seen, stopped, until};
use stratalog::SeqId;
use stratalog::ingest::{LogRecord, Result};
use stratalog::{ConsumeError, SubscribeOptions, SubscriptionState};

type Consumed = Result<(), ConsumeError>;

/// Subscribes a consumer whose first calls end as `failure` says. Every call is seen, failed ones too.
pub(super) fn failing(
    ingest: &Client,
    options: SubscribeOptions,
    times: usize,
    failure: fn() -> Consumed,
) -> Result<Seen> {
    let (tell, calls) = mpsc::channel();
    let mut left = times;
    let consume = move |records: &[LogRecord]| {
        let _ = tell.send(records.to_vec());
        if left > 0 {
            left -= 1;
            return failure();
        }
        Ok(())
    };
    Seen::of(ingest.subscribe(collection(1), options, Box::new(consume)), calls)
}

pub(super) fn refuse() -> Consumed {
    Err("no room in the index".into())
}

/// A panic without the message on standard error.
fn panic() -> Consumed {
    resume_unwind(Box::new("the consumer's own panic"))
}

/// Short pauses, so that the suite need not wait.
pub(super) fn patient() -> SubscribeOptions {
    SubscribeOptions::new().initial_backoff(Duration::from_millis(1)).max_backoff(Duration::from_millis(5))
}

pub(super) fn a_callback_that_fails_gets_the_same_records_again(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    let mut seen = failing(ingest, patient().start(SeqId(0)).max_batch_records(2), 3, refuse)?;
    let first = seen.call()?;
    for again in 1..=3 {
        ensure_eq!(seen.call()?, first, "records offered the {again}. time again");
    }
    let mut found = seq_ids(&first);
    found.extend(seq_ids(&seen.take(5 - first.len())?));
    ensure_eq!(found, numbers(1..=5), "SeqIds taken");
    Ok(())
}

pub(super) fn a_failing_callback_holds_up_nobody_else(ingest: &Client) -> Checked {
    let mut failing = failing(ingest, patient().max_attempts(None), usize::MAX, refuse)?;
    let mut others = ingest.seen(1, SubscribeOptions::new())?;
    for n in 0..50 {
        ingest.submit_embedding(collection(1), &record(n))?;
    }
    ensure_eq!(others.take(50)?.len(), 50, "records delivered to another subscription");
    for _ in 0..12 {
        let offered = failing.call()?;
        ensure_eq!(offered.first().map(|r| r.seq_id), Some(SeqId(1)), "the first record offered");
    }
    ingest.unsubscribe(&failing.id)?;
    Ok(())
}

pub(super) fn failures_are_counted_and_shown(ingest: &Client) -> Checked {
    let seen = failing(ingest, patient().max_attempts(None), usize::MAX, refuse)?;
    ingest.submit(1, 0..3)?;
    until(ingest, &seen.id, "three failures in the status", |status| {
        status.is_some_and(|s| {
            s.failures >= 3
                && s.last_error.as_deref().is_some_and(|error| error.contains("no room in the index"))
                && (s.delivered, s.lag_records) == (0, 3)
                && s.state == SubscriptionState::Retrying
        })
    })
}

pub(super) fn a_subscription_that_gives_up_keeps_its_error_and_skips_nothing(ingest: &Client) -> Checked {
    let mut seen = failing(ingest, patient().max_attempts(4), usize::MAX, refuse)?;
    ingest.submit_embedding(collection(1), &record(0))?;
    stopped(ingest, &seen.id)?;
    let status = ingest.subscription(&seen.id)?.ok_or("expected its status to be kept, found none")?;
    ensure_eq!((status.failures, status.delivered), (4, 0), "failures and records taken");
    let error = status.last_error.unwrap_or_default();
    ensure!(error.contains("no room in the index"), "expected the callback's error, found {error:?}");
    // What comes later is not offered to it: that would be to skip what it could not take.
    let mut fence = ingest.seen(1, SubscribeOptions::new())?;
    ingest.submit_embedding(collection(1), &record(1))?;
    fence.take(1)?;
    ensure_eq!(seq_ids(&seen.so_far()), [SeqId(1); 4], "SeqIds offered");
    Ok(())
}

pub(super) fn a_panic_is_contained_and_is_a_failure_like_any_other(ingest: &Client) -> Checked {
    let mut seen = failing(ingest, patient(), 2, panic)?;
    ingest.submit_embedding(collection(1), &record(0))?;
    ensure_eq!(seq_ids(&seen.take(3)?), [SeqId(1); 3], "SeqIds offered");
    ingest.submit_embedding(collection(1), &record(1))?;
    ensure_eq!(seq_ids(&seen.take(1)?), [SeqId(2)], "SeqIds offered then");
    let status = ingest.subscription(&seen.id)?.ok_or("expected a status, found none")?;
    ensure_eq!(status.failures, 2, "failures");
    let error = status.last_error.unwrap_or_default();
    ensure!(error.contains("the consumer's own panic"), "expected what it panicked with, found {error:?}");
    Ok(())
}
