//! Verifies the shards of a log, or creates them.
//!
//! No transaction spans the shards, so creation has two phases. First every shard gets its tables and is marked as
//! pending; then every shard is activated. Records are written only when all shards are active. An empty database next
//! to pending shards is therefore an unfinished creation, and next to an active shard it is a wrong address.
//!
//! The log's id is derived from the random ids of its shards. Concurrent creators thus agree on it, and a pending shard
//! left over from an attempt with other addresses cannot join the log.

use std::collections::HashMap;
use std::time::Duration;

use stratalog::ingest::{Error, Result};
use tokio::time::{self, Instant};
use tokio_postgres::Row;
use uuid::Uuid;

use crate::database::Database;
use crate::failure::{Failure, invalid};
use crate::query::{Query, Value};
use crate::session::unexpected;

const SCHEMA: &str = include_str!("schema.sql");
const VERSION: i32 = 1;
/// The version of a shard that has not been activated.
const PENDING: i32 = 0;

const IS_THERE: &str = "select to_regclass('log') is not null";
const LOG: &str = "select version, id, name, databases, (to_jsonb(log) ->> 'shard_id')::uuid from log";
const INSERT: &str = "insert into log values ($1, $2, $3, $4, $2)";
const ACTIVATE: &str = "update log set version = $1, id = $2 where version = $3 and shard_id = $4";
const LOCK: &str = "select pg_advisory_lock(hashtext('stratalog'), hashtext($1))";
/// Identifies a schema regardless of the host name by which its server was reached.
const LOCATION: &str =
    "select row(extract(epoch from pg_postmaster_start_time()), current_database(), $1::text::name)::text";
pub(crate) const STANDBYS: &str = "
    select count(*) filter (where state = 'streaming' and sync_state in ('quorum', 'sync')), count(*) filter (where state is null)
    from pg_stat_replication";
/// Between two looks for a standby.
const PAUSE: Duration = Duration::from_millis(200);

/// A shard's row in the `log` table.
struct Shard {
    version: i32,
    log_id: Uuid,
    name: String,
    all_names: String,
    id: Option<Uuid>,
}

impl Shard {
    /// Reads the row and verifies its version and names. Returns `None` if the database holds no log.
    async fn read(database: &Database, names: &str, deadline: Instant) -> Result<Option<Shard>> {
        let there = database.call(&Query::read(IS_THERE, Vec::new()), deadline).await?;
        if !there.rows.first().is_some_and(|row| row.get(0)) {
            return Ok(None);
        }
        let found = database.call(&Query::read(LOG, Vec::new()), deadline).await?;
        let shard =
            found.rows.first().and_then(Shard::from_row).ok_or_else(|| unexpected("a log in its schema"))?;
        let address = database.address();
        if shard.is_active() && shard.version != VERSION {
            return Err(stratalog::Error::UnsupportedVersion {
                file: format!("schema {} of {address}", database.pool.config.schema),
                found: shard.version as u32,
                supported: VERSION as u32,
            }
            .into());
        }
        let shown =
            |name: &str| if name.is_empty() { "one without a name".to_owned() } else { name.to_owned() };
        let mismatch = if shard.all_names != names {
            format!("the log's shards ({}), found {}", shown(&shard.all_names), shown(names))
        } else if shard.name != database.name {
            format!("shard {}, found {}", shown(&database.name), shown(&shard.name))
        } else {
            return Ok(Some(shard));
        };
        Err(invalid(format!(
            "{address}: expected {mismatch}. Shard names determine where collections are stored; list the shards as \
             they were named when the log was created"
        )))
    }

    fn from_row(row: &Row) -> Option<Shard> {
        Some(Shard {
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

/// Verifies that `databases` are exactly the shards of one log, creating it if it is new. Returns the log's id.
pub(crate) async fn open(databases: &[Database], deadline: Instant) -> Result<Uuid> {
    let names = databases.iter().map(|database| database.name.as_str()).collect::<Vec<_>>().join(" ");
    let mut is_new = true;
    for database in databases {
        if !database.pool.config.allow_single_node {
            wait_for_standby(database, deadline).await?;
        }
        is_new &= Shard::read(database, &names, deadline).await?.is_none_or(|shard| !shard.is_active());
    }
    if is_new {
        check_distinct(databases, deadline).await?;
        for database in databases {
            create(database, &names, deadline).await?;
        }
    }

    // Read again even if the log is not new: another process may have created it during the first pass.
    let mut shards = Vec::new();
    for database in databases {
        let Some(shard) = Shard::read(database, &names, deadline).await? else {
            return Err(invalid(format!(
                "{}: shard {} holds no log, but other shards do; correct its address or restore its database",
                database.address(),
                database.name
            )));
        };
        shards.push(shard);
    }
    let log_id = match shards.first() {
        Some(first) if shards.iter().all(Shard::is_active) => first.log_id,
        _ => {
            Uuid::from_u128(shards.iter().filter_map(|shard| shard.id).fold(0, |all, id| all ^ id.as_u128()))
        }
    };
    if shards.iter().any(|shard| shard.is_active() && shard.log_id != log_id) {
        return Err(different_logs(databases, &shards));
    }

    for (database, shard) in databases.iter().zip(&shards) {
        if !shard.is_active() {
            let values: Vec<Value> =
                vec![Box::new(VERSION), Box::new(log_id), Box::new(PENDING), Box::new(shard.id)];
            database.call(&Query::write(ACTIVATE, values), deadline).await?;
        }
        // The barrier makes the activation durable. It also verifies the id, in case a creator with other addresses won.
        database.pool.config.log_id.get_or_init(|| log_id);
        database.barrier(deadline).await?;
    }
    Ok(log_id)
}

fn different_logs(databases: &[Database], shards: &[Shard]) -> Error {
    let describe =
        |(database, shard): (&Database, &Shard)| format!("{} holds {}", database.address(), shard.log_id);
    let found = databases.iter().zip(shards).map(describe).collect::<Vec<_>>().join(", ");
    invalid(format!("the shards belong to different logs ({found}); correct their addresses"))
}

async fn check_distinct(databases: &[Database], deadline: Instant) -> Result<()> {
    let mut seen = HashMap::<String, _>::new();
    for database in databases {
        let query = Query::read(LOCATION, vec![Box::new(database.pool.config.schema.clone())]);
        let location =
            database.call(&query, deadline).await?.rows.first().and_then(|row| row.try_get(0).ok());
        if let Some(other) = seen.insert(location.ok_or_else(|| unexpected("a location"))?, &database.name) {
            return Err(invalid(format!(
                "{}: shards {other} and {} are the same database and schema; give each shard its own",
                database.address(),
                database.name
            )));
        }
    }
    Ok(())
}

/// While the cluster changes its leader there may be none.
async fn wait_for_standby(database: &Database, deadline: Instant) -> Result<()> {
    let query = Query::read(STANDBYS, Vec::new());
    let mut found = database.call(&query, deadline).await?;
    loop {
        let count = |column| found.rows.first().map_or(0, |row| row.get::<_, i64>(column));
        if count(0) > 0 {
            return Ok(());
        }
        if count(1) > 0 || Instant::now() + PAUSE > deadline {
            let reason = match count(1) {
                0 => "found none. Start one, or clear synchronous_standby_names and set allow_single_node",
                _ => "found some of which this user may not see the state: grant pg_monitor to it",
            };
            let address = database.address();
            return Err(invalid(format!("{address}: expected a standby that commits wait for, {reason}")));
        }
        time::sleep(PAUSE).await;
        // If this poll runs into the deadline, the missing standby is the more useful error.
        found = database.call(&query, deadline).await.unwrap_or(found);
    }
}

/// Creates a pending shard unless the database already holds one, and waits until it is durable.
async fn create(database: &Database, names: &str, deadline: Instant) -> Result<()> {
    let config = &database.pool.config;
    let tables = format!("begin; create schema if not exists {}; {SCHEMA}", config.quoted_schema());
    let row: Vec<Value> = vec![
        Box::new(PENDING),
        Box::new(Uuid::new_v4()),
        Box::new(database.name.clone()),
        Box::new(names.to_owned()),
    ];
    let insert = Query::write(INSERT, row);
    loop {
        let made = async {
            let mut pooled = database.pool.acquire().await?;
            // Locking outside the transaction lets it see the catalog changes of the previous holder. After a failure
            // the session is dropped, which releases the lock.
            pooled.session.call(&Query::read(LOCK, vec![Box::new(config.schema.clone())])).await?;
            let there = pooled.session.call(&Query::read(IS_THERE, Vec::new())).await?;
            if !there.first().is_some_and(|row| row.get(0)) {
                pooled.session.run(&tables).await?;
                pooled.session.call(&insert).await?;
                pooled.session.run("commit").await?;
            }
            pooled.session.run("select pg_advisory_unlock_all()").await?;
            database.pool.release(pooled);
            Ok(())
        };
        let timed_out = "timed out creating the tables; the commit may be waiting for a synchronous standby";
        match time::timeout_at(deadline, made)
            .await
            .unwrap_or_else(|_| Err(Failure::Indeterminate(timed_out.to_owned())))
        {
            Ok(()) => return database.barrier(deadline).await.map(drop),
            Err(Failure::Fatal(error)) => return Err(error),
            Err(Failure::Transient(reason) | Failure::Indeterminate(reason))
                if Instant::now() + PAUSE > deadline =>
            {
                let address = database.address().to_owned();
                return Err(Error::Unreachable { address, reason });
            }
            Err(_) => time::sleep(PAUSE).await,
        }
    }
}
