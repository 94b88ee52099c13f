//! Quickwit's log. It serves reads from a copy in memory, and the published version never syncs.

use std::hint::black_box;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mrecordlog::{MultiRecordLog, SyncPolicy};
use stratalog_bench::Workload;
use stratalog_bench::engine::{Engine, EngineInfo, Producer, Queue, Visitor};
use tokio::runtime::{Builder, Runtime};

/// The default policy passes each append to the operating system, so it survives a crash of the process, as ours does.
pub(super) const DEFAULT: EngineInfo =
    EngineInfo { supports, ..EngineInfo::new("mrecordlog", |dir, _| open(dir, SyncPolicy::OnAppend)) };

/// This policy keeps appends in a buffer of the process, which a crash loses.
pub(super) const DELAYED: EngineInfo = EngineInfo {
    supports,
    ..EngineInfo::new("mrecordlog-delayed", |dir, _| open(dir, SyncPolicy::OnDelay(Duration::from_secs(5))))
};

struct RecordLog {
    log: MultiRecordLog,
    runtime: Runtime,
}

fn supports(workload: Workload) -> bool {
    matches!(workload, Workload::Queue { .. })
}

fn open(dir: &Path, policy: SyncPolicy) -> Result<Box<dyn Engine>> {
    let runtime = Builder::new_current_thread().build()?;
    let log = runtime.block_on(MultiRecordLog::open_with_prefs(dir, policy))?;
    Ok(Box::new(RecordLog { log, runtime }))
}

impl Engine for RecordLog {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        bail!("mrecordlog runs only the queue workloads")
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        for name in self.log.list_queues() {
            self.log.range(name, ..).ok().context("missing queue")?.for_each(|(_, record)| visit(&record));
        }
        Ok(())
    }

    fn queue(&mut self, streams: usize) -> Result<Queue<'_>> {
        let RecordLog { log, runtime } = self;
        let names: Vec<_> = (0..streams).map(|index| index.to_string()).collect();
        names.iter().try_for_each(|name| runtime.block_on(log.create_queue(name)))?;
        Ok(Box::new(move |index, records, purge| {
            let name = &names[index];
            let last = runtime
                .block_on(log.append_records(name, None, records.iter().copied()))?
                .context("empty batch")?;
            let read = log
                .range(name, last + 1 - records.len() as u64..)
                .ok()
                .context("missing queue")?
                .map(black_box)
                .count();
            if purge {
                runtime.block_on(log.truncate(name, last))?;
            }
            Ok(read)
        }))
    }
}
