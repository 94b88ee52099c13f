//! Creation of a log's tables and functions.
//!
//! A plan that the server has made for an empty table must stay fast when the table is full. Sessions therefore discourage
//! sequential scans, and a statement looks up each entry of a list in a subquery, which cannot become a join. The functions
//! that receive lists force generic plans, because the server would otherwise plan again for the length of each list.

use std::time::Duration;

use stratalog::{Error, Result};
use tokio::time::{self, Instant};
use uuid::Uuid;

use crate::commit::CommitCheck;
use crate::database::Database;
use crate::failure::{Failure, invalid};
use crate::query::{Query, params};
use crate::session::{ConnectConfig, Session};
use crate::version::VERSION;

/// The files in the order of their dependencies. [`VERSION`] says which changes to them require a new version.
const SCHEMA: &str = concat!(
    include_str!("tables.sql"),
    include_str!("clock.sql"),
    include_str!("positions.sql"),
    include_str!("requests.sql"),
    include_str!("collections.sql"),
    include_str!("read.sql"),
    include_str!("append.sql"),
    include_str!("cursors.sql"),
    include_str!("purge.sql"),
    include_str!("save.sql"),
    include_str!("checks.sql"),
);

/// PostgreSQL silently truncates longer identifiers, which would make two logs share a schema.
const MAX_IDENTIFIER_BYTES: usize = 63;
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);

const LOCK: &str = "select pg_advisory_xact_lock(hashtext('stratalog'), hashtext($1))::text";
/// Returns a row if schema $1 exists: whether the role may use it, and whether it holds a log.
/// Unlike `to_regclass`, this sees tables that were committed while the transaction waited for [`LOCK`].
pub(crate) const INSPECT: &str = "
    select has_schema_privilege(n.oid, 'usage') as is_usable,
        exists (select from pg_class where relnamespace = n.oid and relname = 'metadata') as has_log
    from pg_namespace n where nspname = $1::text";
const INSERT: &str = "insert into metadata values ($1, $2)";

/// Checks that PostgreSQL accepts `name` as a schema name without changing its meaning.
pub(crate) fn check_name(name: &str) -> Result<()> {
    let problem = if !(1..=MAX_IDENTIFIER_BYTES).contains(&name.len()) {
        format!("expected 1 to {MAX_IDENTIFIER_BYTES} bytes, found {}", name.len())
    } else if name.contains('\0') {
        "it must not contain a NUL character".to_owned()
    } else if name.starts_with("pg_") || ["information_schema", "$user"].contains(&name) {
        "PostgreSQL reserves information_schema, $user and names that start with pg_".to_owned()
    } else {
        return Ok(());
    };
    Err(invalid(format!("invalid schema name: {problem}")))
}

/// Creates the log unless it exists, and waits until it is durable.
pub(crate) async fn install(database: &Database, timeout: Duration) -> Result<()> {
    let deadline = Instant::now() + timeout;
    let timed_out = |_| Failure::Indeterminate("timed out; the server may be waiting for a standby".into());
    let context = format!("cannot install version {VERSION} of schema {}", database.pool.config.schema);
    loop {
        let attempt = async {
            let mut pooled =
                time::timeout_at(deadline, database.pool.acquire()).await.map_err(timed_out)??;
            let session = &mut pooled.session;
            time::timeout_at(deadline, begin(session, &database.pool.config)).await.map_err(timed_out)??;
            let check = CommitCheck::new(Instant::now() + timeout);
            time::timeout(timeout, session.commit(&check)).await.map_err(timed_out)??;
            database.pool.release(pooled);
            Ok(())
        };
        match attempt.await {
            Ok(()) => return database.barrier(Instant::now() + timeout).await.map(drop),
            Err(Failure::Fatal(error) | Failure::Denied(error)) => {
                let message = format!(
                    "{}: {context}: {error}. The log needs a schema of its own, and is created by \
                     connecting once as that schema's owner",
                    database.address()
                );
                return Err(Error::Remote { kind: error.kind(), message });
            }
            Err(Failure::Transient(reason) | Failure::Overdue(reason) | Failure::Indeterminate(reason))
                if Instant::now() + RETRY_INTERVAL > deadline =>
            {
                let address = database.address().to_owned();
                return Err(Error::Unreachable { address, reason: format!("{context}: {reason}") });
            }
            Err(_) => time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Starts a transaction that excludes other installers, and creates the log if it does not exist.
async fn begin(session: &mut Session, config: &ConnectConfig) -> Result<(), Failure> {
    session.begin().await?;
    session.call(&Query::read(LOCK, params![config.schema.clone()])).await?;
    let schema = session.call(&Query::read(INSPECT, params![config.schema.clone()])).await?;
    if schema.first().is_some_and(|row| row.get("has_log")) {
        return Ok(());
    }
    // `if not exists` would require the privilege to create schemas even if this one exists.
    if schema.is_empty() {
        session.run(&format!("create schema {}", config.quoted_schema())).await?;
    }
    session.run(SCHEMA).await?;
    session.call(&Query::write(INSERT, params![VERSION, Uuid::new_v4()]).unversioned()).await.map(drop)
}
