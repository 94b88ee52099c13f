//! nodedb-wal: direct I/O. It allows one writer, so concurrent producers share a group commit.
//!
//! Its double-write buffer is off. That costs a second sync, and no other engine keeps a second copy. Each sync pads its last block, so a
//! torn write cannot damage an acknowledged record.

use std::path::Path;

use anyhow::Result;
use nodedb_wal::{DwbMode, RecordType, SegmentedWal, SegmentedWalConfig};
use stratalog_bench::Workload;
use stratalog_bench::engine::{Config, Engine, EngineInfo, Producer, Visitor};
use stratalog_bench::group_commit::GroupCommit;

pub(super) const INFO: EngineInfo = EngineInfo {
    supports: |workload| super::allows_blocking_sync(workload) && !matches!(workload, Workload::RandomRead),
    ..EngineInfo::new("nodedb-wal", open)
};

const PUT: u32 = RecordType::Put as u32;

struct NodedbWal {
    wal: GroupCommit<SegmentedWal>,
    producers: usize,
}

fn open(dir: &Path, config: Config) -> Result<Box<dyn Engine>> {
    let mut options = SegmentedWalConfig::new(dir.to_owned());
    options.writer_config.dwb_mode = Some(DwbMode::Off);
    let wal = GroupCommit::new(SegmentedWal::open(options)?, |wal, group| commit(wal, group.records()));
    Ok(Box::new(NodedbWal { wal, producers: config.producers }))
}

fn commit<'a>(wal: &mut SegmentedWal, records: impl Iterator<Item = &'a [u8]>) -> Result<()> {
    for record in records {
        wal.append(PUT, 0, 0, 0, record)?;
    }
    Ok(wal.sync()?)
}

impl Engine for NodedbWal {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(|records| match self.producers {
            // A single producer should not pay for copying its records into a group.
            1 => commit(&mut self.wal.writer(), records.iter().copied()),
            _ => self.wal.append(records),
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        for record in self.wal.writer().replay()? {
            if record.header.record_type == PUT {
                visit(&record.payload);
            }
        }
        Ok(())
    }
}
