//! Schema creation, and validation of a log's shards.
//!
//! No transaction spans the shards, so creation has two phases. First every shard gets its tables and is
//! marked as pending; then every shard is activated. Records are written only when all shards are active. An
//! empty database next to pending shards is therefore an unfinished creation, and next to an active shard it
//! is a wrong address.
//!
//! The log's ID is derived from the random IDs of its shards. Concurrent creators thus agree on it, and a
//! pending shard left over from an attempt with other addresses cannot join the log.

use std::collections::HashMap;
use std::time::Duration;

use stratalog::ingest::{Error, Result};
use tokio::time::{self, Instant};
use tokio_postgres::Row;
use uuid::Uuid;

use crate::failure::{Failure, decode_error, invalid};
use crate::query::{Query, params};
use crate::shard::Shard;

const SCHEMA: &str = include_str!("schema.sql");
const VERSION: i32 = 1;
/// The version of a shard that has not been activated.
const PENDING: i32 = 0;

const LOG_EXISTS: &str = "select to_regclass('log') is not null";
const SHARD_INFO: &str = "select version, id, name, databases, (to_jsonb(log) ->> 'shard_id')::uuid from log";
const INSERT: &str = "insert into log values ($1, $2, $3, $4, $2)";
const ACTIVATE: &str = "update log set version = $1, id = $2 where version = $3 and shard_id = $4";
const LOCK: &str = "select pg_advisory_xact_lock(hashtext('stratalog'), hashtext($1))";
/// Identifies a schema regardless of the host name by which its server was reached.
const LOCATION: &str =
    "select row(extract(epoch from pg_postmaster_start_time()), current_database(), $1::text::name)::text";
/// Counts the synchronous standbys, and the standbys whose state is hidden from the current role.
pub(crate) const STANDBYS: &str = "
    select count(*) filter (where state = 'streaming' and sync_state in ('quorum', 'sync')),
        count(*) filter (where state is null)
    from pg_stat_replication";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A shard's row in the `log` table.
struct ShardInfo {
    version: i32,
    log_id: Uuid,
    name: String,
    all_names: String,
    id: Option<Uuid>,
}

impl ShardInfo {
    /// Reads the row and verifies its version and names. Returns `None` if the database holds no log.
    async fn read(shard: &Shard, names: &str, deadline: Instant) -> Result<Option<ShardInfo>> {
        let exists = shard.call(&Query::read(LOG_EXISTS, Vec::new()), deadline).await?;
        if !exists.rows.first().is_some_and(|row| row.get(0)) {
            return Ok(None);
        }
        let response = shard.call(&Query::read(SHARD_INFO, Vec::new()), deadline).await?;
        let info = response
            .rows
            .first()
            .and_then(ShardInfo::from_row)
            .ok_or_else(|| decode_error("the log's metadata"))?;
        let address = shard.address();
        if info.is_active() && info.version != VERSION {
            return Err(stratalog::Error::UnsupportedVersion {
                file: format!("schema {} of {address}", shard.pool.config.schema),
                found: info.version as u32,
                supported: VERSION as u32,
            }
            .into());
        }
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
            version: row.try_get(0).ok()?,
            log_id: row.try_get(1).ok()?,
            name: row.try_get(2).ok()?,
            all_names: row.try_get(3).ok()?,
            id: row.try_get(4).ok()?,
        })
    }

    fn is_active(&self) -> bool {
        self.version != PENDING
    }
}

/// Verifies that `shards` are exactly the shards of one log, creating it if it is new. Returns the log's ID.
pub(crate) async fn open(shards: &[Shard], deadline: Instant) -> Result<Uuid> {
    let names = shards.iter().map(|shard| shard.name.as_str()).collect::<Vec<_>>().join(" ");
    let mut is_new = true;
    for shard in shards {
        if !shard.pool.config.allow_single_node {
            wait_for_standby(shard, deadline).await?;
        }
        is_new &= ShardInfo::read(shard, &names, deadline).await?.is_none_or(|info| !info.is_active());
    }
    if is_new {
        check_distinct(shards, deadline).await?;
        for shard in shards {
            create(shard, &names, deadline).await?;
        }
    }

    // Read again even if the log is not new: another process may have created it during the first pass.
    let mut infos = Vec::new();
    for shard in shards {
        let Some(info) = ShardInfo::read(shard, &names, deadline).await? else {
            return Err(invalid(format!(
                "{}: shard {} holds no log, but other shards do; correct its address or restore it",
                shard.address(),
                shard.name
            )));
        };
        infos.push(info);
    }
    let log_id = match infos.first() {
        Some(first) if infos.iter().all(ShardInfo::is_active) => first.log_id,
        _ => Uuid::from_u128(infos.iter().filter_map(|info| info.id).fold(0, |xor, id| xor ^ id.as_u128())),
    };
    if infos.iter().any(|info| info.is_active() && info.log_id != log_id) {
        return Err(different_logs_error(shards, &infos));
    }

    for (shard, info) in shards.iter().zip(&infos) {
        if !info.is_active() {
            let params = params![VERSION, log_id, PENDING, info.id];
            shard.call(&Query::write(ACTIVATE, params), deadline).await?;
        }
        // The barrier makes the activation durable. It also verifies the ID, in case a concurrent creator
        // with a different shard list activated this shard first.
        shard.pool.config.log_id.get_or_init(|| log_id);
        shard.barrier(deadline).await?;
    }
    Ok(log_id)
}

fn different_logs_error(shards: &[Shard], infos: &[ShardInfo]) -> Error {
    let describe = |(shard, info): (&Shard, &ShardInfo)| format!("{} holds {}", shard.address(), info.log_id);
    let details = shards.iter().zip(infos).map(describe).collect::<Vec<_>>().join(", ");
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

/// Waits for a synchronous standby to connect, since there may be none during a failover.
async fn wait_for_standby(shard: &Shard, deadline: Instant) -> Result<()> {
    let query = Query::read(STANDBYS, Vec::new());
    let mut response = shard.call(&query, deadline).await?;
    loop {
        let count = |column| response.rows.first().map_or(0, |row| row.get::<_, i64>(column));
        let (synchronous, hidden) = (count(0), count(1));
        if synchronous > 0 {
            return Ok(());
        }
        if hidden > 0 || Instant::now() + RETRY_INTERVAL > deadline {
            let reason = if hidden > 0 {
                "this role cannot see the state of the standbys; grant pg_monitor to it"
            } else {
                "no synchronous standby is connected; start one, or clear synchronous_standby_names and set \
                 allow_single_node"
            };
            return Err(invalid(format!("{}: {reason}", shard.address())));
        }
        time::sleep(RETRY_INTERVAL).await;
        // If this poll runs into the deadline, the missing standby is the more useful error.
        response = shard.call(&query, deadline).await.unwrap_or(response);
    }
}

/// Creates a pending shard unless the database already holds one, and waits until it is durable.
async fn create(shard: &Shard, names: &str, deadline: Instant) -> Result<()> {
    let config = &shard.pool.config;
    let ddl = format!("create schema if not exists {}; {SCHEMA}", config.quoted_schema());
    let insert = Query::write(INSERT, params![PENDING, Uuid::new_v4(), shard.name.clone(), names.to_owned()]);
    loop {
        let attempt = async {
            let mut pooled = shard.pool.acquire().await?;
            pooled.session.begin().await?;
            pooled.session.call(&Query::read(LOCK, params![config.schema.clone()])).await?;
            let exists =
                "select exists (select from pg_tables where schemaname = $1::name and tablename = 'log')";
            let exists = pooled.session.call(&Query::read(exists, params![config.schema.clone()])).await?;
            if !exists.first().is_some_and(|row| row.get(0)) {
                pooled.session.run(&ddl).await?;
                pooled.session.call(&insert).await?;
            }
            pooled.session.commit(deadline).await?;
            shard.pool.release(pooled);
            Ok(())
        };
        let timed_out = "timed out creating the tables; the commit may be waiting for a synchronous standby";
        match time::timeout_at(deadline, attempt)
            .await
            .unwrap_or_else(|_| Err(Failure::Indeterminate(timed_out.to_owned())))
        {
            Ok(()) => return shard.barrier(deadline).await.map(drop),
            Err(Failure::Fatal(error)) => return Err(error),
            Err(Failure::Transient(reason) | Failure::Indeterminate(reason))
                if Instant::now() + RETRY_INTERVAL > deadline =>
            {
                let address = shard.address().to_owned();
                return Err(Error::Unreachable { address, reason });
            }
            Err(_) => time::sleep(RETRY_INTERVAL).await,
        }
    }
}
