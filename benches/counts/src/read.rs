//! Read, recovery and codec workloads.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, ensure};
use stratalog::ingest::{OperationRecord, RecordView};
use stratalog::storage::MemoryStorage;
use stratalog::{Durability, Log, LogOffset, Reader, SeqId};

use crate::append::options;
use crate::payload::{SplitMix64, batch, stream};
use crate::region::measure;
use crate::workload::{Check, Metric, Outcome, Params, RECORD, Workload};

const METRICS: &[(Metric, &str, Check)] = &[
    (Metric::Instructions, RECORD, Check::Enforced),
    (Metric::Allocations, RECORD, Check::Enforced),
    (Metric::SystemCalls, RECORD, Check::Enforced),
    (Metric::PageFaults, RECORD, Check::Enforced),
];
const CPU_METRICS: &[(Metric, &str, Check)] =
    &[(Metric::Instructions, RECORD, Check::Enforced), (Metric::Allocations, RECORD, Check::Enforced)];

pub(crate) const WORKLOADS: &[Workload] = &[
    workload("full read 256", 10_000, METRICS, |params| full_read(params, 1, 256)),
    workload("full read 2048", 10_000, METRICS, |params| full_read(params, 1, 2048)),
    workload("full read of batches 2048", 10_000, METRICS, |params| full_read(params, 100, 2048)),
    workload("full read borrowed 2048", 10_000, METRICS, borrowed_read),
    workload("full read 6656", 4_000, METRICS, |params| full_read(params, 1, 6656)),
    workload("backfill of 1 stream in 100", 200, METRICS, one_stream),
    workload("point read 256", 5_000, METRICS, |params| point_read(params, 1, 256)),
    workload("point read 2048", 5_000, METRICS, |params| point_read(params, 1, 2048)),
    workload("point read in batches 2048", 5_000, METRICS, |params| point_read(params, 100, 2048)),
    workload("point read by offset 2048", 1_000, METRICS, by_offset),
    workload("recovery 2048", 8_000, CPU_METRICS, recovery),
    workload("encode 384 dimensions", 2_000, CPU_METRICS, encode),
    workload("decode 384 dimensions", 2_000, CPU_METRICS, decode),
];

const fn workload(
    name: &'static str,
    iterations: u64,
    metrics: &'static [(Metric, &'static str, Check)],
    run: fn(&Params<'_>) -> Result<Outcome>,
) -> Workload {
    Workload { name, iterations, metrics, records: 1, run }
}

/// Creates a log with several sealed, indexed segments and an active one.
fn populated_log(
    directory: &Path,
    records: u64,
    batch_records: u64,
    len: usize,
    streams: u64,
) -> Result<Log> {
    let log = options(Durability::Buffered).segment_bytes(4 << 20).open(directory)?;
    let batch = batch(batch_records, len);
    for n in 0..records / batch_records {
        log.stream(stream(n % streams)).append(&batch)?;
        if n % 50 == 0 {
            log.run_maintenance()?;
        }
    }
    Ok(log)
}

fn drain(reader: Reader, expected: u64) -> Result<()> {
    let mut count = 0;
    for record in reader {
        black_box(&record?.payload);
        count += 1;
    }
    ensure!(count == expected, "expected {expected} records, found {count}");
    Ok(())
}

fn full_read(params: &Params<'_>, batch_records: u64, len: usize) -> Result<Outcome> {
    let log = populated_log(params.directory, params.iterations, batch_records, len, 16)?;
    drain(log.reader(..)?, params.iterations)?;
    Ok(measure(|| drain(log.reader(..)?, params.iterations))?.into())
}

/// Borrows each record instead of creating an owned copy.
fn borrowed_read(params: &Params<'_>) -> Result<Outcome> {
    let log = populated_log(params.directory, params.iterations, 1, 2048, 16)?;
    let read_all = || -> Result<()> {
        let (mut reader, mut count) = (log.reader(..)?, 0);
        while let Some(record) = reader.next_ref()? {
            black_box(&record);
            count += 1;
        }
        ensure!(count == params.iterations, "expected {} records, found {count}", params.iterations);
        Ok(())
    };
    read_all()?;
    Ok(measure(read_all)?.into())
}

fn one_stream(params: &Params<'_>) -> Result<Outcome> {
    let log = populated_log(params.directory, params.iterations * 100, 1, 256, 100)?;
    drain(log.stream(stream(7)).read(..)?, params.iterations)?;
    Ok(measure(|| drain(log.stream(stream(7)).read(..)?, params.iterations))?.into())
}

fn point_read(params: &Params<'_>, batch_records: u64, len: usize) -> Result<Outcome> {
    let records = 10_000;
    let log = populated_log(params.directory, records, batch_records, len, 16)?;
    let read = || -> Result<()> {
        let mut rng = SplitMix64(1);
        for _ in 0..params.iterations {
            let record = log.record(SeqId(1 + rng.below(records)))?;
            ensure!(black_box(record).is_some(), "record not found");
        }
        Ok(())
    };
    read()?;
    Ok(measure(read)?.into())
}

fn by_offset(params: &Params<'_>) -> Result<Outcome> {
    // With many streams, each read allocates little, which keeps the allocator's work reproducible.
    let (records, streams) = (10_000, 100);
    let log = populated_log(params.directory, records, 1, 2048, streams)?;
    let read = || -> Result<()> {
        let mut rng = SplitMix64(1);
        for _ in 0..params.iterations {
            let offset = LogOffset(1 + rng.below(records / streams));
            let record = log.stream(stream(rng.below(streams))).record(offset)?;
            ensure!(black_box(record).is_some(), "record not found");
        }
        Ok(())
    };
    read()?;
    Ok(measure(read)?.into())
}

/// Opens a crash image whose records are not covered by any checkpoint.
fn recovery(params: &Params<'_>) -> Result<Outcome> {
    let storage = MemoryStorage::new();
    let options = options(Durability::Buffered);
    let log = options.open_storage(Arc::new(storage.clone()))?;
    let batch = batch(1, 2048);
    for n in 0..params.iterations {
        log.stream(stream(n % 16)).append(&batch)?;
    }
    let crash_image = storage.copy()?;
    let mut recovered = None;
    let stats = measure(|| {
        recovered = Some(options.open_storage(Arc::new(crash_image.clone()))?);
        Ok(())
    })?;
    let committed = recovered.map_or(SeqId(0), |log| log.committed());
    ensure!(
        committed == SeqId(params.iterations),
        "expected {} records, found {committed}",
        params.iterations
    );
    Ok(stats.into())
}

fn record() -> OperationRecord {
    let mut rng = SplitMix64(3);
    let embedding: Vec<f32> = (0..384).map(|_| rng.below(2_000) as f32 / 1_000.0 - 1.0).collect();
    OperationRecord::upsert("libc6")
        .embedding(embedding)
        .document("GNU C Library: shared libraries")
        .uri("https://packages.debian.org/libc6")
        .metadata_entry("section", "libs")
        .metadata_entry("installed_kib", 12_988i64)
}

fn encode(params: &Params<'_>) -> Result<Outcome> {
    let record = record();
    let mut bytes = Vec::new();
    record.encode_into(&mut bytes)?;
    Ok(measure(|| {
        for _ in 0..params.iterations {
            bytes.clear();
            black_box(&record).encode_into(&mut bytes)?;
            black_box(&bytes);
        }
        Ok(())
    })?
    .into())
}

/// Decodes a payload that is a slice of a log's segment.
fn decode(params: &Params<'_>) -> Result<Outcome> {
    let log = options(Durability::Buffered).open(params.directory)?;
    let mut batch = stratalog::Batch::new();
    batch.try_push_with(|bytes| record().encode_into(bytes))?;
    log.stream(stream(0)).append(&batch)?;
    let payload = log.record(SeqId(1))?.map(|record| record.payload).unwrap_or_default();
    let decode = |iterations: u64| -> Result<()> {
        for _ in 0..iterations {
            black_box(RecordView::decode(payload.clone())?.embedding().map(|view| view.dimensions()));
        }
        Ok(())
    };
    decode(10)?;
    Ok(measure(|| decode(params.iterations))?.into())
}
