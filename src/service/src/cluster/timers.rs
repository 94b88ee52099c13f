//! Starts the retention periods after which the [purger](super::purger) removes records.
//!
//! The timers are [markers](super::markers), so they survive restarts and any replica can act on them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use stratalog::ingest::Ingest;
use stratalog::{LogOffset, Result, StreamId};

use super::markers::{Markers, Timer};

/// Reports that are less than this fraction of the retention period apart share a timer, which bounds both
/// the number of timers and the time by which records outlive the period.
const TIMERS_PER_PERIOD: u64 = 10;

pub(super) struct Timers {
    ingest: Ingest,
    period: Duration,
    generation: AtomicU64,
}

impl Timers {
    pub(super) fn new(ingest: Ingest, period: Duration) -> Self {
        Timers { ingest, period, generation: AtomicU64::new(0) }
    }

    /// Returns a number that increases whenever there may be new compacted records to purge.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    pub(super) fn note_compacted(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
    }

    /// Starts the retention period of the records up to `compacted` that no timer covers yet.
    ///
    /// Call this before moving the cursor, so that a crash cannot leave compacted records without a timer.
    pub(super) fn start(&self, id: StreamId, compacted: LogOffset) -> Result<()> {
        let markers = Markers::read(&self.ingest, id)?;
        if !markers.is_owned() || markers.timers().any(|timer| timer.offset >= compacted) {
            return Ok(());
        }
        let micros = self.ingest.admin().clock_micros()?;
        let step = (self.period.as_micros() as u64 / TIMERS_PER_PERIOD).max(1);
        let is_same_step = |timer: Timer| (micros - micros % step..micros).contains(&timer.micros);
        markers.add_timer(&self.ingest, Timer { micros, offset: compacted }, is_same_step)?;
        self.note_compacted();
        Ok(())
    }

    /// Deletes a collection of saved records, which ends at `last`, after the retention period.
    pub(super) fn delete_later(&self, id: StreamId, last: LogOffset) -> Result<()> {
        Markers::read(&self.ingest, id)?.set_saved(&self.ingest)?;
        restart(&self.ingest, id, last)?;
        self.note_compacted();
        Ok(())
    }
}

/// Replaces a collection's timers with a new one for the records up to `compacted`.
pub(crate) fn restart(ingest: &Ingest, id: StreamId, compacted: LogOffset) -> Result<()> {
    let timer = Timer { micros: ingest.admin().clock_micros()?, offset: compacted };
    Markers::read(ingest, id)?.add_timer(ingest, timer, |_| true)
}
