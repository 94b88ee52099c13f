//! wal-db: 64 MiB segments. It has its own group commit, and no atomic batches.

use std::path::Path;

use anyhow::Result;
use stratalog_bench::Workload;
use stratalog_bench::engine::{Config, Engine, EngineInfo, Producer, Visitor};
use wal_db::{SegmentedStore, Wal};

pub(super) const INFO: EngineInfo = EngineInfo {
    supports: |workload| super::allows_blocking_sync(workload) && !matches!(workload, Workload::RandomRead),
    ..EngineInfo::new("wal-db", open)
};

struct WalDb(Wal<SegmentedStore>);

fn open(dir: &Path, _: Config) -> Result<Box<dyn Engine>> {
    Ok(Box::new(WalDb(Wal::open_segmented(dir, 64 << 20)?)))
}

impl Engine for WalDb {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(|records| {
            for record in records {
                _ = self.0.append(record)?;
            }
            Ok(self.0.sync()?)
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        for record in self.0.iter()? {
            visit(record?.data());
        }
        Ok(())
    }
}
