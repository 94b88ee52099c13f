//! Upgrades a log from an earlier version of the schema.

use std::sync::Arc;

use stratalog::Result;
use stratalog_runtime::Runtime;
use tokio::time::Instant;

use crate::address::Address;
use crate::database::Database;
use crate::failure::invalid;
use crate::pool::Pool;
use crate::query::{Query, params};
use crate::store::Store;
use crate::{PostgresOptions, open, schema};

/// The last definitions of version 1 are those of version 2, so only the number changes. The digest identifies them by the
/// source of their functions. Earlier ones belong to no release, and would misbehave.
const FROM_1_TO_2: &str = "
    with upgraded as (
        update metadata set version = 2
        where version = 1 and '5cd2d1f03b39bb6d38b0cc25396325f700bc8fe98e4a3c0ad1836afd1c6316d7' = (
            select encode(sha256(convert_to(
                string_agg(proname || ':' || prosrc, ';' order by proname::text collate \"C\", prosrc collate \"C\"), 'UTF8')), 'hex')
            from pg_proc where pronamespace = (select oid from pg_namespace where nspname = $1::text))
        returning version)
    select count(*) from upgraded";

/// Implements [`PostgresOptions::upgrade`].
pub(crate) fn upgrade(address: &str, options: &PostgresOptions) -> Result<()> {
    let database = Database::new(Pool::new(Address::parse(address)?, options));
    schema::check_name(&database.pool.config.schema)?;
    let store = Arc::new(Store::new(Runtime::new("stratalog-postgres", 1)?, database, options.deadline));
    let timeout = options.deadline;
    store.run(|store| async move {
        let database = &store.database;
        let deadline = Instant::now() + timeout;
        open::wait_for_standby(database, deadline).await?;
        if open::read_version(database, deadline).await? == Some(1) {
            let query = Query::maintenance(FROM_1_TO_2, params![database.pool.config.schema.clone()]);
            database.call(&query.unversioned(), deadline).await?;
            // Another process may have upgraded the log first.
            if open::read_version(database, deadline).await? == Some(1) {
                return Err(invalid(format!(
                    "{}: cannot upgrade the log, because no release has created its definitions; nothing was changed. Copy \
                     it to a directory with `stratalogd migrate` of the build that created it, and from there to a new log",
                    database.address()
                )));
            }
        }
        // This reports a log that is missing or newer, and waits until the upgrade is replicated.
        open::open(database, false, timeout).await.map(drop)
    })
}
