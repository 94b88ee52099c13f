//! Delivery latency and throughput, and the overhead of subscriptions for producers.

use std::cell::LazyCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use criterion::{Criterion, SamplingMode, Throughput};
use stratalog::ingest::IngestOptions;
use stratalog::{Delivery, Log, Options, SeqId, Start, SubscribeOptions};

use crate::append::append_concurrently;
use crate::fixture::{DURABILITIES, TempLog, batch, buffered, iter_timed, scaled, stream};

const SUBSCRIBERS: [u64; 4] = [1, 10, 100, 1_000];
const RECORD_BYTES: usize = 512;

pub(crate) fn benches(c: &mut Criterion) {
    latency(c);
    throughput(c);
    producer_overhead(c);
}

/// Returns options with which a buffered log measures the hub rather than the disk.
fn unsynced() -> SubscribeOptions {
    SubscribeOptions::new().start(Start::Now).allow_unsynced(true)
}

fn unsubscribe_all(log: &Log) {
    let ingest = IngestOptions::new().wrap(log.clone()).unwrap();
    ingest.status().unwrap().subscriptions.iter().for_each(|status| ingest.unsubscribe(&status.id).unwrap());
}

/// Adds `subscribers` subscriptions. The returned channel yields the current time whenever all of them
/// have received another `records` records.
fn subscribe(log: &Log, subscribers: u64, after: SeqId, records: u64) -> mpsc::Receiver<Instant> {
    let (tx, rx) = mpsc::channel();
    let delivered = Arc::new(AtomicU64::new(0));
    for _ in 0..subscribers {
        let tx = tx.clone();
        let delivered = Arc::clone(&delivered);
        log.stream(stream(0))
            .subscribe(unsynced().start(Start::After(after)), move |batch| {
                let count = batch.len() as u64;
                if (delivered.fetch_add(count, Ordering::Relaxed) + count)
                    .is_multiple_of(subscribers * records)
                {
                    tx.send(Instant::now())?;
                }
                Ok(())
            })
            .unwrap()
            .detach();
    }
    rx
}

/// Measures the time from the return of an append until its delivery to the last subscriber.
fn latency(c: &mut Criterion) {
    let mut group = c.benchmark_group("delivery_latency");
    let batch = batch(1, RECORD_BYTES);
    for (name, durability) in DURABILITIES {
        let log = LazyCell::new(|| TempLog::warm(&Options::new().durability(durability)));
        for subscribers in SUBSCRIBERS {
            group.bench_function(format!("{name}/subscribers={subscribers}"), |b| {
                let rx = subscribe(&log, subscribers, log.committed(), 1);
                let deliver = || {
                    log.stream(stream(0)).append(&batch).unwrap();
                    let acknowledged = Instant::now();
                    rx.recv().unwrap().saturating_duration_since(acknowledged)
                };
                // The first delivery includes starting the workers.
                deliver();
                iter_timed(b, deliver);
                unsubscribe_all(&log);
            });
        }
    }
}

fn throughput(c: &mut Criterion) {
    let mut group = c.benchmark_group("delivery_throughput");
    group.sampling_mode(SamplingMode::Flat).sample_size(10);
    let batch = batch(100, RECORD_BYTES);
    for subscribers in SUBSCRIBERS {
        let records = scaled((1_000_000 / subscribers).min(100_000), 100);
        let log = LazyCell::new(|| TempLog::warm(&buffered()));
        let append = || log.fill(&batch, records / batch.len() as u64, 1);
        group.throughput(Throughput::Elements(records * subscribers));
        for (name, live) in [("backfill", false), ("live", true)] {
            group.bench_function(format!("{name}/subscribers={subscribers}"), |b| {
                append();
                iter_timed(b, || {
                    let after = SeqId(log.committed().0 - if live { 0 } else { records });
                    let start = Instant::now();
                    let rx = subscribe(&log, subscribers, after, records);
                    if live {
                        append();
                    }
                    let elapsed = rx.recv().unwrap() - start;
                    unsubscribe_all(&log);
                    elapsed
                });
            });
        }
    }
}

fn producer_overhead(c: &mut Criterion) {
    const PRODUCERS: u64 = 4;
    let mut group = c.benchmark_group("subscription_overhead");
    let batch = batch(1, RECORD_BYTES);
    let default = unsynced();
    let inline = unsynced().delivery(Delivery::Inline);
    group.throughput(Throughput::Elements(PRODUCERS));
    for (name, durability) in DURABILITIES {
        for (case, streams, options, delay_ms) in [
            ("none", 0..0, &default, 0),
            ("fast", 0..PRODUCERS, &default, 0),
            ("slow", 0..PRODUCERS, &default, 100),
            ("idle", 1_000..2_000, &default, 0),
            ("idle_inline", 1_000..2_000, &inline, 0),
        ] {
            let log = LazyCell::new(|| TempLog::warm(&Options::new().durability(durability)));
            group.bench_function(format!("{name}/{case}"), |b| {
                for index in streams.clone() {
                    log.stream(stream(index))
                        .subscribe(options.clone(), move |_| {
                            std::thread::sleep(Duration::from_millis(delay_ms));
                            Ok(())
                        })
                        .unwrap()
                        .detach();
                }
                b.iter_custom(|iterations| append_concurrently(&log, PRODUCERS, iterations, &batch));
                unsubscribe_all(&log);
            });
        }
    }
    group.throughput(Throughput::Elements(1));
    for subscribers in [0, 1, 10, 100] {
        let log = LazyCell::new(|| TempLog::warm(&buffered()));
        group.bench_function(format!("inline/subscribers={subscribers}"), |b| {
            for _ in 0..subscribers {
                log.stream(stream(0)).subscribe(inline.clone(), |_| Ok(())).unwrap().detach();
            }
            b.iter(|| log.stream(stream(0)).append(&batch).unwrap());
            unsubscribe_all(&log);
        });
    }
}
