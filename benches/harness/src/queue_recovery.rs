//! Crashes a queue that purges, for [`Workload::RecycledRecovery`](crate::Workload::RecycledRecovery).

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use stratalog::ingest::Ingest;
use tempfile::TempDir;

use crate::engine::{Config, EngineInfo};
use crate::ingest::{Pipeline, RECORD_BYTES, WARM_UP_BYTES, collection_name};
use crate::log::NO_RECYCLING;
use crate::measurement::{Measurement, TimedLoop};
use crate::page_cache::evict;
use crate::workload::{BATCH_RECORDS, Cache, CrashQueueFn};

const WARM_UP_RECORDS: usize = WARM_UP_BYTES as usize / RECORD_BYTES;
/// The number of batches that fill about one segment.
const SEGMENT_BATCHES: usize = (64 << 20) / (BATCH_RECORDS * RECORD_BYTES);
/// A log takes a new file if a freed one is still being read, so a crash can miss the recycled segments.
const MAX_ATTEMPTS: usize = 5;

/// The position of the flags in a segment's header.
const FLAGS_POSITION: u64 = 60;
const FLAG_RECYCLED: u32 = 2;

/// Brings a queue with one collection to its steady state, and then submits `batches` batches of 100 records.
///
/// # Errors
/// Fails if the queue reports an error or loses records.
pub fn fill_queue(pipeline: &Pipeline, batches: usize) -> Result<()> {
    pipeline.warm_up(WARM_UP_RECORDS)?;
    (0..batches).try_for_each(|number| pipeline.submit(0, number, BATCH_RECORDS).map(drop))
}

/// The files of a stratalog queue whose process was killed.
pub(crate) struct CrashedQueue<'a> {
    info: &'a EngineInfo,
    dir: TempDir,
    submitted_records: u64,
}

impl<'a> CrashedQueue<'a> {
    /// Crashes a new queue under `parent`. The `seed` chooses the point, so that all engines get the same one in a round.
    pub(crate) fn new(info: &'a EngineInfo, crash: CrashQueueFn, parent: &Path, seed: u64) -> Result<Self> {
        let batches = fastrand::Rng::with_seed(seed).usize(1..=SEGMENT_BATCHES);
        let submitted_records = (WARM_UP_RECORDS + batches * BATCH_RECORDS) as u64;
        let should_recycle = info.name != NO_RECYCLING.name;
        for _ in 0..MAX_ATTEMPTS {
            let dir = TempDir::with_prefix_in(info.name, parent)?;
            crash(info, dir.path(), batches)?;
            let is_recycled = is_last_segment_recycled(dir.path())?;
            ensure!(should_recycle || !is_recycled, "a segment was recycled although recycling is off");
            if is_recycled == should_recycle {
                return Ok(Self { info, dir, submitted_records });
            }
        }
        bail!(
            "none of {MAX_ATTEMPTS} crashes was in a recycled segment; the file system may not support recycling"
        )
    }

    /// Measures the recovery, and checks that it has found the last batch.
    pub(crate) fn measure(
        self,
        timed_loop: TimedLoop<'_>,
        config: Config,
        cache: Cache,
    ) -> Result<Measurement> {
        let dir = self.dir.path();
        if cache == Cache::Cold {
            evict(dir)?;
        }
        let measurement = timed_loop.recover(&|| (self.info.open)(dir, config))?;

        // Most records are purged, but their offsets still count them.
        let ingest = Ingest::open(dir)?;
        let found = ingest.collection(collection_name(0)).log_offsets()?.end.previous().0;
        let expected = self.submitted_records;
        ensure!(found == expected, "the queue ends after {found} records instead of {expected}");
        ingest.close()?;
        Ok(measurement)
    }
}

/// Reads the header directly, because opening the log would change the files or the page cache.
fn is_last_segment_recycled(dir: &Path) -> Result<bool> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "segment"));
    let last = paths.iter().max().context("the log has no segment")?;
    let mut flags = [0; 4];
    File::open(last)?.read_exact_at(&mut flags, FLAGS_POSITION)?;
    Ok(u32::from_le_bytes(flags) & FLAG_RECYCLED != 0)
}
