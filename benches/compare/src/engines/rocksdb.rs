//! RocksDB: one write batch per append, with pipelined writes, recycled WAL files and no compaction.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use rocksdb::{DB, DBCompressionType, IteratorMode, Options, WriteBatch, WriteBatchIterator, WriteOptions};
use stratalog_bench::engine::{Config, Engine, EngineInfo, Lookup, Producer, Visitor};

pub(super) const INFO: EngineInfo = EngineInfo::new("rocksdb", open);

struct RocksDb {
    db: DB,
    next_key: AtomicU64,
    write_options: WriteOptions,
    retains_wal: bool,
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
    if config.retain_all {
        // Keep obsolete WAL files, because sequential reads use them.
        options.set_wal_ttl_seconds(1 << 20);
    } else {
        options.set_recycle_log_file_num(4);
    }
    let db = DB::open(&options, dir)?;
    let next_key = match db.iterator(IteratorMode::End).next() {
        Some(entry) => u64::from_be_bytes(entry?.0[..].try_into()?) + 1,
        None => 0,
    };
    let mut write_options = WriteOptions::default();
    write_options.set_sync(config.durable);
    Ok(Box::new(RocksDb { db, next_key: next_key.into(), write_options, retains_wal: config.retain_all }))
}

impl Engine for RocksDb {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(|records| {
            let mut batch = WriteBatch::default();
            let first_key = self.next_key.fetch_add(records.len() as u64, Ordering::Relaxed);
            for (key, record) in (first_key..).zip(records) {
                batch.put(key.to_be_bytes(), record);
            }
            Ok(self.db.write_opt(batch, &self.write_options)?)
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        if self.retains_wal {
            let mut visitor = BatchVisitor(visit);
            for batch in self.db.get_updates_since(0)? {
                batch?.1.iterate(&mut visitor);
            }
        } else {
            for entry in self.db.iterator(IteratorMode::Start) {
                visit(&entry?.1);
            }
        }
        Ok(())
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        Ok(Box::new(|index, visit| {
            visit(&self.db.get_pinned(index.to_be_bytes())?.context("record not found")?);
            Ok(())
        }))
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.db.flush_wal(true)?)
    }
}

struct BatchVisitor<'a>(Visitor<'a>);

impl WriteBatchIterator for BatchVisitor<'_> {
    fn put(&mut self, _key: &[u8], value: &[u8]) {
        (self.0)(value);
    }

    fn delete(&mut self, _key: &[u8]) {}
}
