//! Opening, recovering, forking, purging and compacting a log, and the effect of purges on appends.

use std::cell::LazyCell;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use criterion::{Criterion, SamplingMode, Throughput};
use stratalog::{CompactOptions, LogOffset, Options, Retention, SeqId};
use tempfile::TempDir;

use crate::fixture::{
    TempLog, batch, buffered, iter_timed, log_sizes, quiet, scaled, stream, temp_dir, time,
};

const SEGMENT_BYTES: u64 = 4 << 20;

pub(crate) fn benches(c: &mut Criterion) {
    open(c);
    fork(c);
    purge(c);
    purge_overhead(c);
    compact(c);
}

fn open(c: &mut Criterion) {
    let mut group = c.benchmark_group("open");
    group.sampling_mode(SamplingMode::Flat).sample_size(10);
    for mib in log_sizes() {
        for streams in [100, 1_000_000] {
            let log = LazyCell::new(|| {
                let log = TempLog::with_size(mib, &batch(1, 256), scaled(streams, 10));
                log.close().unwrap();
                log
            });
            group.bench_function(format!("clean/{mib}MiB/streams={streams}"), |b| {
                iter_timed(b, || time_open(log.dir.path(), log.committed()));
            });
        }
        for bytes in [256, 2048] {
            let log = LazyCell::new(|| {
                let batch = batch(1, bytes);
                let log = TempLog::with_size(mib, &batch, 100).reopen(&quiet());
                // Leave 30 MiB after the checkpoint for recovery to scan. Maintenance could move the checkpoint.
                log.fill(&batch, scaled(30 << 20, 64 << 10) / batch.frame_bytes() as u64, 100);
                log
            });
            group.bench_function(format!("crashed/{mib}MiB/{bytes}B"), |b| {
                iter_timed(b, || time_open(crash_image(log.dir.path()).path(), log.committed()));
            });
        }
    }
}

fn time_open(dir: &Path, expected: SeqId) -> Duration {
    let start = Instant::now();
    let log = buffered().open(dir).unwrap();
    let elapsed = start.elapsed();
    assert_eq!(log.committed(), expected);
    log.close().unwrap();
    elapsed
}

/// Copies the files of an open log, as a crash would leave them.
fn crash_image(dir: &Path) -> TempDir {
    // Recovery writes only to the segments after the checkpoint, so older ones can be hard links.
    const COPIED_SEGMENTS: usize = 5;
    let image = temp_dir();
    let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort_unstable();
    let segments = names.iter().filter(|name| name.to_string_lossy().ends_with(".segment"));
    let old_segments: Vec<_> = segments.rev().skip(COPIED_SEGMENTS).collect();
    for name in &names {
        let from = dir.join(name);
        let to = image.path().join(name);
        if old_segments.contains(&name) {
            fs::hard_link(from, to).unwrap();
        } else {
            fs::copy(from, to).unwrap();
        }
    }
    image
}

fn fork(c: &mut Criterion) {
    let log = LazyCell::new(|| TempLog::with_size(200, &batch(10, 200), 1).reopen(&Options::new()));
    let mut index = 0;
    c.bench_function("fork", |b| {
        let log = &*log;
        b.iter(|| {
            index += 1;
            log.stream(stream(0)).fork(stream(index), LogOffset(1)).unwrap()
        });
    });
}

fn purge(c: &mut Criterion) {
    let mut group = c.benchmark_group("purge");
    group.sampling_mode(SamplingMode::Flat).sample_size(10);
    let batch = batch(100, 2048);
    let log = LazyCell::new(|| TempLog::warm(&quiet().segment_bytes(SEGMENT_BYTES)));
    for segments in [1, 10] {
        group.bench_function(format!("segments={segments}"), |b| {
            iter_timed(b, || {
                log.fill(&batch, scaled(segments * SEGMENT_BYTES, 0) / batch.frame_bytes() as u64 + 1, 1);
                log.settle();
                time(|| {
                    log.stream(stream(0)).purge(log.committed()).and_then(|_| log.run_maintenance()).unwrap()
                })
            });
        });
    }
}

/// Measures durable appends while another thread or a retention limit removes old segments.
fn purge_overhead(c: &mut Criterion) {
    let mut group = c.benchmark_group("purge_overhead");
    let batch = batch(10, 2048);
    for (name, purging, max_bytes) in
        [("none", false, None), ("explicit", true, None), ("retention", false, Some(8 * SEGMENT_BYTES))]
    {
        let retention = Retention::new().max_log_bytes(max_bytes);
        let options = Options::new().segment_bytes(SEGMENT_BYTES).retention_past_cursors(retention);
        let log = LazyCell::new(|| TempLog::warm(&options));
        group.bench_function(name, |b| {
            let log = &*log;
            thread::scope(|scope| {
                let (_stop_tx, stop_rx) = mpsc::channel::<()>();
                scope.spawn(move || {
                    while purging
                        && stop_rx.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout)
                    {
                        log.stream(stream(0)).purge(log.committed()).unwrap();
                    }
                });
                b.iter(|| log.stream(stream(0)).append(&batch).unwrap());
            });
        });
    }
}

/// Compacts 64 MiB of ten interleaved streams, some of which are deleted.
fn compact(c: &mut Criterion) {
    const MIB: u64 = 64;
    let mut group = c.benchmark_group("compact");
    group.sampling_mode(SamplingMode::Flat).sample_size(10).throughput(Throughput::Bytes(MIB << 20));
    let batch = batch(10, 2048);
    for deleted in [1, 5, 9] {
        group.bench_function(format!("garbage={}%", deleted * 10), |b| {
            iter_timed(b, || {
                let log = TempLog::with_size(MIB, &batch, 10);
                (0..deleted).for_each(|index| log.stream(stream(index)).delete().unwrap());
                time(|| assert!(log.compact(&CompactOptions::new()).unwrap().rewritten > 0))
            });
        });
    }
}
