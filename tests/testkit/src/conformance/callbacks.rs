//! Leaving, and what a callback may do while it is called.

use std::sync::mpsc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::Checked;
use super::client::Client;
use super::ensure::{ensure, ensure_eq};
use super::samples::{collection, ids, numbers, record, seq_ids};
use super::seen::{Gate, longest, until};
use stratalog::SeqId;
use stratalog::{Delivery, SubscribeOptions};

pub(super) fn unsubscribing_an_unknown_id_is_no_error(ingest: &Client) -> Checked {
    ingest.unsubscribe(&"nobody".into())?;
    let seen = ingest.seen(1, SubscribeOptions::new())?;
    ingest.unsubscribe(&seen.id)?;
    ingest.unsubscribe(&seen.id)?;
    Ok(())
}

pub(super) fn no_call_follows_an_unsubscribe(ingest: &Client) -> Checked {
    for round in 0..20 {
        let mut seen = ingest.seen(1, SubscribeOptions::new())?;
        let producer = ingest.threads(1, |ingest, _| {
            (0..20).try_for_each(|n| ingest.submit_embedding(collection(1), &record(n)).map(drop))
        });
        if round % 2 == 0 {
            seen.take(1)?;
        }
        ingest.unsubscribe(&seen.id)?;
        seen.so_far();
        producer.join()?.pop().unwrap_or(Ok(()))?;
        let mut fence = ingest.seen(1, SubscribeOptions::new())?;
        ingest.submit_embedding(collection(1), &record(99))?;
        fence.take(1)?;
        ingest.unsubscribe(&fence.id)?;
        ensure_eq!(seen.so_far(), [], "records delivered after unsubscribe returned");
    }
    Ok(())
}

pub(super) fn unsubscribe_waits_for_the_call_that_runs(ingest: &Client) -> Checked {
    let threaded = SubscribeOptions::new().delivery(Delivery::Threaded);
    let (mut seen, gate) = Gate::consumer(ingest, threaded)?;
    let id = seen.id.clone();
    ingest.submit_embedding(collection(1), &record(0))?;
    seen.call()?;
    let (tell, told) = mpsc::channel();
    let leaver = ingest.threads(1, move |ingest, _| {
        let outcome = ingest.unsubscribe(&id);
        let _ = tell.send(());
        outcome
    });
    let early = told.recv_timeout(Duration::from_millis(50));
    ensure!(early.is_err(), "unsubscribe returned while the callback was running");
    gate.open_once();
    told.recv_timeout(longest()).map_err(|_| "unsubscribe did not return after the call")?;
    leaver.join()?.pop().unwrap_or(Ok(()))?;
    ingest.submit_embedding(collection(1), &record(1))?;
    ensure_eq!(seen.so_far(), [], "records delivered after unsubscribe returned");
    Ok(())
}

/// Subscribes a consumer that unsubscribes itself in its first call, and says whether it ever ran again.
pub(super) fn unsubscribes_itself(ingest: &Client, delivery: Delivery) -> Checked {
    // A callback knows its id only once its subscription is there.
    let known = Arc::new(OnceLock::new());
    let (own, inside) = (Arc::clone(&known), ingest.clone());
    let options = SubscribeOptions::new().delivery(delivery).max_batch_records(1);
    let mut seen = ingest.calling(1, options, move |_| {
        let id = own.get().ok_or("called before anything was submitted")?;
        Ok(inside.unsubscribe(id)?)
    })?;
    let _ = known.set(seen.id.clone());
    let returned = ingest.submit(1, 0..3)?;
    ensure_eq!(seq_ids(&seen.take(1)?), returned[..1], "SeqIds delivered ({delivery:?})");
    until(ingest, &seen.id, "its status to be gone", |status| status.is_none())?;
    let mut fence = ingest.seen(1, SubscribeOptions::new())?;
    ingest.submit_embedding(collection(1), &record(3))?;
    fence.take(1)?;
    ensure_eq!(seen.so_far(), [], "records delivered after it left ({delivery:?})");
    Ok(())
}

pub(super) fn a_callback_may_unsubscribe_itself(ingest: &Client) -> Checked {
    unsubscribes_itself(ingest, Delivery::Threaded)
}

/// Subscribes a consumer that submits, from inside, to its own collection and to another one, until
/// there are enough.
pub(super) fn submits_from_inside(ingest: &Client, delivery: Delivery) -> Checked {
    let (inside, options) = (ingest.clone(), SubscribeOptions::new().delivery(delivery));
    let mut seen = ingest.calling(1, options.clone(), move |records| {
        for offset in records.iter().map(|one| one.log_offset.0).filter(|offset| *offset < 10) {
            inside.submit_embedding(collection(1), &record(offset + 1))?;
            inside.submit_embedding(collection(2), &record(offset))?;
        }
        Ok(())
    })?;
    let mut other = ingest.seen(2, options)?;
    ingest.submit_embedding(collection(1), &record(1))?;
    let due: Vec<_> = (1..=10).map(|n| format!("id {n}")).collect();
    let found = seen.take(10)?;
    let mut offsets: Vec<_> = found.iter().map(|r| r.log_offset.0).collect();
    // A call that submits may be told of it only when it has returned.
    offsets.sort_unstable();
    ensure_eq!(offsets, (1..=10).collect::<Vec<_>>(), "log_offsets delivered ({delivery:?})");
    ensure_eq!(ids(&other.take(9)?), due[..9], "ids delivered of the other collection ({delivery:?})");
    Ok(())
}

pub(super) fn a_callback_may_submit(ingest: &Client) -> Checked {
    submits_from_inside(ingest, Delivery::Threaded)
}

pub(super) fn a_callback_may_subscribe_another(ingest: &Client) -> Checked {
    for delivery in [Delivery::Threaded, Delivery::Inline] {
        ingest.submit(1, 0..3)?;
        let newest = ingest.status()?.newest_seq_id;
        let (inside, (tell, told)) = (ingest.clone(), mpsc::channel());
        let options = SubscribeOptions::new().delivery(delivery);
        let mut options_inside = Some(options.clone().start(SeqId(0)));
        let outer = ingest.calling(1, options, move |_| {
            let Some(options) = options_inside.take() else { return Ok(()) };
            let _ = tell.send(inside.seen(1, options)?);
            Ok(())
        })?;
        ingest.submit_embedding(collection(1), &record(3))?;
        let mut seen = told.recv_timeout(longest())?;
        let due = numbers(1..=newest.0 + 1);
        ensure_eq!(seq_ids(&seen.take(due.len())?), due, "SeqIds the inner one got ({delivery:?})");
        ingest.unsubscribe(&outer.id)?;
    }
    Ok(())
}

pub(super) fn a_callback_may_advance_a_cursor(ingest: &Client) -> Checked {
    for (delivery, name) in [(Delivery::Threaded, "threaded"), (Delivery::Inline, "inline")] {
        let inside = ingest.clone();
        let options = SubscribeOptions::new().delivery(delivery);
        let mut seen = ingest.calling(1, options, move |records| {
            if let Some(last) = records.last() {
                inside.advance_cursor(collection(1), name, last.seq_id)?;
            }
            Ok(())
        })?;
        let returned = ingest.submit(1, 0..5)?;
        seen.take(5)?;
        let found = ingest.cursor(1, name)?.map(|(seq_id, _)| seq_id);
        ensure_eq!(found, returned.last().copied(), "the cursor ({delivery:?})");
    }
    Ok(())
}
