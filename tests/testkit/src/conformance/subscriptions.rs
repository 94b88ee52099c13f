//! A subscription gets exactly its range of its collection.

use super::Checked;
use super::client::Client;
use super::ensure::{ensure, ensure_eq, ensure_refused};
use super::samples::{collection, ids, numbers, record, seq_ids};
use super::seen::until;
use stratalog::Error as LogError;
use stratalog::ingest::Consumer as _;
use stratalog::ingest::Error;
use stratalog::{LogOffset, SeqId};
use stratalog::{SubscribeOptions, SubscriptionId, SubscriptionState};

pub(super) fn start_none_delivers_only_what_commits_after_the_call(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(None))?;
    ingest.submit(1, 5..7)?;
    ensure_eq!(seq_ids(&seen.take(2)?), numbers(6..=7), "SeqIds delivered");
    Ok(())
}

pub(super) fn start_0_is_an_ordinary_start(ingest: &Client) -> Checked {
    // Also in a log that is empty.
    let mut early = ingest.seen(1, SubscribeOptions::new().start(SeqId(0)))?;
    ingest.submit(1, 0..5)?;
    let mut late = ingest.seen(1, SubscribeOptions::new().start(ingest.min_seqid()))?;
    ensure_eq!(seq_ids(&early.take(5)?), numbers(1..=5), "SeqIds delivered to the first");
    ensure_eq!(seq_ids(&late.take(5)?), numbers(1..=5), "SeqIds delivered to the later");
    Ok(())
}

pub(super) fn the_newest_seq_id_is_an_ordinary_start(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(SeqId(5)))?;
    ingest.submit_embedding(collection(1), &record(5))?;
    ensure_eq!(seq_ids(&seen.take(1)?), [SeqId(6)], "SeqIds delivered");
    Ok(())
}

pub(super) fn start_is_exclusive_and_end_inclusive(ingest: &Client) -> Checked {
    for n in 0..4 {
        ingest.submit(1, n * 5..n * 5 + 5)?;
    }
    for (start, end) in [(0, 20), (0, 1), (4, 5), (5, 6), (3, 12), (19, 20), (7, 8)] {
        let options = SubscribeOptions::new().start(SeqId(start)).end(SeqId(end));
        let mut seen = ingest.seen(1, options)?;
        seen.ended(ingest)?;
        ensure_eq!(seq_ids(&seen.so_far()), numbers(start + 1..=end), "SeqIds above {start} up to {end}");
    }
    Ok(())
}

pub(super) fn a_subscription_ends_by_itself_when_its_end_is_reached(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(SeqId(0)).end(SeqId(5)))?;
    // Nothing is submitted any more: it must not wait for something beyond its end.
    seen.ended(ingest)?;
    ingest.submit(1, 5..8)?;
    let mut fence = ingest.seen(1, SubscribeOptions::new().start(SeqId(5)))?;
    fence.take(3)?;
    ensure_eq!(seq_ids(&seen.so_far()), numbers(1..=5), "SeqIds delivered");
    Ok(())
}

pub(super) fn an_end_that_is_still_to_come_is_waited_for(ingest: &Client) -> Checked {
    let mut seen = ingest.seen(1, SubscribeOptions::new().end(SeqId(3)))?;
    ingest.submit_embedding(collection(1), &record(0))?;
    ensure_eq!(seq_ids(&seen.take(1)?), [SeqId(1)], "SeqIds delivered first");
    // One batch that reaches beyond the end.
    ingest.submit(1, 1..6)?;
    seen.ended(ingest)?;
    ensure_eq!(seq_ids(&seen.so_far()), numbers(2..=3), "SeqIds delivered then");
    Ok(())
}

pub(super) fn an_end_that_belongs_to_another_collection_ends_it_as_well(ingest: &Client) -> Checked {
    ingest.submit(1, 0..2)?;
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(SeqId(0)).end(SeqId(4)))?;
    // Where each collection has its own numbers, the end belongs to this one.
    let (other, last) = if ingest.has_one_order { (2, 2) } else { (1, 4) };
    ingest.submit(other, 0..3)?;
    seen.ended(ingest)?;
    ensure_eq!(seq_ids(&seen.so_far()), numbers(1..=last), "SeqIds delivered");
    Ok(())
}

pub(super) fn a_start_at_or_after_the_end_is_an_error(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    for (start, end) in [(0, 0), (3, 3), (4, 2), (5, 1)] {
        ensure_refused!(
            ingest.seen(1, SubscribeOptions::new().start(SeqId(start)).end(SeqId(end))),
            Error::Log(LogError::OutOfRange { .. }),
            "start {start} and end {end}"
        );
    }
    // From now on, up to what is there already: nothing could ever come.
    ensure_refused!(
        ingest.seen(1, SubscribeOptions::new().end(SeqId(5))),
        Error::Log(LogError::OutOfRange { .. }),
        "no start and an end that has passed"
    );
    ensure_eq!(ingest.status()?.subscriptions.len(), 0, "subscriptions");
    Ok(())
}

pub(super) fn a_start_beyond_the_newest_seq_id_is_an_error(ingest: &Client) -> Checked {
    for newest in [0, 5].map(SeqId) {
        for beyond in [newest.next(), SeqId(1_000_000), ingest.max_seqid(), SeqId(u64::MAX)] {
            ensure_refused!(
                ingest.seen(1, SubscribeOptions::new().start(beyond)),
                Error::Log(LogError::NotCommitted { .. }),
                "a start at {beyond} where {newest} is the newest"
            );
        }
        ingest.submit(1, 0..5)?;
    }
    Ok(())
}

pub(super) fn an_id_in_use_is_an_error_and_free_again_after_unsubscribe(ingest: &Client) -> Checked {
    let named = || SubscribeOptions::new().id("indexer");
    let seen = ingest.seen(1, named())?;
    ensure_eq!(seen.id, SubscriptionId::from("indexer"), "the id");
    for taken in [1, 2] {
        ensure_refused!(
            ingest.seen(taken, named()),
            Error::Log(LogError::SubscriptionConflict { subscription, cursor: None }) if subscription == "indexer",
            "an id in use"
        );
    }
    ingest.unsubscribe(&seen.id)?;
    ingest.seen(2, named())?;
    let (one, other) = (ingest.seen(1, SubscribeOptions::new())?, ingest.seen(1, SubscribeOptions::new())?);
    ensure!(one.id != other.id, "expected ids of their own, found {} twice", one.id);
    Ok(())
}

pub(super) fn other_collections_are_not_delivered(ingest: &Client) -> Checked {
    ingest.submit(2, 0..5)?;
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(SeqId(0)))?;
    for n in 0..20 {
        ingest.submit_embedding(collection(n % 2), &record(n))?;
    }
    let odd: Vec<_> = (0..10).map(|n| format!("id {}", n * 2 + 1)).collect();
    ensure_eq!(ids(&seen.take(10)?), odd, "ids delivered");
    ensure_eq!(ingest.read(3)?, [], "records of a collection without any");
    Ok(())
}

pub(super) fn every_subscription_gets_everything(ingest: &Client) -> Checked {
    let mut all = Vec::new();
    for _ in 0..8 {
        let seen = ingest.seen(1, SubscribeOptions::new().start(SeqId(0)))?;
        ingest.submit(1, 0..5)?;
        all.push(seen);
    }
    for (k, seen) in all.iter_mut().enumerate() {
        ensure_eq!(seq_ids(&seen.take(40)?), numbers(1..=40), "SeqIds delivered to subscription {k}");
    }
    Ok(())
}

pub(super) fn records_are_delivered_in_batches_within_the_limit_asked_for(ingest: &Client) -> Checked {
    ingest.submit(1, 0..100)?;
    let options = SubscribeOptions::new().start(SeqId(0)).end(SeqId(100)).max_batch_records(32);
    let mut seen = ingest.seen(1, options)?;
    let mut sizes = Vec::new();
    while sizes.iter().sum::<usize>() < 100 {
        sizes.push(seen.call()?.len());
    }
    ensure!(
        sizes.iter().all(|size| (1..=32).contains(size)),
        "expected 1 to 32 records a call, found {sizes:?}"
    );
    ensure!(sizes.len() < 50, "expected batches, found {} calls for 100 records", sizes.len());
    Ok(())
}

pub(super) fn min_and_max_seq_id_are_0_and_i64_max(ingest: &Client) -> Checked {
    ensure_eq!(ingest.min_seqid(), SeqId(0), "min_seqid");
    ensure_eq!(ingest.max_seqid(), SeqId(i64::MAX as u64), "max_seqid");
    let all = SubscribeOptions::new().start(ingest.min_seqid()).end(ingest.max_seqid());
    let mut seen = ingest.seen(1, all)?;
    ingest.submit_embedding(collection(1), &record(0))?;
    ensure_eq!(seen.take(1)?.len(), 1, "records between them");
    Ok(())
}

pub(super) fn status_shows_where_a_subscription_stands(ingest: &Client) -> Checked {
    ensure!(ingest.subscription(&"nobody".into())?.is_none(), "expected no status of an unknown id");
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(SeqId(0)).id("shown"))?;
    ingest.submit(2, 0..2)?;
    ingest.submit(1, 0..5)?;
    seen.take(5)?;
    let last = SeqId(if ingest.has_one_order { 7 } else { 5 });
    until(ingest, &seen.id, "a subscription that has taken all", |status| {
        status.is_some_and(|s| {
            (s.log_offset, s.lag_records, s.delivered, s.failures) == (LogOffset(5), 0, 5, 0)
                && s.seq_id >= last
                && s.state == SubscriptionState::Tailing
                && (s.id == seen.id && s.stream == collection(1) && s.last_error.is_none())
        })
    })
}
