//! Between what was there and what commits later nothing is missing, doubled or out of order, and
//! a slow one is slow alone.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::Checked;
use super::client::Client;
use super::ensure::{ensure, ensure_eq};
use super::samples::{collection, numbers, record, seq_ids};
use super::seen::{Gate, longest};
use stratalog::SeqId;
use stratalog::ingest::{LogRecord, Result};
use stratalog::{Delivery, PullOptions, SubscribeOptions};

pub(super) fn what_is_submitted_during_the_backfill_comes_once_and_in_order(ingest: &Client) -> Checked {
    ingest.submit(1, 0..10)?;
    let options = SubscribeOptions::new().start(SeqId(0)).max_batch_records(5).delivery(Delivery::Threaded);
    let (mut seen, gate) = Gate::consumer(ingest, options)?;
    // It is in the middle of its backfill, and its callback blocks.
    let mut found = seq_ids(&seen.call()?);
    for n in 0..20 {
        ingest.submit_embedding(collection(1), &record(n))?;
    }
    drop(gate);
    while found.len() < 30 {
        found.extend(seq_ids(&seen.call()?));
    }
    ensure_eq!(found, numbers(1..=30), "SeqIds delivered");
    Ok(())
}

pub(super) fn subscribers_that_join_amid_commits_miss_nothing(ingest: &Client) -> Checked {
    const BATCHES: u64 = 150;
    let producers = ingest.threads(3, |ingest, _| {
        (0..BATCHES).try_for_each(|n| {
            ingest.submit(1, n..n + 2)?;
            ingest.submit_embedding(collection(2), &record(n)).map(drop)
        })
    });
    let mut joined = Vec::new();
    for _ in 0..20 {
        let start = ingest.newest(1)?;
        let seen = ingest.seen(1, SubscribeOptions::new().start(start))?;
        joined.push((start, seen));
        thread::yield_now();
    }
    producers.join()?.into_iter().collect::<Result<()>>()?;
    let all = seq_ids(&ingest.read(1)?);
    ensure_eq!(all.len(), 3 * 2 * BATCHES as usize, "records stored");
    for (start, mut seen) in joined {
        let due: Vec<_> = all.iter().copied().filter(|seq_id| *seq_id > start).collect();
        ensure_eq!(
            seq_ids(&seen.take(due.len())?),
            due,
            "SeqIds delivered to the one that joined at {start}"
        );
    }
    Ok(())
}

pub(super) fn calls_of_one_subscription_never_overlap(ingest: &Client) -> Checked {
    for delivery in [Delivery::Threaded, Delivery::Inline] {
        let (running, overlapped) = (AtomicBool::new(false), Arc::new(AtomicBool::new(false)));
        let told = Arc::clone(&overlapped);
        let mut seen = ingest.calling(1, SubscribeOptions::new().delivery(delivery), move |_| {
            if running.swap(true, Ordering::SeqCst) {
                told.store(true, Ordering::SeqCst);
            }
            thread::yield_now();
            running.store(false, Ordering::SeqCst);
            Ok(())
        })?;
        let producers = ingest.threads(4, |ingest, _| {
            (0..50).try_for_each(|n| ingest.submit_embedding(collection(1), &record(n)).map(drop))
        });
        producers.join()?.into_iter().collect::<Result<()>>()?;
        let found = seq_ids(&seen.take(200)?);
        ensure!(
            found.is_sorted_by(|a, b| a < b),
            "expected ascending SeqIds ({delivery:?}), found {found:?}"
        );
        ensure!(
            !overlapped.load(Ordering::SeqCst),
            "two calls of one subscription ran at once ({delivery:?})"
        );
        ingest.unsubscribe(&seen.id)?;
    }
    Ok(())
}

pub(super) fn a_slow_callback_holds_up_no_producer_and_no_other_subscription(ingest: &Client) -> Checked {
    let threaded = || SubscribeOptions::new().delivery(Delivery::Threaded);
    let (mut slow, gate) = Gate::consumer(ingest, threaded())?;
    let mut fast = ingest.seen(1, threaded())?;
    ingest.submit_embedding(collection(1), &record(0))?;
    slow.call()?;
    for n in 1..200 {
        ingest.submit_embedding(collection(1), &record(n))?;
    }
    // The slow one is still in its first call.
    ensure_eq!(seq_ids(&fast.take(200)?), numbers(1..=200), "SeqIds delivered to the fast one");
    ensure_eq!(slow.so_far().len(), 0, "calls of the slow one meanwhile");
    drop(gate);
    ensure_eq!(seq_ids(&slow.take(199)?), numbers(2..=200), "SeqIds the slow one got then");
    Ok(())
}

pub(super) fn a_pull_gets_what_is_there_and_then_what_comes(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    let mut pull = ingest.pull(collection(1), PullOptions::new().start(SeqId(0)).max_batch_records(3))?;
    let mut found = Vec::new();
    while found.len() < 5 {
        let records = pull.next_batch(Some(longest()))?;
        ensure!((1..=3).contains(&records.len()), "expected 1 to 3 records, found {}", records.len());
        found.extend(records);
    }
    let submitting = ingest.threads(1, |ingest, _| {
        ingest.submit(2, 0..5)?;
        ingest.submit(1, 5..7)
    });
    while found.len() < 7 {
        let records = pull.next_batch(Some(longest()))?;
        ensure!(!records.is_empty(), "nothing came after the first {}", found.len());
        found.extend(records);
    }
    submitting.join()?.into_iter().collect::<Result<Vec<_>>>()?;
    let found = found.into_iter().map(LogRecord::decode).collect::<std::result::Result<Vec<_>, _>>()?;
    ensure!(found == ingest.read(1)?, "what was pulled differs from what is stored: {found:?}");
    Ok(())
}
