//! Write amplification over many segments.
//!
//! Device writes come from the kernel's per-device statistics. Other processes affect them, so they are
//! informational. `/proc/self/io` is unsuitable because it counts a whole large folio when one byte
//! becomes dirty, although ext4 writes back only the dirty blocks.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use stratalog::storage::DiskStorage;
use stratalog::{Durability, SeqId};
use testkit::wrapped::{Hooks, WrappedStorage};

use crate::append::options;
use crate::payload::{batch, stream};
use crate::region::measure;
use crate::workload::{BYTE, COMMIT, Check, Metric, Outcome, Params, Workload};

const METRICS: &[(Metric, &str, Check)] = &[
    (Metric::StorageBytes, BYTE, Check::Enforced),
    (Metric::DeviceBytes, BYTE, Check::Informational),
    (Metric::Syncs, COMMIT, Check::Enforced),
];

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload {
        name: "storage writes 100 sync 2048",
        iterations: 500,
        metrics: METRICS,
        records: 100,
        run: without_purge,
    },
    Workload {
        name: "storage writes with purge",
        iterations: 500,
        metrics: METRICS,
        records: 100,
        run: with_purge,
    },
    Workload {
        name: "storage writes sync 2048",
        iterations: 2_000,
        metrics: METRICS,
        records: 1,
        run: without_purge,
    },
];

const RECORD_BYTES: usize = 2048;

fn without_purge(params: &Params<'_>) -> Result<Outcome> {
    count_writes(params, false)
}

fn with_purge(params: &Params<'_>) -> Result<Outcome> {
    count_writes(params, true)
}

/// Counts the writes and syncs of durable appends. With `purge`, only the last few segments are retained.
fn count_writes(params: &Params<'_>, purge: bool) -> Result<Outcome> {
    let storage = WrappedStorage::new(Arc::new(DiskStorage::create(params.directory)?), Counters::default());
    let counters = Arc::clone(&storage.hooks);
    let log = options(Durability::Sync)
        .segment_bytes(4 << 20)
        .checkpoint_bytes(8 << 20)
        .open_storage(Arc::new(storage))?;
    let batch = batch(params.records, RECORD_BYTES);
    let bytes = params.records * RECORD_BYTES as u64;
    let retained_records = (12 << 20) / RECORD_BYTES as u64;
    let mut since_maintenance = 0;
    let mut run = |iterations: u64| -> Result<()> {
        for _ in 0..iterations {
            let appended = log.stream(stream(0)).append(&batch)?;
            since_maintenance += bytes;
            if since_maintenance >= 1 << 20 {
                since_maintenance = 0;
                log.run_maintenance()?;
                let purge_point = SeqId(appended.first_seq_id.0.saturating_sub(retained_records));
                if purge && purge_point > SeqId(0) {
                    log.stream(stream(0)).purge(purge_point)?;
                }
            }
        }
        Ok(())
    };
    run(params.iterations.max((16 << 20) / bytes))?;
    let (before, disk_before) = (counters.snapshot(), device_bytes_written(params.directory));
    measure(|| run(params.iterations))?;
    let ((storage_bytes, syncs), disk) = (counters.snapshot(), device_bytes_written(params.directory));
    let appended = (params.iterations * bytes) as f64;
    let mut totals = vec![
        (Metric::StorageBytes, (storage_bytes - before.0) as f64 / appended),
        (Metric::Syncs, (syncs - before.1) as f64),
    ];
    let written = disk.zip(disk_before).map(|(after, before)| (after - before) as f64 / appended);
    totals.extend(written.map(|written| (Metric::DeviceBytes, written)));
    Ok(Outcome { totals })
}

/// Returns the bytes written since boot to the directory's block device, if it has exactly one.
fn device_bytes_written(directory: &Path) -> Option<u64> {
    let device = std::fs::metadata(directory).ok()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    let sectors: u64 = stat.split_whitespace().nth(6)?.parse().ok()?;
    Some(sectors * 512)
}

#[derive(Debug, Default)]
struct Counters {
    bytes: AtomicU64,
    syncs: AtomicU64,
}

impl Counters {
    fn snapshot(&self) -> (u64, u64) {
        (self.bytes.load(Ordering::Relaxed), self.syncs.load(Ordering::Relaxed))
    }
}

impl Hooks for Counters {
    fn before(&self, operation: &str, _file: &str) -> io::Result<()> {
        self.syncs.fetch_add(operation.starts_with("sync").into(), Ordering::Relaxed);
        Ok(())
    }

    fn wrote(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}
