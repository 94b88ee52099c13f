//! The threads, descriptors and disk space that idle logs use. Linux only.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use stratalog::{CompactOptions, Log, Start, SubscribeOptions};

use crate::{batch, open_files, stream, thread_count};

/// The resources that this process uses for the logs in a directory.
#[derive(Debug, Clone, Copy)]
pub struct Footprint {
    /// The threads of the whole process.
    pub threads: usize,
    pub descriptors: usize,
    pub disk_bytes: u64,
}

impl Footprint {
    pub fn measure(directory: &Path) -> Footprint {
        let threads = thread_count();
        let descriptors = open_files(directory).len();
        Footprint { threads, descriptors, disk_bytes: allocated_bytes(directory) }
    }
}

/// Returns the space of a file, or of all files in a directory tree.
fn allocated_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| allocated_bytes(&entry.unwrap().path())).sum(),
        Err(_) => path.metadata().map_or(0, |metadata| metadata.blocks() * 512),
    }
}

/// Opens `count` logs and appends one record to each.
pub fn small_logs(directory: &Path, count: usize) -> Vec<Log> {
    let open = |n: usize| {
        let log = Log::open(directory.join(n.to_string())).unwrap();
        log.stream(stream(1)).append(["record"]).unwrap();
        log
    };
    (0..count).map(open).collect()
}

/// Subscribes to each log, and waits until the subscriber has received a record.
pub fn subscribe(logs: &[Log]) {
    for log in logs {
        let subscription =
            log.stream(stream(1)).subscribe(SubscribeOptions::new().start(Start::Now), |_| Ok(())).unwrap();
        let appended = log.stream(stream(1)).append(["record"]).unwrap();
        subscription.wait_for(appended.first_seq_id, None).unwrap();
        subscription.detach();
    }
}

/// Opens a log, and writes, purges and compacts 30 MiB.
pub fn purged_log(directory: &Path) -> Log {
    let log = Log::open(directory).unwrap();
    let batch = batch(0, 16, 16 << 10);
    (0..120).for_each(|_| _ = log.stream(stream(1)).append(&batch).unwrap());
    log.stream(stream(1)).purge(log.committed()).unwrap();
    log.compact(&CompactOptions::new()).unwrap();
    log
}
