//! The status and metrics of a log, combined from its available shards.

use std::sync::Arc;

use stratalog::SeqId;
use stratalog::ingest::{IngestStatus, Result};
use tokio::time::Instant;

use crate::availability::on_available;
use crate::open::STANDBYS;
use crate::query::{Query, Response, get_u64, params};
use crate::shard::Shard;
use crate::store::{Store, decode_cursor};

const CURSORS: &str = "select collection, name, log_offset from cursors order by collection, name";
const TOTALS: &str = "
    select coalesce(max(next_offset), 1) - 1, coalesce(sum(stored_bytes), 0)::bigint,
        (select count(collection) from requests)
    from collections";

pub(crate) async fn collect(store: Arc<Store>) -> Result<IngestStatus> {
    let responses = on_available(&store.shards, |shard| query(shard, store.deadline())).await?;
    let (mut status, mut bytes, mut producers) = (IngestStatus::default(), 0, 0);
    for shard in &store.shards {
        let Some((_, [cursors, totals, standbys])) =
            responses.iter().find(|(other, _)| other.name == shard.name)
        else {
            status.unavailable_shards.push(shard.name.clone());
            continue;
        };
        for row in &cursors.rows {
            status.cursors.push(decode_cursor(row)?);
        }
        status.newest_seq_id = status.newest_seq_id.max(SeqId(totals.scalar()?));
        bytes += get_u64(totals.row()?, 1)?;
        producers += get_u64(totals.row()?, 2)?;
        status.metrics.extend(shard_metrics(shard, standbys.scalar()?));
    }
    let unavailable = status.unavailable_shards.len() as u64;
    let totals = [("log_bytes", bytes), ("producers", producers), ("unavailable_shards", unavailable)];
    status.metrics.extend(totals.map(|(name, value)| (name.to_owned(), value as f64)));
    Ok(status)
}

/// Reads a shard's cursors, totals and standby count, with one barrier for all of them.
async fn query(shard: &Shard, deadline: Instant) -> Result<[Response; 3]> {
    loop {
        let cursors = shard.call(&Query::read(CURSORS, params![]), deadline).await?;
        let totals = shard.read_durable(&Query::read(TOTALS, params![]), deadline).await?;
        if cursors.timeline == totals.timeline {
            return Ok([cursors, totals, shard.call(&Query::read(STANDBYS, params![]), deadline).await?]);
        }
    }
}

fn shard_metrics(shard: &Shard, standbys: u64) -> Vec<(String, f64)> {
    let stats = shard.pool.stats();
    let metrics = [
        ("timeline", f64::from(stats.timeline)),
        ("standbys", standbys as f64),
        ("connections_in_use", stats.in_use as f64),
        ("connections_opened", stats.opened as f64),
        ("connections_lost", stats.lost as f64),
    ];
    // Values are numeric, so the primary's host is reported as part of a name.
    let primary = stats.primary.map(|host| format!("primary_{}", shard.pool.config.address.hosts[host]));
    let metrics = metrics.into_iter().chain(primary.as_deref().map(|name| (name, 1.0)));
    let separator = if shard.name.is_empty() { "" } else { "_" };
    metrics.map(|(name, value)| (format!("{}{separator}{name}", shard.name), value)).collect()
}
