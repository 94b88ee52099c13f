//! The [`Engine`] implementation for stratalog. Each producer appends to its own stream.

use std::path::Path;
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, anyhow};
use parking_lot::Mutex;
use stratalog::{Batch, Durability, Log, Options, SeqId, StreamId};

use crate::Workload;
use crate::engine::{Config, Engine, EngineInfo, IoStats, Lookup, Producer, Visitor};

/// Amount of recent data that [`RECYCLING`] retains when it purges.
const RETAINED_BYTES: u64 = 64 << 20;

/// A log with default options.
pub const STRATALOG: EngineInfo = EngineInfo {
    // A new log starts with small segments, which the warm-up has to fill.
    warm_up_bytes: 32 << 20,
    supports: |_| true,
    ..EngineInfo::new("stratalog", |dir, config| open(dir, config, false))
};

/// A log that purges old records and reuses their segment files, as it would behind a consumer.
pub const RECYCLING: EngineInfo = EngineInfo {
    // The first recycled file becomes the active segment after about 280 MiB.
    warm_up_bytes: 5 * RETAINED_BYTES,
    supports: supports_recycling,
    ..EngineInfo::new("stratalog-recycling", |dir, config| open(dir, config, true))
};

/// Returns whether `workload` fills enough files for recycling to matter.
pub fn supports_recycling(workload: Workload) -> bool {
    matches!(
        workload,
        Workload::Durable { producers: 64.. } | Workload::DurableBatches | Workload::OpenLoop { .. }
    )
}

/// Returns the ID of the stream with the given zero-based index.
pub fn stream(index: u64) -> StreamId {
    StreamId::from_u128(u128::from(index) + 1)
}

struct LogEngine {
    log: Log,
    /// `None` disables purging.
    retained_records: Option<u64>,
    purges: Mutex<Vec<JoinHandle<stratalog::Result<()>>>>,
}

fn open(dir: &Path, config: Config, recycle: bool) -> Result<Box<dyn Engine>> {
    let durability = if config.durable { Durability::Sync } else { Durability::Buffered };
    let log = Options::new().durability(durability).recycle(recycle).open(dir)?;
    let retained_records = recycle.then(|| RETAINED_BYTES / config.record_bytes as u64);
    Ok(Box::new(LogEngine { log, retained_records, purges: Mutex::default() }))
}

impl Engine for LogEngine {
    fn producer(&self, id: usize) -> Result<Producer<'_>> {
        let stream = self.log.stream(stream(id as u64));
        let mut batch = Batch::new();
        let mut purged = stream.purge_point().map_or(0, |point| point.seq_id.0);
        Ok(Box::new(move |records| {
            batch.clear();
            records.iter().for_each(|record| batch.push(record));
            let latest = stream.append(&batch)?.first_seq_id.0;
            if let Some(retained) = self.retained_records
                && latest > purged + 2 * retained
            {
                purged = latest - retained;
                // A consumer purges on its own thread, so the producer does not wait for files to be freed.
                let stream = stream.clone();
                let purge = move || stream.purge(SeqId(purged)).map(drop);
                self.purges.lock().push(thread::Builder::new().spawn(purge)?);
            }
            Ok(())
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        let mut reader = self.log.reader(..)?;
        while let Some(record) = reader.next_ref()? {
            visit(record.payload);
        }
        Ok(())
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        Ok(Box::new(|index, visit| {
            visit(&self.log.record(SeqId(index + 1))?.context("record not found")?.payload);
            Ok(())
        }))
    }

    fn discards_records(&self) -> bool {
        self.retained_records.is_some()
    }

    fn io_stats(&self) -> IoStats {
        IoStats { syncs: self.log.stats().commits.syncs, ..IoStats::default() }
    }

    fn as_log(&self) -> Option<&Log> {
        Some(&self.log)
    }

    fn close(self: Box<Self>) -> Result<()> {
        for purge in self.purges.into_inner() {
            purge.join().map_err(|_| anyhow!("a purge panicked"))??;
        }
        Ok(self.log.close()?)
    }
}
