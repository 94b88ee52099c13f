//! Sequential, single-stream and random reads from the page cache.

use std::cell::LazyCell;
use std::hint::black_box;

use criterion::{Criterion, Throughput};
use stratalog::{LogOffset, ReadMode, Reader, SeqId};

use crate::fixture::{RECORD_SIZES, TempLog, batch, log_sizes, quiet, scaled, stream};

pub(crate) fn benches(c: &mut Criterion) {
    sequential(c);
    single_stream(c);
    random(c);
}

fn drain(reader: Reader, expected: u64) {
    let mut count = 0;
    for record in reader {
        black_box(record.unwrap());
        count += 1;
    }
    assert_eq!(count, expected);
}

fn sequential(c: &mut Criterion) {
    let mut group = c.benchmark_group("sequential_read");
    for (name, mode) in [("mapped", ReadMode::Mapped), ("positioned", ReadMode::Positioned)] {
        for (records, bytes) in RECORD_SIZES.into_iter().flat_map(|bytes| [(1, bytes), (100, bytes)]) {
            let batches = scaled((64 << 20) / (records * bytes as u64), 1);
            let log = LazyCell::new(|| {
                let log = TempLog::new(&quiet());
                log.fill(&batch(records, bytes), batches, 16);
                log.settle();
                log.reopen(&quiet().read_mode(mode))
            });
            group.throughput(Throughput::Elements(batches * records));
            group.bench_function(format!("{name}/{records}x{bytes}B"), |b| {
                let log = &*log;
                b.iter(|| drain(log.read(..).unwrap(), batches * records));
            });
        }
    }
}

/// Reads one stream, and a fork of it, whose records are interleaved with those of other streams.
fn single_stream(c: &mut Criterion) {
    const RECORDS: u64 = 100;
    let mut group = c.benchmark_group("stream_read");
    for streams in [1, scaled(10_000, 10)] {
        let source = stream(streams / 2);
        let fork = stream(streams);
        let log = LazyCell::new(|| {
            let log = TempLog::new(&quiet());
            log.fill(&batch(1, 256), streams * RECORDS, streams);
            log.stream(source).fork(fork, LogOffset(1)).unwrap();
            log.settle();
            log
        });
        group.throughput(Throughput::Elements(RECORDS));
        for (name, stream) in [("source", source), ("fork", fork)] {
            group.bench_function(format!("{name}/streams={streams}"), |b| {
                let log = &*log;
                b.iter(|| drain(log.stream(stream).read(..).unwrap(), RECORDS));
            });
        }
    }
}

fn random(c: &mut Criterion) {
    const STREAMS: u64 = 100;
    let mut group = c.benchmark_group("random_read");
    let mut rng = fastrand::Rng::with_seed(1);
    for (mib, bytes) in log_sizes().flat_map(|mib| RECORD_SIZES.map(|bytes| (mib, bytes))) {
        let log = LazyCell::new(|| TempLog::with_size(mib, &batch(1, bytes), STREAMS));
        group.bench_function(format!("seq_id/{mib}MiB/{bytes}B"), |b| {
            let seq_ids = log.first_seq_id_since(0).unwrap().0..=log.committed().0;
            b.iter(|| log.record(SeqId(rng.u64(seq_ids.clone()))).unwrap().unwrap());
        });
    }
}
