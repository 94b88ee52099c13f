//! Keeps Chroma's collections within the volume and the size limits, without losing uncompacted records.
//!
//! Compacted records are only a convenience for query nodes, so they give way when the volume runs low.
//! Uncompacted records exist nowhere else, so a size limit slows down their writers instead.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use stratalog::StreamId;
use stratalog::ingest::Error;
use stratalog::telemetry::report_background_error;
use tokio::sync::Mutex;
use tracing::warn;

use crate::error::RpcResult;
use crate::log_service::compaction;
use crate::purger;
use crate::state::State;
use crate::throttle::Throttle;

#[derive(Default)]
pub(crate) struct Space {
    /// Increases whenever there may be new compacted records to purge.
    compactions: AtomicU64,
    /// The value of `compactions` before all of them were last purged.
    purged: AtomicU64,
    /// Set by a failed write, which is the only sign that a database is out of space.
    is_database_full: AtomicBool,
    /// Held while purging, so that concurrent writes wait for the space.
    purging: Mutex<()>,
    warnings: Throttle,
    exceeded: RwLock<Exceeded>,
}

/// The limits of `retention.past_cursors` that the uncompacted records alone exceed.
#[derive(Default)]
struct Exceeded {
    log: bool,
    collections: HashSet<StreamId>,
}

impl Space {
    pub(crate) fn note_compacted(&self) {
        self.compactions.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn note_error(&self, error: &Error) {
        if is_database_full(error) {
            self.is_database_full.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the setting whose limit a push to the collection must wait for, if any.
    pub(crate) fn exceeded_limit(&self, id: StreamId) -> Option<&'static str> {
        let exceeded = self.exceeded.read();
        let collection = exceeded.collections.contains(&id);
        let log = exceeded.log.then_some("retention.past_cursors.max_log_bytes");
        log.or(collection.then_some("retention.past_cursors.max_collection_bytes"))
    }
}

/// Returns whether PostgreSQL rolled back a write for lack of space. If an earlier attempt may have committed,
/// the backend returns [`Error::OutcomeUnknown`] instead.
pub(crate) fn is_database_full(error: &Error) -> bool {
    matches!(error, Error::Remote { message, .. } if message.starts_with("the database's disk is full"))
}

/// Purges compacted records ahead of time if the volume is low. Call it before a write.
pub(crate) async fn make_room(state: &Arc<State>) {
    if !should_purge(state) {
        return;
    }
    // The purge serves all writers, so it does not end with the request that started it.
    let _ = tokio::spawn(purge_oldest(Arc::clone(state))).await;
}

fn should_purge(State { ingest, space, .. }: &State) -> bool {
    space.compactions.load(Ordering::Relaxed) != space.purged.load(Ordering::Relaxed)
        && ingest
            .log()
            .map_or(space.is_database_full.load(Ordering::Relaxed), |log| log.admin().is_volume_low())
}

/// Shortens the retention period step by step, because query nodes are most likely to need the newest
/// records.
async fn purge_oldest(state: Arc<State>) {
    let (state, space, period) = (&state, &state.space, state.config.retention.compacted());
    let _guard = space.purging.lock().await;
    if should_purge(state)
        && let Some(suppressed) = space.warnings.admit()
    {
        warn!(
            suppressed,
            "the volume is nearly full; purging compacted records before retention.compacted_seconds"
        );
    }
    for age in [period / 2, period / 8, period / 64, Duration::ZERO] {
        if !should_purge(state) {
            break;
        }
        let compactions = space.compactions.load(Ordering::Relaxed);
        // The last step tries these collections again, and one failure must not keep the others from it.
        let result = purger::purge_all_expired(state, age).await;
        result.unwrap_or_else(|error| report_background_error("purge", &error));
        if age.is_zero() {
            space.purged.store(compactions, Ordering::Relaxed);
            space.is_database_full.store(false, Ordering::Relaxed);
        }
    }
}

/// Compares the uncompacted records with the size limits of `retention.past_cursors`.
pub(crate) fn measure_backlogs(state: &State) -> RpcResult<()> {
    let limits = state.config.retention.past_cursors;
    let (mut exceeded, mut total) = (Exceeded::default(), 0);
    let backlogs = compaction::backlogs(state)?;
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
    *state.space.exceeded.write() = exceeded;
    Ok(())
}
