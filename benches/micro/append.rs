//! Append throughput by durability, concurrency, batch size, pipeline depth and stream count.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use stratalog::{Batch, Log, Options, Stream};

use crate::fixture::{DURABILITIES, TempLog, batch, scaled, stream, time};

/// `(producers, records per batch, record bytes)`, varying one parameter at a time.
const CASES: [(u64, u64, usize); 8] = [
    (1, 1, 256),
    (1, 1, 2048),
    (1, 1, 6656),
    (4, 1, 2048),
    (16, 1, 2048),
    (64, 1, 2048),
    (1, 100, 2048),
    (1, 1000, 2048),
];

pub(crate) fn benches(c: &mut Criterion) {
    let mut group = c.benchmark_group("append");
    for (name, durability) in DURABILITIES {
        let options = Options::new().durability(durability);
        for (producers, records, bytes) in CASES {
            let log = LazyCell::new(|| TempLog::warm(&options));
            let batch = batch(records, bytes);
            group.throughput(Throughput::Elements(producers * records));
            group.bench_function(format!("{name}/producers={producers}/{records}x{bytes}B"), |b| {
                let log = &*log;
                b.iter_custom(|iterations| {
                    let elapsed = append_concurrently(log, producers, iterations, &batch);
                    // Purge between samples to bound disk use.
                    for producer in 0..producers {
                        log.stream(stream(producer)).purge(log.committed()).unwrap();
                    }
                    elapsed
                });
            });
        }
        for (depth, records) in [(32, 1), (1_024, 1), (32, 100)] {
            let log = LazyCell::new(|| TempLog::warm(&options));
            let batch = batch(records, 2048);
            group.throughput(Throughput::Elements(records));
            group.bench_function(format!("{name}/pipelined={depth}/{records}x2048B"), |b| {
                let stream = log.stream(stream(0));
                b.iter_custom(|iterations| {
                    let elapsed = time(|| append_pipelined(&stream, depth, iterations, &batch));
                    stream.purge(log.committed()).unwrap();
                    elapsed
                });
            });
        }
        group.throughput(Throughput::Elements(1));
        for streams in [1_000, 1_000_000] {
            let batch = batch(1, 256);
            let count = scaled(streams, 10);
            let log = LazyCell::new(|| TempLog::with_size(64, &batch, count).reopen(&options));
            let mut rng = fastrand::Rng::with_seed(1);
            group.bench_function(format!("{name}/streams={streams}"), |b| {
                let log = &*log;
                b.iter(|| log.stream(stream(rng.u64(..count))).append(&batch).unwrap());
            });
        }
    }
}

/// Appends `batch` `iterations` times from one thread, with up to `depth` batches in flight.
fn append_pipelined(stream: &Stream, depth: usize, iterations: u64, batch: &Batch) {
    let mut in_flight = VecDeque::with_capacity(depth);
    for _ in 0..iterations {
        in_flight.push_back(stream.submit(batch).unwrap());
        if in_flight.len() == depth {
            in_flight.pop_front().unwrap().wait().unwrap();
        }
    }
    for pending in in_flight {
        pending.wait().unwrap();
    }
}

/// Times `iterations` appends by each of `producers` threads, each to its own stream.
pub(crate) fn append_concurrently(log: &Log, producers: u64, iterations: u64, batch: &Batch) -> Duration {
    let barrier = Barrier::new(producers as usize);
    let produce = |producer| {
        let stream = log.stream(stream(producer));
        barrier.wait();
        let start = Instant::now();
        for _ in 0..iterations {
            stream.append(batch).unwrap();
        }
        (start, Instant::now())
    };
    let (starts, ends): (Vec<_>, Vec<_>) = thread::scope(|scope| {
        let threads: Vec<_> = (0..producers).map(|producer| scope.spawn(move || produce(producer))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).unzip()
    });
    ends.into_iter().max().unwrap() - starts.into_iter().min().unwrap()
}
