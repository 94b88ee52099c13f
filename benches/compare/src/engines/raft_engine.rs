//! raft-engine: one Raft group per producer and one log batch per append.

use std::path::Path;

use anyhow::{Context, Result};
use protobuf::descriptor::UninterpretedOption;
use raft_engine::{LogBatch, MessageExt, ReadableSize};
use stratalog_bench::Workload;
use stratalog_bench::engine::{Config, Engine, EngineInfo, Lookup, Producer, Visitor};
use stratalog_bench::log::supports_recycling;

/// Keeps every record, and therefore writes to new files.
pub(super) const INFO: EngineInfo = EngineInfo {
    recovers_large_logs: true,
    supports: |workload| !matches!(workload, Workload::Pipelined | Workload::Queue { .. }),
    ..EngineInfo::new("raft-engine", |dir, config| open(dir, config, false))
};

/// Overwrites files that were filled before the measurement, as it would after a purge.
pub(super) const RECYCLING: EngineInfo = EngineInfo {
    recycles: true,
    supports: supports_recycling,
    ..EngineInfo::new("raft-engine-recycling", |dir, config| open(dir, config, true))
};

const ENTRIES_PER_FETCH: u64 = 1_000;

/// Uses a built-in protobuf message with an integer and a byte string, to avoid generating code.
struct RaftEntry;

impl MessageExt for RaftEntry {
    type Entry = UninterpretedOption;

    fn index(entry: &Self::Entry) -> u64 {
        entry.get_positive_int_value()
    }
}

struct RaftEngine {
    engine: raft_engine::Engine,
    sync: bool,
}

fn open(dir: &Path, config: Config, prefill: bool) -> Result<Box<dyn Engine>> {
    let engine = raft_engine::Engine::open(raft_engine::Config {
        dir: dir.to_str().context("the directory name is not valid UTF-8")?.to_owned(),
        target_file_size: ReadableSize::mb(64),
        purge_threshold: ReadableSize::gb(64),
        batch_compression_threshold: ReadableSize::kb(0),
        prefill_for_recycle: prefill,
        prefill_limit: prefill.then_some(ReadableSize(config.capacity_bytes.clamp(64 << 20, 1 << 30))),
        ..Default::default()
    })?;
    Ok(Box::new(RaftEngine { engine, sync: config.durable }))
}

impl Engine for RaftEngine {
    fn producer(&self, id: usize) -> Result<Producer<'_>> {
        let group = id as u64 + 1;
        let mut index = self.engine.last_index(group).unwrap_or(0);
        let mut batch = LogBatch::with_capacity(128);
        let mut entries = Vec::new();
        Ok(Box::new(move |records| {
            entries.resize_with(records.len(), UninterpretedOption::new);
            for (entry, &record) in entries.iter_mut().zip(records) {
                index += 1;
                entry.set_positive_int_value(index);
                record.clone_into(entry.mut_string_value());
            }
            batch.add_entries::<RaftEntry>(group, &entries)?;
            self.engine.write(&mut batch, self.sync)?;
            Ok(())
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        self.engine
            .raft_groups()
            .into_iter()
            .try_for_each(|group| self.scan_stream(group as usize - 1, visit))
    }

    fn scan_stream(&mut self, id: usize, visit: Visitor<'_>) -> Result<()> {
        let group = id as u64 + 1;
        let Some((first, last)) = self.engine.first_index(group).zip(self.engine.last_index(group)) else {
            return Ok(());
        };
        let mut entries = Vec::new();
        for start in (first..=last).step_by(ENTRIES_PER_FETCH as usize) {
            let end = (start + ENTRIES_PER_FETCH).min(last + 1);
            self.engine.fetch_entries_to::<RaftEntry>(group, start, end, None, &mut entries)?;
            entries.drain(..).for_each(|entry| visit(entry.get_string_value()));
        }
        Ok(())
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        Ok(Box::new(|index, visit| {
            let entry = self.engine.get_entry::<RaftEntry>(1, index + 1)?.context("record not found")?;
            visit(entry.get_string_value());
            Ok(())
        }))
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.engine.sync()?)
    }
}
