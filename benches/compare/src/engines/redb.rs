//! redb: one write transaction per append. Reads do not verify checksums.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use stratalog_bench::engine::{Config, Engine, EngineInfo, Lookup, Producer, Visitor};

pub(super) const INFO: EngineInfo = EngineInfo {
    supports: |workload| {
        super::allows_blocking_sync(workload)
            && !matches!(workload, stratalog_bench::Workload::OpenLoop { .. })
    },
    ..EngineInfo::new("redb", open)
};

const TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");

struct Redb {
    db: Database,
    next_key: AtomicU64,
}

fn open(dir: &Path, _config: Config) -> Result<Box<dyn Engine>> {
    let db = Database::create(dir.join("log.redb"))?;
    let transaction = db.begin_write()?;
    let next_key = transaction.open_table(TABLE)?.last()?.map_or(0, |(key, _)| key.value() + 1);
    transaction.commit()?;
    Ok(Box::new(Redb { db, next_key: next_key.into() }))
}

impl Engine for Redb {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(|records| {
            let mut transaction = self.db.begin_write()?;
            transaction.set_durability(Durability::Immediate)?;
            let mut table = transaction.open_table(TABLE)?;
            for record in records {
                table.insert(self.next_key.fetch_add(1, Ordering::Relaxed), record)?;
            }
            drop(table);
            Ok(transaction.commit()?)
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        for entry in self.db.begin_read()?.open_table(TABLE)?.iter()? {
            visit(entry?.1.value());
        }
        Ok(())
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        let table = self.db.begin_read()?.open_table(TABLE)?;
        Ok(Box::new(move |index, visit| {
            visit(table.get(index)?.context("record not found")?.value());
            Ok(())
        }))
    }
}
