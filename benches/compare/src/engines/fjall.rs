//! fjall: one write batch per append, with ascending keys and 64 MiB memtables.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use fjall::config::CompressionPolicy;
use fjall::{CompressionType, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use stratalog_bench::engine::{Config, Engine, EngineInfo, Lookup, Producer, Visitor};

pub(super) const INFO: EngineInfo = EngineInfo::new("fjall", open);

struct Fjall {
    db: Database,
    keyspace: Keyspace,
    next_key: AtomicU64,
    mode: PersistMode,
}

fn open(dir: &Path, config: Config) -> Result<Box<dyn Engine>> {
    let db = Database::builder(dir).journal_compression(CompressionType::None).open()?;
    let keyspace = db.keyspace("log", || {
        KeyspaceCreateOptions::default()
            .max_memtable_size(64 << 20)
            .data_block_compression_policy(CompressionPolicy::disabled())
    })?;
    let next_key = match keyspace.last_key_value() {
        Some(entry) => u64::from_be_bytes(entry.key()?.as_ref().try_into()?) + 1,
        None => 0,
    };
    let mode = if config.durable { PersistMode::SyncData } else { PersistMode::Buffer };
    Ok(Box::new(Fjall { db, keyspace, next_key: next_key.into(), mode }))
}

impl Engine for Fjall {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(|records| {
            let mut batch = self.db.batch().durability(Some(self.mode));
            let first_key = self.next_key.fetch_add(records.len() as u64, Ordering::Relaxed);
            for (key, record) in (first_key..).zip(records) {
                batch.insert(&self.keyspace, key.to_be_bytes(), *record);
            }
            Ok(batch.commit()?)
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        for entry in self.keyspace.iter() {
            visit(&entry.value()?);
        }
        Ok(())
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        Ok(Box::new(|index, visit| {
            visit(&self.keyspace.get(index.to_be_bytes())?.context("record not found")?);
            Ok(())
        }))
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.db.persist(PersistMode::SyncAll)?)
    }
}
