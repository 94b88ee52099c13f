//! RocksDB: one write batch per append, with pipelined writes and no compaction. A key consists of the producer's ID
//! and a sequence number.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use rocksdb::{DB, DBCompressionType, Options, ReadOptions, WriteBatch, WriteOptions};
use stratalog_bench::Workload;
use stratalog_bench::engine::{Config, Engine, EngineInfo, Lookup, Producer, Visitor};

pub(super) const INFO: EngineInfo = EngineInfo {
    supports: |workload| !matches!(workload, Workload::Pipelined | Workload::Queue { .. }),
    ..EngineInfo::new("rocksdb", open)
};

struct RocksDb {
    db: DB,
    next_sequence: AtomicU64,
    write_options: WriteOptions,
}

fn open(dir: &Path, config: Config) -> Result<Box<dyn Engine>> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(64 << 20);
    options.set_max_write_buffer_number(6);
    options.set_compression_type(DBCompressionType::None);
    options.set_enable_pipelined_write(true);
    options.set_disable_auto_compactions(true);
    options.set_level_zero_slowdown_writes_trigger(10_000);
    options.set_level_zero_stop_writes_trigger(10_000);
    let db = DB::open(&options, dir)?;
    let mut write_options = WriteOptions::default();
    write_options.set_sync(config.durable);
    Ok(Box::new(RocksDb { next_sequence: db.latest_sequence_number().into(), db, write_options }))
}

fn key(id: usize, sequence: u64) -> [u8; 16] {
    ((id as u128) << 64 | u128::from(sequence)).to_be_bytes()
}

impl RocksDb {
    fn scan_range(&self, start: [u8; 16], end: [u8; 16], visit: Visitor<'_>) -> Result<()> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_upper_bound(end);
        let mut iterator = self.db.raw_iterator_opt(options);
        iterator.seek(start);
        while let Some(value) = iterator.value() {
            visit(value);
            iterator.next();
        }
        Ok(iterator.status()?)
    }
}

impl Engine for RocksDb {
    fn producer(&self, id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(move |records| {
            let mut batch = WriteBatch::default();
            let first = self.next_sequence.fetch_add(records.len() as u64, Ordering::Relaxed);
            for (sequence, record) in (first..).zip(records) {
                batch.put(key(id, sequence), record);
            }
            Ok(self.db.write_opt(batch, &self.write_options)?)
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        self.scan_range(key(0, 0), key(usize::MAX, 0), visit)
    }

    fn scan_stream(&mut self, id: usize, visit: Visitor<'_>) -> Result<()> {
        self.scan_range(key(id, 0), key(id + 1, 0), visit)
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        Ok(Box::new(|index, visit| {
            visit(&self.db.get_pinned(key(0, index))?.context("record not found")?);
            Ok(())
        }))
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.db.flush_wal(true)?)
    }
}
