//! Binary and JSON encoding of operation records.

use std::hint::black_box;

use bytes::Bytes;
use criterion::{Criterion, Throughput};
use stratalog::ingest::{Envelope, OperationRecord, RecordView, parse_line, write_line};

pub(crate) fn benches(c: &mut Criterion) {
    for dimensions in [384, 1536] {
        let mut group = c.benchmark_group(format!("codec/dimensions={dimensions}"));
        let record = sample_record(dimensions);
        let mut buffer = Vec::new();
        record.encode_into(&mut buffer).unwrap();
        let encoded = Bytes::copy_from_slice(&buffer);
        let decode = || RecordView::decode(encoded.clone()).unwrap();
        assert_eq!(decode().to_record(), record);
        group.throughput(Throughput::Bytes(encoded.len() as u64));
        group.bench_function("encode", |b| {
            b.iter(|| {
                buffer.clear();
                black_box(&record).encode_into(black_box(&mut buffer)).unwrap();
            });
        });
        group.bench_function("decode", |b| b.iter(decode));
        group.bench_function("decode_owned", |b| b.iter(|| decode().to_record()));

        let mut line = Vec::new();
        write_line(&mut line, Envelope::default(), &record).unwrap();
        group.throughput(Throughput::Bytes(line.len() as u64));
        group.bench_function("write_json", |b| {
            b.iter(|| {
                buffer.clear();
                write_line(black_box(&mut buffer), Envelope::default(), black_box(&record)).unwrap();
            });
        });
        group.bench_function("parse_json", |b| b.iter(|| parse_line(black_box(&line)).unwrap()));
    }
}

fn sample_record(dimensions: usize) -> OperationRecord {
    let mut rng = fastrand::Rng::with_seed(3);
    OperationRecord::upsert("libc6")
        .embedding((0..dimensions).map(|_| rng.f32() * 0.2 - 0.1).collect::<Vec<_>>())
        .document("GNU C Library: shared libraries. Contains the standard libraries used by most programs.")
        .uri("https://packages.debian.org/libc6")
        .metadata_entry("section", "libs")
        .metadata_entry("installed_kib", 12_988i64)
        .metadata_entry("priority", 0.75)
}
