//! Opening a log: validation of its shards, and creation of a new log.
//!
//! No transaction spans the shards, so creation has two phases. First every shard gets its tables and is
//! marked as pending; then every shard is activated. Records are written only to active shards. An empty
//! database next to pending shards is therefore an unfinished creation, and next to an active shard it is a
//! wrong address.
//!
//! The log's ID is derived from the random IDs of its shards. Concurrent creators thus agree on it, and a
//! pending shard left over from an attempt with other addresses cannot join the log.
//!
//! Creation needs every shard, whereas one active shard is enough to open an existing log.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use stratalog::ErrorKind;
use stratalog::ingest::{Error, Result};
use stratalog::telemetry::report_background_error;
use tokio::time::{self, Instant};
use tokio_postgres::Row;
use uuid::Uuid;

use crate::availability::probe_timeout;
use crate::failure::{decode_error, invalid};
use crate::query::{Query, get, params};
use crate::schema::{self, RETRY_INTERVAL, VERSION};
use crate::shard::Shard;

const SHARD_INFO: &str = "select log_id, name, shard_names, shard_id from shard";
/// Every version of the schema must support this query.
const STORED_VERSION: &str = "select version from shard";
const ACTIVATE: &str = "update shard set log_id = $1 where log_id is null and shard_id = $2";
/// Identifies a schema regardless of the host name by which its server was reached.
const LOCATION: &str =
    "select row(extract(epoch from pg_postmaster_start_time()), current_database(), $1::text::name)::text";
/// Counts the synchronous standbys. Their state is hidden from a role without `pg_monitor`, in which case all
/// standbys are counted.
pub(crate) const STANDBYS: &str = "
    select count(*) from pg_stat_replication
    where state is null or state = 'streaming' and sync_state in ('quorum', 'sync')";

/// The row of the `shard` table.
struct ShardInfo {
    /// `None` while the shard is pending.
    log_id: Option<Uuid>,
    name: String,
    all_names: String,
    id: Uuid,
}

impl ShardInfo {
    /// Reads the row and verifies its version and names. Returns `None` if the database holds no log.
    async fn read(shard: &Shard, names: &str, deadline: Instant) -> Result<Option<ShardInfo>> {
        let (address, schema) = (shard.address(), &shard.pool.config.schema);
        let query = |sql| async move { shard.call(&Query::read(sql, params![]), deadline).await };
        let rows = shard.call(&Query::read(schema::INSPECT, params![schema.clone()]), deadline).await?.rows;
        match rows.first().map(|row| (row.get(0), row.get(1))) {
            Some((false, _)) => {
                return Err(invalid(format!("{address}: permission denied; grant usage on schema {schema}")));
            }
            Some((true, true)) => {}
            _ => return Ok(None),
        }
        let version: i32 = get(query(STORED_VERSION).await?.row()?, 0)?;
        if version < VERSION {
            return Err(invalid(format!(
                "{address}: the log has schema version {version}, but this process supports only version \
                 {VERSION}; use the version of stratalog that created it"
            )));
        } else if version > VERSION {
            return Err(stratalog::Error::UnsupportedVersion {
                file: format!("schema {schema} of {address}"),
                found: version as u32,
                supported: VERSION as u32,
            }
            .into());
        }
        let info = ShardInfo::from_row(query(SHARD_INFO).await?.row()?);
        let info = info.ok_or_else(|| decode_error("the log's metadata"))?;
        let display = |name: &str| if name.is_empty() { "<unnamed>".to_owned() } else { name.to_owned() };
        let mismatch = if info.all_names != names {
            format!("the log's shards ({}), found {}", display(&info.all_names), display(names))
        } else if info.name != shard.name {
            format!("shard {}, found {}", display(&shard.name), display(&info.name))
        } else {
            return Ok(Some(info));
        };
        Err(invalid(format!(
            "{address}: expected {mismatch}. Shard names determine where collections are stored; list the \
             shards as they were named when the log was created"
        )))
    }

    fn from_row(row: &Row) -> Option<ShardInfo> {
        Some(ShardInfo {
            log_id: row.try_get(0).ok()?,
            name: row.try_get(1).ok()?,
            all_names: row.try_get(2).ok()?,
            id: row.try_get(3).ok()?,
        })
    }
}

/// Verifies that `shards` are the shards of one log, which is created if `create` is set. Returns the log's ID.
///
/// A shard that is unavailable is skipped, and [`is_open`] stays false for it.
pub(crate) async fn open(shards: &[Shard], create: bool, timeout: Duration) -> Result<Uuid> {
    let names = &shards.iter().map(|shard| shard.name.as_str()).collect::<Vec<_>>().join(" ");
    let (available, exists) = find_available(shards, names, Instant::now() + timeout).await?;
    if !exists {
        if let Some(shard) = shards.first().filter(|_| !create) {
            let (address, schema) = (shard.address(), &shard.pool.config.schema);
            return Err(invalid(format!("{address}: no log in schema {schema}; check the address")));
        }
        check_distinct(shards, Instant::now() + timeout).await?;
        for shard in shards {
            schema::install(shard, names, timeout).await?;
        }
    }

    // Read again even if the log is not new: another process may have created it during the first pass.
    let mut infos = Vec::new();
    for shard in available {
        let Some(info) = ShardInfo::read(shard, names, Instant::now() + timeout).await? else {
            return Err(invalid(format!(
                "{}: shard {} holds no log, but other shards do; correct its address or restore it",
                shard.address(),
                shard.name
            )));
        };
        infos.push((shard, info));
    }
    if infos.len() < shards.len() {
        // Verifying a pending shard requires the IDs of all shards.
        infos.retain(|(_, info)| info.log_id.is_some());
    }
    let log_id = match infos.first().and_then(|(_, info)| info.log_id) {
        Some(id) if infos.iter().all(|(_, info)| info.log_id.is_some()) => id,
        _ => Uuid::from_u128(infos.iter().fold(0, |xor, (_, info)| xor ^ info.id.as_u128())),
    };
    if infos.iter().any(|(_, info)| info.log_id.is_some_and(|id| id != log_id)) {
        return Err(different_logs_error(&infos));
    }

    let mut tasks = Vec::new();
    for (shard, info) in &infos {
        tasks.push(async move {
            let deadline = Instant::now() + timeout;
            if info.log_id.is_none() {
                shard.call(&Query::maintenance(ACTIVATE, params![log_id, info.id]), deadline).await?;
            }
            // The barrier makes the activation durable. It also verifies the ID, in case a concurrent creator
            // with a different shard list activated this shard first.
            shard.pool.config.log_id.get_or_init(|| log_id);
            shard.barrier(deadline).await
        });
    }
    try_join_all(tasks).await?;
    Ok(log_id)
}

pub(crate) fn is_open(shard: &Shard) -> bool {
    shard.pool.config.log_id.get().is_some()
}

/// Repeats [`open`] until it has verified the shards that were unavailable.
pub(crate) async fn open_remaining(shards: Vec<Shard>, timeout: Duration) {
    while !shards.iter().all(is_open) {
        if let Err(error) = open(&shards, false, timeout).await {
            report_background_error("open", &error);
        }
        time::sleep(Duration::from_secs(1)).await;
    }
    shards.iter().for_each(|shard| shard.pool.close());
}

/// Returns the shards that can commit, and whether any of them is active. If none is, all must respond.
async fn find_available<'a>(
    shards: &'a [Shard],
    names: &str,
    deadline: Instant,
) -> Result<(Vec<&'a Shard>, bool)> {
    let mut probes = FuturesUnordered::new();
    for shard in shards {
        probes.push(async move { (shard, probe(shard, names, deadline).await) });
    }
    let (mut available, mut errors, mut can_give_up, mut exists) = (Vec::new(), Vec::new(), false, false);
    // The timeouts start when they are first polled.
    let mut cutoff = join_all(shards.iter().map(probe_timeout));
    while let Some((shard, result)) = tokio::select! {
        biased;
        next = probes.next() => next,
        _ = &mut cutoff, if can_give_up => None,
    } {
        match result {
            Ok(is_active) => {
                available.push(shard);
                exists |= is_active;
            }
            Err(error) => errors.push((error.kind() == ErrorKind::Retry, &shard.name, error)),
        }
        can_give_up = exists || errors.iter().any(|(is_outage, ..)| !is_outage);
    }
    // A configuration error takes precedence over an outage.
    match errors.into_iter().min_by_key(|(is_outage, name, _)| (*is_outage, *name)) {
        Some((is_outage, _, error)) if !is_outage || !exists => Err(error),
        _ => Ok((available, exists)),
    }
}

/// Checks that a shard can commit, and returns whether it is active.
async fn probe(shard: &Shard, names: &str, deadline: Instant) -> Result<bool> {
    if !shard.pool.config.allow_single_node {
        wait_for_standby(shard, deadline).await?;
    }
    let info = ShardInfo::read(shard, names, deadline).await?;
    shard.barrier(deadline).await?;
    Ok(info.is_some_and(|info| info.log_id.is_some()))
}

fn different_logs_error(infos: &[(&Shard, ShardInfo)]) -> Error {
    let describe = |(shard, info): &(&Shard, ShardInfo)| {
        format!("{} holds {}", shard.address(), info.log_id.unwrap_or(info.id))
    };
    let details = infos.iter().map(describe).collect::<Vec<_>>().join(", ");
    invalid(format!("the shards belong to different logs ({details}); correct their addresses"))
}

async fn check_distinct(shards: &[Shard], deadline: Instant) -> Result<()> {
    let mut locations = HashMap::<String, _>::new();
    for shard in shards {
        let query = Query::read(LOCATION, params![shard.pool.config.schema.clone()]);
        let location = shard.call(&query, deadline).await?.rows.first().and_then(|row| row.try_get(0).ok());
        if let Some(other) =
            locations.insert(location.ok_or_else(|| decode_error("a location"))?, &shard.name)
        {
            return Err(invalid(format!(
                "{}: shards {other} and {} are the same database and schema; give each shard its own",
                shard.address(),
                shard.name
            )));
        }
    }
    Ok(())
}

/// Waits for a standby to connect, since there may be none during a failover.
async fn wait_for_standby(shard: &Shard, deadline: Instant) -> Result<()> {
    let query = Query::read(STANDBYS, Vec::new());
    let mut response = shard.call(&query, deadline).await?;
    while response.scalar()? == 0 {
        if Instant::now() + RETRY_INTERVAL > deadline {
            let reason = "no synchronous standby is connected; start one, or clear synchronous_standby_names \
                          and set allow_single_node";
            return Err(Error::Unreachable {
                address: shard.address().to_owned(),
                reason: reason.to_owned(),
            });
        }
        time::sleep(RETRY_INTERVAL).await;
        // If this poll runs into the deadline, the missing standby is the more useful error.
        response = shard.call(&query, deadline).await.unwrap_or(response);
    }
    Ok(())
}
