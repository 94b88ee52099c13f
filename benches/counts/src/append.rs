//! Append workloads: single records, batches, pipelining and concurrent producers.

use std::path::Path;
use std::sync::Barrier;
use std::time::Duration;

use anyhow::Result;
use stratalog::{Batch, Durability, Log, Maintenance, Options, Stream};

use crate::payload::{STREAMS, batch, payload, stream};
use crate::region::measure;
use crate::workload::{COMMIT, Check, Metric, Outcome, Params, RECORD, Workload};

const METRICS: &[(Metric, &str, Check)] = &[
    (Metric::Instructions, RECORD, Check::Enforced),
    (Metric::Allocations, COMMIT, Check::Enforced),
    (Metric::SystemCalls, COMMIT, Check::Enforced),
    (Metric::PageFaults, COMMIT, Check::Enforced),
];

const PIPELINED_METRICS: &[(Metric, &str, Check)] = &[
    (Metric::Instructions, RECORD, Check::Enforced),
    (Metric::Allocations, RECORD, Check::Enforced),
    (Metric::SystemCalls, RECORD, Check::Enforced),
];
const CONCURRENT_METRICS: &[(Metric, &str, Check)] = &[
    (Metric::Allocations, RECORD, Check::Informational),
    (Metric::SystemCalls, RECORD, Check::Informational),
];

pub(crate) const WORKLOADS: &[Workload] = &[
    single("append sync 256", |params| append(params, Durability::Sync, 256)),
    single("append sync 2048", |params| append(params, Durability::Sync, 2048)),
    single("append periodic 2048", |params| append(params, PERIODIC_SYNC, 2048)),
    single("append buffered 256", |params| append(params, Durability::Buffered, 256)),
    single("append buffered 2048", |params| append(params, Durability::Buffered, 2048)),
    single("append buffered 6656", |params| append(params, Durability::Buffered, 6656)),
    batched("append 100 sync 2048", |params| append(params, Durability::Sync, 2048)),
    batched("append 100 periodic 2048", |params| append(params, PERIODIC_SYNC, 2048)),
    batched("append 100 buffered 256", |params| append(params, Durability::Buffered, 256)),
    batched("append 100 buffered 2048", |params| append(params, Durability::Buffered, 2048)),
    Workload {
        name: "submit 256 in flight sync 256",
        iterations: 8,
        metrics: PIPELINED_METRICS,
        records: MAX_IN_FLIGHT,
        run: in_flight,
    },
    Workload {
        name: "append with maintenance 2048",
        iterations: 8_000,
        metrics: MAINTENANCE_METRICS,
        records: 1,
        run: with_maintenance,
    },
    concurrent("64 producers sync 2048", |params| append_concurrently(params, Durability::Sync)),
    concurrent("64 producers buffered 2048", |params| append_concurrently(params, Durability::Buffered)),
];

/// Includes the work of the background threads: allocating segments, indexing and checkpointing.
const MAINTENANCE_METRICS: &[(Metric, &str, Check)] = &[(Metric::Instructions, RECORD, Check::Enforced)];

const PERIODIC_SYNC: Durability = Durability::SyncEvery(Duration::from_millis(200));
const MAX_IN_FLIGHT: u64 = 256;
const PRODUCERS: u64 = 64;

const fn single(name: &'static str, run: fn(&Params<'_>) -> Result<Outcome>) -> Workload {
    Workload { name, iterations: 1_000, metrics: METRICS, records: 1, run }
}

const fn batched(name: &'static str, run: fn(&Params<'_>) -> Result<Outcome>) -> Workload {
    Workload { name, iterations: 30, metrics: METRICS, records: 100, run }
}

const fn concurrent(name: &'static str, run: fn(&Params<'_>) -> Result<Outcome>) -> Workload {
    Workload { name, iterations: 50 * PRODUCERS, metrics: CONCURRENT_METRICS, records: 1, run }
}

/// Opens a log without background threads, whose active segment can hold a whole workload.
pub(crate) fn open(directory: &Path, durability: Durability) -> Result<Log> {
    let log = options(durability).open(directory)?;
    warm_up(&log)?;
    Ok(log)
}

pub(crate) fn options(durability: Durability) -> Options {
    Options::new().durability(durability).maintenance(Maintenance::Caller).segment_bytes(16 << 20)
}

/// Fills the small segments that a new log starts with.
fn warm_up(log: &Log) -> Result<()> {
    let filler = Batch::one(&payload(256 << 10));
    for _ in 0..24 {
        log.stream(stream(0)).append(&filler)?;
        log.run_maintenance()?;
    }
    Ok(())
}

fn handles(log: &Log) -> Vec<Stream> {
    (0..STREAMS).map(|n| log.stream(stream(n))).collect()
}

fn append(params: &Params<'_>, durability: Durability, len: usize) -> Result<Outcome> {
    let log = open(params.directory, durability)?;
    let streams = handles(&log);
    let record = payload(len);
    let mut batch = Batch::new();
    let mut run = |iterations: u64| -> Result<()> {
        for n in 0..iterations {
            batch.clear();
            (0..params.records).for_each(|_| batch.push(&record));
            streams[(n % STREAMS) as usize].append(&batch)?;
        }
        Ok(())
    };
    run(params.iterations.min(STREAMS * 4))?;
    Ok(measure(|| run(params.iterations))?.into())
}

/// Submits many appends from one thread before waiting for any of them.
fn in_flight(params: &Params<'_>) -> Result<Outcome> {
    let log = open(params.directory, Durability::Sync)?;
    let streams = handles(&log);
    let record = payload(256);
    let mut batch = Batch::new();
    let mut pending = Vec::with_capacity(params.records as usize);
    let mut run = |iterations: u64| -> Result<()> {
        for _ in 0..iterations {
            for n in 0..params.records {
                batch.clear();
                batch.push(&record);
                pending.push(streams[(n % STREAMS) as usize].submit(&batch)?);
            }
            for pending in pending.drain(..) {
                pending.wait()?;
            }
        }
        Ok(())
    };
    run(2)?;
    Ok(measure(|| run(params.iterations))?.into())
}

fn with_maintenance(params: &Params<'_>) -> Result<Outcome> {
    let log = options(Durability::Buffered)
        .segment_bytes(1 << 20)
        .checkpoint_bytes(2 << 20)
        .open(params.directory)?;
    let (streams, batch) = (handles(&log), batch(1, 2048));
    let run = |iterations: u64| -> Result<()> {
        for n in 0..iterations {
            streams[(n % STREAMS) as usize].append(&batch)?;
            if n % 100 == 0 {
                log.run_maintenance()?;
            }
        }
        Ok(())
    };
    run(params.iterations / 4)?;
    Ok(measure(|| run(params.iterations))?.into())
}

/// Appends concurrently to a log with the default background threads.
fn append_concurrently(params: &Params<'_>, durability: Durability) -> Result<Outcome> {
    let options = Options::new().durability(durability).segment_bytes(16 << 20);
    let log = options.open(params.directory)?;
    warm_up(&log)?;
    let per_producer = params.iterations / PRODUCERS;
    let [ready, begin, end, exit] = [(); 4].map(|()| Barrier::new(PRODUCERS as usize + 1));
    let produce = |producer: u64| -> Result<()> {
        let (stream, batch) = (log.stream(stream(producer % STREAMS)), batch(1, 2048));
        let run = |iterations: u64| (0..iterations).try_for_each(|_| stream.append(&batch).map(drop));
        let warm_up_result = run(per_producer / 4);
        ready.wait();
        begin.wait();
        let result = run(per_producer);
        end.wait();
        exit.wait();
        Ok(warm_up_result.and(result)?)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PRODUCERS).map(|n| scope.spawn(move || produce(n))).collect();
        ready.wait();
        let stats = measure(|| {
            begin.wait();
            end.wait();
            Ok(())
        });
        exit.wait();
        for thread in threads {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(stats?.into())
    })
}
