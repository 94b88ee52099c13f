//! The status and metrics of a log.

use std::sync::Arc;

use stratalog::ingest::IngestStatus;
use stratalog::{Result, SeqId};
use tokio::time::Instant;

use crate::cursors::decode_cursor;
use crate::database::Database;
use crate::open::STANDBYS;
use crate::query::{Query, Response, get_u64, params};
use crate::store::Store;

const CURSORS: &str = "
    select collection, name, log_offset, seq_at(collection, log_offset) as seq_id
    from cursors order by collection, name";
const TOTALS: &str = "
    select coalesce(max(newest_seq), 0), coalesce(sum(stored_bytes), 0)::bigint as bytes,
        (select count(collection) from requests) as producers, pg_total_relation_size('batches') as table_bytes
    from collections";

pub(crate) async fn collect(store: Arc<Store>) -> Result<IngestStatus> {
    let pool = &store.database.pool;
    let [cursors, totals, standbys] = query(&store.database, store.deadline()).await?;
    let mut status = IngestStatus::default();
    status.cursors = cursors.rows.iter().map(decode_cursor).collect::<Result<_>>()?;
    status.cursors.retain(|cursor| !cursor.stream.is_lease());
    status.committed = SeqId(totals.scalar()?);
    let stats = pool.stats();
    let metrics = [
        ("log_bytes", get_u64(totals.row()?, "bytes")?),
        ("table_bytes", get_u64(totals.row()?, "table_bytes")?),
        ("producers", get_u64(totals.row()?, "producers")?),
        ("timeline", stats.timeline.into()),
        ("standbys", standbys.scalar()?),
        ("connections_in_use", stats.in_use as u64),
        ("connections_opened", stats.opened),
        ("connections_lost", stats.lost),
    ];
    status.metrics.extend(metrics.map(|(name, value)| (name.to_owned(), value as f64)));
    // Values are numeric, so the primary's host is reported as part of a name.
    status
        .metrics
        .extend(stats.primary.map(|host| (format!("primary_{}", pool.config.address.hosts[host]), 1.0)));
    Ok(status)
}

/// Reads the cursors, totals and standby count, with one barrier for all of them.
async fn query(database: &Database, deadline: Instant) -> Result<[Response; 3]> {
    loop {
        let cursors = database.call(&Query::read(CURSORS, params![]), deadline).await?;
        let totals = database.read_durable(&Query::read(TOTALS, params![]), deadline).await?;
        if cursors.timeline == totals.timeline {
            return Ok([cursors, totals, database.call(&Query::read(STANDBYS, params![]), deadline).await?]);
        }
    }
}
