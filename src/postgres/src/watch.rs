//! Background tasks that poll for appends by other processes and reclaim purged rows.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use stratalog::ErrorKind;
use stratalog::ingest::Result;
use stratalog::telemetry::report_background_error;
use tokio::time::{self, Instant};

use crate::query::{Query, get_id, params, uuid};
use crate::store::{Collection, Store};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval as a multiple of the previous poll's duration, which limits the load on the server.
const POLL_INTERVAL_FACTOR: u32 = 10;
const RECLAIM_INTERVAL: Duration = Duration::from_secs(600);
/// The number of cached collections above which unused ones are evicted.
const CACHE_CAPACITY: usize = 100_000;

const COLLECTIONS: &str =
    "select next_offset, purged_offset, fork_offset, id from collections where id = any($1)";

/// Starts the tasks, which run until the store is closed or dropped.
pub(crate) fn spawn(store: &Arc<Store>) {
    store.runtime.spawn(poll_periodically(Arc::downgrade(store)));
    store.runtime.spawn(reclaim_periodically(Arc::downgrade(store)));
}

async fn poll_periodically(store: Weak<Store>) {
    let mut interval = MIN_POLL_INTERVAL;
    loop {
        time::sleep(interval).await;
        let Some(store) = store.upgrade() else { return };
        let start = Instant::now();
        // After any other kind of failure, the next poll picks up what this one missed.
        let refusal = poll(&store).await.err().filter(|error| error.kind() == ErrorKind::InvalidArgument);
        store.poll_error.lock().clone_from(&refusal);
        if refusal.is_some() {
            store.cache.in_use().into_iter().for_each(|id| store.cache.notify(id));
        }
        store.cache.evict(CACHE_CAPACITY);
        interval = (start.elapsed() * POLL_INTERVAL_FACTOR).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
    }
}

async fn poll(store: &Store) -> Result<()> {
    // Captured before the query, so that a concurrent append is not mistaken for data loss.
    let before: Vec<_> = store.cache.in_use().into_iter().map(|id| (id, store.cached(id))).collect();
    if before.is_empty() {
        return Ok(());
    }
    let ids: Vec<_> = before.iter().map(|(id, _)| uuid(*id)).collect();
    let response = store.database.call(&Query::read(COLLECTIONS, params![ids]), store.deadline()).await?;
    let rows = response.rows.iter().map(|row| Ok((get_id(row, 3)?, Collection::from_row(row)?)));
    let collections = rows.collect::<Result<HashMap<_, _>>>()?;
    let mut updates = Vec::new();
    for (id, before) in before {
        // A restore can remove the collection's row altogether.
        let current = collections.get(&id).copied().unwrap_or_default();
        if current.next < before.next {
            store.record_loss(id, before.next, current.next);
        } else if current != store.cached(id) {
            updates.push((id, current));
        }
    }
    let is_current = updates.is_empty() && store.database.is_recently_confirmed(&response);
    if !is_current && store.database.barrier(store.deadline()).await? == response.timeline {
        updates.into_iter().for_each(|(id, collection)| store.publish(id, collection));
    }
    Ok(())
}

async fn reclaim_periodically(store: Weak<Store>) {
    loop {
        time::sleep(RECLAIM_INTERVAL).await;
        let Some(store) = store.upgrade() else { return };
        if let Err(error) = store.reclaim_all().await {
            report_background_error("reclaim", &error);
        }
    }
}
