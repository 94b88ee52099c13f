//! Vacuums `batches` while the pages of its deleted rows are still in the server's cache.
//!
//! Autovacuum looks for work once a minute. By then, a busy log's dead pages have left the cache, and reading them again
//! is slower than the log's appends.

use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use stratalog::internal::report_background_error;
use tokio::sync::{Semaphore, watch};
use tokio::time::{self, Instant};
use tokio_postgres::Row;

use crate::commit::CommitCheck;
use crate::failure::{Failure, decode_error};
use crate::pool::Pool;
use crate::query::{Query, params};
use crate::session::{ConnectConfig, Session};
use crate::timeline::Timeline;

/// The bytes that a handle deletes before it considers a vacuum. They fit into the server's default cache of 128 MiB.
const STEP_BYTES: u64 = 32 << 20;
/// The default of `autovacuum_naptime`. Autovacuum keeps up with a handle that takes longer than this for a step.
const AUTOVACUUM_INTERVAL: Duration = Duration::from_secs(60);
/// With fewer connections, a vacuum could occupy the one that an append needs.
const MIN_CONNECTIONS: usize = 4;
/// Frees the connection if the server never answers. A vacuum that is merely slow continues on the server.
const TIMEOUT: Duration = Duration::from_secs(600);
const FAILOVER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(1))
    .with_max_delay(Duration::from_secs(60))
    .without_max_times();

const INSPECT: &str = include_str!("vacuum.sql");

/// Counts the bytes of the rows that a handle has deleted.
#[derive(Clone, Default)]
pub(crate) struct DeletedBytes(watch::Sender<u64>);

impl DeletedBytes {
    pub(crate) fn add(&self, bytes: u64) {
        self.0.send_if_modified(|total| {
            *total = total.saturating_add(bytes);
            *total >= STEP_BYTES
        });
    }

    /// Waits for a step, and resets the count. Returns the count, or `None` if the handle is idle or slow.
    async fn take_step(&self) -> Option<u64> {
        let mut changes = self.0.subscribe();
        let step = changes.wait_for(|total| *total >= STEP_BYTES);
        let is_busy = time::timeout(AUTOVACUUM_INTERVAL, step).await.is_ok();
        let total = self.0.send_replace(0);
        is_busy.then_some(total)
    }
}

/// The background task that vacuums for one handle.
pub(crate) struct Vacuum {
    pool: Arc<Pool>,
    /// Limits the connections of all background work.
    background: Arc<Semaphore>,
    deleted: DeletedBytes,
    /// The bytes of the steps since the last vacuum.
    dead_bytes: u64,
    has_reported_denial: bool,
}

impl Vacuum {
    pub(crate) fn new(pool: Arc<Pool>, background: Arc<Semaphore>, deleted: DeletedBytes) -> Self {
        Vacuum { pool, background, deleted, dead_bytes: 0, has_reported_denial: false }
    }

    /// Runs until the handle's runtime is closed.
    pub(crate) async fn run(mut self) {
        // The pool reserves one of the connections for itself.
        if self.pool.capacity + 1 < MIN_CONNECTIONS {
            while self.deleted.take_step().await.is_none() {}
            tracing::warn!(
                "{}: the pool is too small to vacuum {}, so only autovacuum frees the space of purged records, and it \
                 may fall behind; allow at least {MIN_CONNECTIONS} connections",
                self.pool.config.address.redacted,
                table_name(&self.pool.config)
            );
            return;
        }
        let mut delays = BACKOFF.build();
        loop {
            let Some(bytes) = self.deleted.take_step().await else {
                self.dead_bytes = 0;
                continue;
            };
            self.dead_bytes = self.dead_bytes.saturating_add(bytes);
            let timed_out = |_| Failure::Transient(format!("it has not finished after {TIMEOUT:?}"));
            match time::timeout(TIMEOUT, self.attempt()).await.map_err(timed_out).flatten() {
                Ok(()) => delays = BACKOFF.build(),
                Err(failure) => {
                    let message = format!(
                        "{}: failed to vacuum {}: {failure}; the database may grow until a vacuum succeeds",
                        self.pool.config.address.redacted,
                        table_name(&self.pool.config)
                    );
                    report_background_error("vacuum", &message);
                    time::sleep(delays.next().unwrap_or_default()).await;
                }
            }
        }
    }

    /// Takes a background connection, and vacuums if that is due.
    async fn attempt(&mut self) -> Result<(), Failure> {
        let _permit = Arc::clone(&self.background).acquire_owned().await;
        let pool = Arc::clone(&self.pool);
        let mut pooled = pool.acquire().await?;
        let failover = wait_for_failover(&pool.config, pooled.session.timeline);
        tokio::select! {
            result = self.vacuum_if_due(&mut pooled.session) => result?,
            // The old primary may never answer, and the deletions on the new one need the permit.
            () = failover => return Ok(()),
        }
        pool.release(pooled);
        Ok(())
    }

    async fn vacuum_if_due(&mut self, session: &mut Session) -> Result<(), Failure> {
        let name = table_name(&self.pool.config);
        let check = CommitCheck::new(Instant::now() + TIMEOUT);
        let rows = session.execute(&Query::read(INSPECT, params![name.clone()]), &check).await?;
        let row = rows.first().ok_or_else(|| Failure::Fatal(decode_error("the size of batches")))?;
        let table = Table::decode(row)?;
        if !table.may_vacuum {
            self.report_denial(&name);
        } else if self.dead_bytes < table.min_dead_bytes() {
            return Ok(());
        } else if !table.is_being_vacuumed {
            session.vacuum(&format!("vacuum ({}) {name}", table.options())).await?;
        }
        self.dead_bytes = 0;
        Ok(())
    }

    fn report_denial(&mut self, table: &str) {
        if !std::mem::replace(&mut self.has_reported_denial, true) {
            tracing::warn!(
                "{}: the role may not vacuum {table}, so only autovacuum frees the space of purged records, and it \
                 may fall behind; grant the role the MAINTAIN privilege on that table or, before PostgreSQL 17, \
                 connect as the table's owner",
                self.pool.config.address.redacted
            );
        }
    }
}

/// The state of `batches`, including its TOAST table.
struct Table {
    server_version: i32,
    may_vacuum: bool,
    /// Whether another client holds or awaits the lock of a vacuum. Autovacuum does not count.
    is_being_vacuumed: bool,
    index_bytes: u64,
    /// The size of the pages that the last vacuum could not mark as all-visible.
    leftover_bytes: u64,
}

impl Table {
    fn decode(row: &Row) -> Result<Table, Failure> {
        Ok(Table {
            server_version: row.try_get("server_version")?,
            may_vacuum: row.try_get("may_vacuum")?,
            is_being_vacuumed: row.try_get("is_being_vacuumed")?,
            index_bytes: row.try_get::<_, i64>("index_bytes")?.unsigned_abs(),
            leftover_bytes: row.try_get::<_, i64>("leftover_bytes")?.unsigned_abs(),
        })
    }

    /// Returns the deleted bytes that justify a vacuum, which keeps its cost proportional to them.
    ///
    /// Besides the pages that have changed, every vacuum reads the indexes and the leftover pages. The latter pile up
    /// during a long transaction, which keeps vacuum from removing any row. Under load, they also include the pages that
    /// changed during the last vacuum, so counting them in full would delay the recovery from a backlog.
    fn min_dead_bytes(&self) -> u64 {
        self.index_bytes + self.leftover_bytes / 4
    }

    /// Returns the [options](https://www.postgresql.org/docs/current/sql-vacuum.html) of the command.
    fn options(&self) -> &'static str {
        // Truncation takes a lock that blocks appends. Without the cleanup of the indexes, the next vacuum would have to
        // visit the same pages again.
        if self.server_version < 160_000 {
            return "truncate false, index_cleanup true";
        }
        // Vacuum syncs the WAL before it reuses one of its buffers, and by default has no more than 2 MiB of them. The
        // server lowers this limit to an eighth of its cache.
        "truncate false, index_cleanup true, skip_database_stats, buffer_usage_limit '128MB'"
    }
}

/// Returns the qualified name of `batches`. Behind a pooler, `search_path` is set only within transactions.
fn table_name(config: &ConnectConfig) -> String {
    format!("{}.batches", config.quoted_schema())
}

/// Completes once the pool has found a primary on another timeline.
async fn wait_for_failover(config: &ConnectConfig, timeline: Timeline) {
    while config.newest_timeline() == timeline {
        time::sleep(FAILOVER_CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_deletions_never_add_up_to_a_step() {
        let deleted = DeletedBytes::default();
        for _ in 0..3 {
            deleted.add(STEP_BYTES - 1);
            assert_eq!(deleted.take_step().await, None);
        }
        deleted.add(STEP_BYTES - 1);
        let (step, ()) = tokio::join!(biased; deleted.take_step(), async { deleted.add(2) });
        assert_eq!(step, Some(STEP_BYTES + 1));
        assert_eq!(deleted.take_step().await, None);
    }
}
