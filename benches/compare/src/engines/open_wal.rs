//! open-wal: 64 MiB segments. It allows one writer, so concurrent producers share a group commit.

use std::path::Path;

use anyhow::Result;
use open_wal::{Lsn, Wal, WalConfig};
use stratalog_bench::Workload;
use stratalog_bench::engine::{Config, Engine, EngineInfo, Producer, Visitor};
use stratalog_bench::group_commit::GroupCommit;

pub(super) const INFO: EngineInfo = EngineInfo {
    supports: |workload| super::allows_blocking_sync(workload) && !matches!(workload, Workload::RandomRead),
    ..EngineInfo::new("open-wal", open)
};

struct OpenWal {
    wal: GroupCommit<Wal>,
    producers: usize,
}

fn open(dir: &Path, config: Config) -> Result<Box<dyn Engine>> {
    let (wal, _) = Wal::open(dir, WalConfig { segment_size: 64 << 20, max_record_size: 1 << 20 })?;
    let wal = GroupCommit::new(wal, |wal, group| commit(wal, group.records()));
    Ok(Box::new(OpenWal { wal, producers: config.producers }))
}

fn commit<'a>(wal: &mut Wal, records: impl Iterator<Item = &'a [u8]>) -> Result<()> {
    for record in records {
        wal.append(record)?;
    }
    wal.commit()?;
    Ok(())
}

impl Engine for OpenWal {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(|records| match self.producers {
            // A single producer should not pay for copying its records into a group.
            1 => commit(&mut self.wal.writer(), records.iter().copied()),
            _ => self.wal.append(records),
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        let wal = self.wal.writer();
        let mut reader = wal.reader_from(Lsn(0))?;
        while let Some(record) = reader.next() {
            visit(record?.1);
        }
        Ok(())
    }
}
