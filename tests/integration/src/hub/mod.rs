//! Tests for subscriptions and pull consumers.

mod acknowledgements;
mod async_waits;
mod batch_stream;
mod collections;
mod cursor_syncs;
mod cursors;
mod dead_letters;
mod durability;
mod failures;
mod inline;
mod lifecycle;
mod linger;
mod maintenance;
mod options;
mod pull;
mod purges;
mod ranges;
mod shared_saves;
mod sharing;
mod skips;
mod status;
mod stress;
mod turns;
mod wakers;
mod workers;

use std::sync::mpsc::Receiver;
use std::sync::{Arc, mpsc};

use stratalog::ingest::{Ingest, IngestOptions};
use stratalog::storage::MemoryStorage;
use stratalog::{
    ConsumeError, Delivery, Durability, Log, Record, SeqId, Start, StreamId, SubscribeOptions, Subscription,
    SubscriptionState, SubscriptionStatus,
};
use testkit::{TIMEOUT, buffered_options, open, quiet_options, wait_until, with_timeout};

const DELIVERY_MODES: [Delivery; 2] = [Delivery::Threaded, Delivery::Inline];

fn memory_log() -> Log {
    open(&quiet_options().durability(Durability::Buffered(None)), &MemoryStorage::new())
}

fn log_with_threads(threads: usize) -> stratalog::Result<Log> {
    buffered_options().max_callback_threads(threads).open_storage(Arc::new(MemoryStorage::new()))
}

fn ingest(log: &Log) -> Ingest {
    IngestOptions::new().wrap(log.clone()).unwrap()
}

fn statuses(log: &Log) -> Vec<SubscriptionStatus> {
    ingest(log).status().unwrap().subscriptions
}

fn noop(_: &[Record]) -> Result<(), ConsumeError> {
    Ok(())
}

fn from_start() -> SubscribeOptions {
    SubscribeOptions::new().start(Start::After(SeqId(0)))
}

/// Subscribes with a callback that forwards every batch to the returned channel.
fn subscribe_channel(
    log: &Log,
    stream: StreamId,
    options: SubscribeOptions,
) -> (Subscription, Receiver<Vec<Record>>) {
    let (tx, rx) = mpsc::channel();
    let subscription =
        log.stream(stream).subscribe(options, move |batch| ignore_disconnect(tx.send(batch.to_vec())));
    (subscription.unwrap(), rx)
}

/// Lets a callback succeed even if the test has dropped its receiver.
fn ignore_disconnect<E>(_result: Result<(), E>) -> Result<(), ConsumeError> {
    Ok(())
}

fn seq_ids(records: &[Record]) -> Vec<u64> {
    records.iter().map(|record| record.seq_id.0).collect()
}

fn offsets(records: &[Record]) -> Vec<u64> {
    records.iter().map(|record| record.log_offset.0).collect()
}

/// Receives batches until at least `n` records have arrived, and returns their SeqIds.
fn recv_seq_ids(rx: &Receiver<Vec<Record>>, n: usize) -> Vec<u64> {
    let mut seen = Vec::new();
    while seen.len() < n {
        let batch = rx.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("{} of {n}: {seen:?}", seen.len()));
        seen.extend(seq_ids(&batch));
    }
    seen
}

fn wait_for_state(subscription: &Subscription, state: SubscriptionState) {
    wait_until(&format!("{state:?}"), || subscription.status().state == state);
}
