//! Slow or blocked callbacks do not delay other subscriptions or producers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use stratalog::{Durability, Log, PullOptions, SeqId, Start, SubscribeOptions, Subscription};
use testkit::{TIMEOUT, batch, small_options, stream, wait_until};

use super::{from_start, log_with_threads, recv_seq_ids, subscribe_channel, with_timeout};

#[test]
fn long_backfill_yields_worker() {
    let log = log_with_threads(1).unwrap();
    for n in 0..40 {
        log.stream(stream(1)).append(batch(n * 1_000, 1_000, 20)).unwrap();
    }
    let consumed = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&consumed);
    let (started_tx, started_rx) = mpsc::channel();
    let options = from_start().max_batch_records(10);
    log.stream(stream(1))
        .subscribe(options, move |records| {
            counter.fetch_add(records.len() as u64, Ordering::SeqCst);
            let _ = started_tx.send(());
            thread::sleep(Duration::from_millis(2));
            Ok(())
        })
        .unwrap()
        .detach();
    started_rx.recv_timeout(TIMEOUT).unwrap();
    let (_subscription, rx) = subscribe_channel(&log, stream(2), SubscribeOptions::new().start(Start::Now));
    log.stream(stream(2)).append(batch(0, 1, 20)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [40_001]);
    assert!(consumed.load(Ordering::SeqCst) < 40_000, "the backfill never yielded");
    with_timeout(move || log.close().unwrap());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn idle_consumers_unmap_purged_segments() {
    let dir = tempfile::tempdir().unwrap();
    let log = small_options().durability(Durability::Buffered(None)).open(dir.path()).unwrap();
    let (subscription, rx) = subscribe_channel(&log, stream(1), from_start());
    let mut pull = log.stream(stream(1)).pull(PullOptions::new().start(SeqId(0))).unwrap();
    let first = log.stream(stream(1)).append(batch(0, 1, 1_000)).unwrap().first_seq_id;
    assert_eq!(recv_seq_ids(&rx, 1), [first.0]);
    assert_eq!(pull.next_batch(None).unwrap().len(), 1);
    let waiter = thread::spawn(move || pull.next_batch(None));
    for n in 0..400 {
        log.stream(stream(2)).append(batch(n, 1, 2_000)).unwrap();
    }
    log.stream(stream(1)).purge(first).unwrap();
    log.stream(stream(2)).purge(log.committed()).unwrap();
    wait_until("a segment is reclaimed", || {
        log.admin().directory_stats().unwrap().segments[0].first_seq_id > first
    });
    wait_until("deleted segments are unmapped", || {
        !testkit::mapped_files(dir.path()).iter().any(|line| line.ends_with("(deleted)"))
    });
    // Both consumers resume from their previous position.
    let last = log.stream(stream(1)).append(batch(400, 1, 1_000)).unwrap().last_seq_id().unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [last.0]);
    assert_eq!(waiter.join().unwrap().unwrap()[0].seq_id, last);
    assert_eq!(subscription.status().failures, 0);
}

/// Long enough to start hundreds of threads on a loaded machine.
const SPAWN_TIMEOUT: Duration = Duration::from_secs(300);

/// Blocks `count` subscriptions to stream 1 in their callbacks until the returned senders are dropped.
fn block_workers(log: &Log, count: usize) -> (Receiver<()>, Vec<Subscription>, Vec<Sender<()>>) {
    let (entered_tx, entered_rx) = mpsc::channel();
    let mut release = Vec::new();
    let mut subscriptions = Vec::new();
    for _ in 0..count {
        let entered_tx = entered_tx.clone();
        let (sender, release_rx) = mpsc::channel::<()>();
        release.push(sender);
        let subscription =
            log.stream(stream(1)).subscribe(SubscribeOptions::new().start(Start::Now), move |_| {
                let _ = entered_tx.send(());
                let _ = release_rx.recv();
                Ok(())
            });
        subscriptions.push(subscription.unwrap());
    }
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    (entered_rx, subscriptions, release)
}

#[test]
fn pool_grows_past_400_blocked_callbacks() {
    let log = log_with_threads(500).unwrap();
    let (entered_rx, _blocked, release) = block_workers(&log, 400);
    (0..400).for_each(|n| {
        entered_rx.recv_timeout(SPAWN_TIMEOUT).unwrap_or_else(|_| panic!("only {n} callbacks started"))
    });
    let (subscription, rx) = subscribe_channel(&log, stream(1), from_start());
    assert_eq!(recv_seq_ids(&rx, 1), [1]);
    log.stream(stream(1)).append(batch(1, 1, 20)).unwrap();
    assert_eq!(recv_seq_ids(&rx, 1), [2]);
    assert!(!subscription.status().waiting_for_worker);
    drop(release);
    with_timeout(move || log.close().unwrap());
}

#[test]
fn saturated_pool_is_reported_in_status() {
    let log = log_with_threads(2).unwrap();
    let (entered_rx, blocked, release) = block_workers(&log, 2);
    (0..2).for_each(|_| entered_rx.recv_timeout(SPAWN_TIMEOUT).unwrap());
    let (subscription, rx) = subscribe_channel(&log, stream(1), from_start());
    wait_until("the subscription waits for a worker", || subscription.status().waiting_for_worker);
    assert!(rx.try_recv().is_err());
    assert!(blocked.iter().all(|subscription| !subscription.status().waiting_for_worker));
    drop(release);
    assert_eq!(recv_seq_ids(&rx, 1), [1]);
    wait_until("the subscription is idle", || !subscription.status().waiting_for_worker);
}
