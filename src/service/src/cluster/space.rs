//! Keeps Chroma's collections within the volume and the size limits, without losing uncompacted records.
//!
//! Compacted records are only a convenience for query nodes, so they give way when the volume runs low.
//! Uncompacted records exist nowhere else, so a size limit slows down their writers instead.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use stratalog::StreamId;
use stratalog::internal::report_background_error;
use tokio::sync::Mutex;
use tokio::time;
use tracing::warn;

use super::purger;
use super::reconcile::Reconciler;
use crate::error::RpcResult;
use crate::state::State;
use crate::throttle::Throttle;

const ROOM_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between measurements of the log's size, as a multiple of their duration.
const MEASURE_PAUSE_FACTOR: u32 = 10;
const MIN_MEASURE_PAUSE: Duration = Duration::from_millis(250);

/// The limits of `retention.past_cursors` that the uncompacted records alone exceed.
#[derive(Default)]
struct Exceeded {
    log: bool,
    collections: HashSet<StreamId>,
}

pub(super) struct Space {
    state: Arc<State>,
    reconciler: Arc<Reconciler>,
    /// The generation of the timers before all compacted records were last purged.
    purged: AtomicU64,
    /// A purge holds this lock, so that concurrent writes wait for the space.
    purging: Mutex<()>,
    warnings: Throttle,
    exceeded: RwLock<Exceeded>,
}

impl Space {
    pub(super) fn new(reconciler: Arc<Reconciler>) -> Self {
        Space {
            state: Arc::clone(&reconciler.state),
            reconciler,
            purged: AtomicU64::new(0),
            purging: Mutex::default(),
            warnings: Throttle::default(),
            exceeded: RwLock::default(),
        }
    }

    /// Returns the setting whose limit a push to the collection must wait for, if any.
    pub(super) fn exceeded_limit(&self, id: StreamId) -> Option<&'static str> {
        let exceeded = self.exceeded.read();
        let collection = exceeded.collections.contains(&id);
        let log = exceeded.log.then_some("retention.past_cursors.max_log_bytes");
        log.or(collection.then_some("retention.past_cursors.max_collection_bytes"))
    }

    /// Purges compacted records ahead of time if the volume is low. Call it before a write.
    pub(super) async fn make_room(self: &Arc<Self>) {
        if !self.should_purge() {
            return;
        }
        // The purge serves all writers, so it does not end with the request that started it.
        let _ = tokio::spawn(Arc::clone(self).purge_oldest()).await;
    }

    /// Frees space while no writes arrive, as when a load balancer waits for the service to become ready.
    pub(super) async fn make_room_periodically(self: &Arc<Self>) {
        loop {
            self.make_room().await;
            time::sleep(ROOM_INTERVAL).await;
        }
    }

    fn should_purge(&self) -> bool {
        if self.reconciler.timers.generation() == self.purged.load(Ordering::Relaxed) {
            return false;
        }
        match self.state.ingest.log() {
            Some(log) => log.admin().is_volume_low(),
            None => self.state.is_database_full.load(Ordering::Relaxed),
        }
    }

    /// Shortens the retention period step by step, because query nodes are most likely to need the newest
    /// records.
    async fn purge_oldest(self: Arc<Self>) {
        let period = self.state.config.retention.compacted();
        let _guard = self.purging.lock().await;
        if self.should_purge()
            && let Some(suppressed) = self.warnings.admit()
        {
            warn!(
                suppressed,
                "the volume is nearly full; purging compacted records before retention.compacted_seconds"
            );
        }
        for age in [period / 2, period / 8, period / 64, Duration::ZERO] {
            if !self.should_purge() {
                break;
            }
            let generation = self.reconciler.timers.generation();
            // The last step tries these collections again, and one failure must not keep the others from it.
            let result = purger::purge_all_expired(&self.reconciler, age).await;
            result.unwrap_or_else(|error| report_background_error("purge", &error));
            if age.is_zero() {
                self.purged.store(generation, Ordering::Relaxed);
                self.state.is_database_full.store(false, Ordering::Relaxed);
            }
        }
    }

    /// Keeps the result of [`exceeded_limit`](Self::exceeded_limit) up to date.
    pub(super) async fn measure_periodically(&self) {
        let limits = self.state.config.retention.past_cursors;
        if limits.max_log_bytes == 0 && limits.max_collection_bytes == 0 {
            return;
        }
        loop {
            let start = Instant::now();
            match self.state.blocking(measure_backlogs).await {
                Ok(exceeded) => *self.exceeded.write() = exceeded,
                Err(error) => report_background_error("size limits", &error),
            }
            time::sleep((start.elapsed() * MEASURE_PAUSE_FACTOR).max(MIN_MEASURE_PAUSE)).await;
        }
    }
}

/// Compares the uncompacted records with the size limits of `retention.past_cursors`.
fn measure_backlogs(state: &State) -> RpcResult<Exceeded> {
    let limits = state.config.retention.past_cursors;
    let mut exceeded = Exceeded::default();
    let mut total = 0;
    let backlogs = purger::backlogs(&state.ingest)?;
    let sizes = if backlogs.is_empty() { Default::default() } else { state.ingest.collection_sizes()? };
    for (backlog, _) in backlogs {
        let Some(&size) = sizes.get(&backlog.stream) else { continue };
        let offsets = state.ingest.collection(backlog.stream).log_offsets()?;
        let records = (offsets.end.0 - offsets.start.0).max(backlog.records).max(1);
        let bytes = size / records * backlog.records;
        total += bytes;
        if (1..=bytes).contains(&limits.max_collection_bytes) {
            exceeded.collections.insert(backlog.stream);
        }
    }
    exceeded.log = (1..=total).contains(&limits.max_log_bytes);
    Ok(exceeded)
}
