//! Inline delivery: the caller that submitted can read it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Checked;
use super::callbacks::{submits_from_inside, unsubscribes_itself};
use super::client::Client;
use super::ensure::ensure_eq;
use super::failures::{failing, patient, refuse};
use super::samples::{collection, given, numbers, record, records, seq_ids};
use stratalog::SeqId;
use stratalog::ingest::SubmitOptions;
use stratalog::{Delivery, SubscribeOptions};

fn inline() -> SubscribeOptions {
    SubscribeOptions::new().delivery(Delivery::Inline)
}

pub(super) fn an_inline_submit_returns_after_its_subscribers_were_called(ingest: &Client) -> Checked {
    let mut all = (0..3).map(|_| ingest.seen(1, inline())).collect::<Result<Vec<_>, _>>()?;
    for n in 0..20 {
        let returned = ingest.submit(1, n * 3..n * 3 + 3)?;
        for (k, seen) in all.iter_mut().enumerate() {
            ensure_eq!(seq_ids(&seen.so_far()), returned, "SeqIds subscriber {k} had when submit returned");
        }
    }
    Ok(())
}

pub(super) fn an_awaited_submit_completes_after_inline_subscribers_were_called(ingest: &Client) -> Checked {
    let mut seen = ingest.seen(1, inline())?;
    for n in 0..10 {
        let pending = ingest.submit_async(collection(1), &records(n..n + 2), &SubmitOptions::new())?;
        let returned = given(pending.wait()?);
        ensure_eq!(
            seq_ids(&seen.so_far()),
            returned,
            "SeqIds it had been called with at the end of the wait"
        );
    }
    Ok(())
}

pub(super) fn what_is_delivered_on_request_was_called_with_at_return(ingest: &Client) -> Checked {
    let stored = ingest.submit(1, 0..20)?;
    for _ in 0..20 {
        let mut seen = ingest.seen(1, inline().start(SeqId(0)))?;
        ingest.deliver(collection(1))?;
        ensure_eq!(seq_ids(&seen.so_far()), stored, "SeqIds it had been called with");
    }
    Ok(())
}

pub(super) fn an_inline_callback_that_fails_does_not_fail_the_submit(ingest: &Client) -> Checked {
    let mut seen = failing(ingest, patient().delivery(Delivery::Inline), 2, refuse)?;
    ensure_eq!(ingest.submit_embedding(collection(1), &record(0))?, SeqId(1), "the SeqId returned");
    ensure_eq!(seq_ids(&seen.take(3)?), [SeqId(1); 3], "SeqIds offered");
    Ok(())
}

pub(super) fn an_inline_callback_may_submit(ingest: &Client) -> Checked {
    submits_from_inside(ingest, Delivery::Inline)
}

pub(super) fn an_inline_callback_may_unsubscribe_itself(ingest: &Client) -> Checked {
    unsubscribes_itself(ingest, Delivery::Inline)
}

pub(super) fn inline_delivery_keeps_the_order_among_many_producers(ingest: &Client) -> Checked {
    let taken = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&taken);
    let mut seen = ingest.calling(1, inline(), move |records| {
        if let Some(last) = records.last() {
            counted.store(last.seq_id.0, Ordering::SeqCst);
        }
        Ok(())
    })?;
    let producers = ingest.threads(4, move |ingest, _| {
        (0..50).try_for_each(|n| match ingest.submit_embedding(collection(1), &record(n)) {
            Ok(own) if taken.load(Ordering::SeqCst) >= own.0 => Ok(()),
            Ok(own) => Err(format!("submit returned before SeqId {own} was delivered")),
            Err(error) => Err(error.to_string()),
        })
    });
    producers.join()?.into_iter().collect::<Result<(), _>>()?;
    ensure_eq!(seq_ids(&seen.so_far()), numbers(1..=200), "SeqIds delivered");
    Ok(())
}
