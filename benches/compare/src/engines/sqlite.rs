//! SQLite in WAL mode: one transaction per append on a shared connection. Reads do not verify checksums.

use std::path::Path;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rusqlite::Connection;
use stratalog_bench::Workload;
use stratalog_bench::engine::{Config, Engine, EngineInfo, Lookup, Producer, Visitor};

use super::sqlite_queue::SqliteQueue;

pub(super) const INFO: EngineInfo = EngineInfo {
    recovers_large_logs: true,
    open_queue: Some(SqliteQueue::open),
    // This fills the write-ahead log, which SQLite then overwrites.
    queue_warm_up_bytes: 64 << 20,
    ..EngineInfo::new("sqlite", open)
};

/// The queue with a writer thread that commits all waiting changes in one transaction.
pub(super) const GROUPED: EngineInfo = EngineInfo {
    name: "sqlite-grouped",
    supports: |workload| matches!(workload, Workload::Ingest { .. }),
    open_queue: Some(SqliteQueue::open_grouped),
    ..INFO
};

struct Sqlite(Mutex<Connection>);

/// Opens the database in `dir`. If it is `durable`, every commit is synced.
pub(super) fn connect(dir: &Path, durable: bool) -> Result<Connection> {
    let connection = Connection::open(dir.join("log.db"))?;
    connection.pragma_update(None, "journal_mode", "WAL")?;
    connection.pragma_update(None, "synchronous", if durable { "FULL" } else { "NORMAL" })?;
    // Both limits are 64 MiB. The first is in pages, and a negative cache size is in KiB.
    connection.pragma_update(None, "wal_autocheckpoint", 16_384)?;
    connection.pragma_update(None, "cache_size", -65_536)?;
    connection.pragma_update(None, "mmap_size", 8_i64 << 30)?;
    Ok(connection)
}

fn open(dir: &Path, config: Config) -> Result<Box<dyn Engine>> {
    let connection = connect(dir, config.durable)?;
    connection
        .execute("CREATE TABLE IF NOT EXISTS log (seq INTEGER PRIMARY KEY, payload BLOB NOT NULL)", [])?;
    Ok(Box::new(Sqlite(Mutex::new(connection))))
}

impl Engine for Sqlite {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(|records| {
            let mut connection = self.0.lock();
            let transaction = connection.transaction()?;
            let mut insert = transaction.prepare_cached("INSERT INTO log (payload) VALUES (?1)")?;
            for record in records {
                insert.execute([record])?;
            }
            drop(insert);
            Ok(transaction.commit()?)
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        let mut select = self.0.get_mut().prepare("SELECT payload FROM log ORDER BY seq")?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            visit(row.get_ref(0)?.as_blob()?);
        }
        Ok(())
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        let connection = self.0.lock();
        Ok(Box::new(move |index, visit| {
            let mut select = connection.prepare_cached("SELECT payload FROM log WHERE seq = ?1")?;
            let mut rows = select.query([index as i64 + 1])?;
            visit(rows.next()?.context("record not found")?.get_ref(0)?.as_blob()?);
            Ok(())
        }))
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.0.into_inner().close().map_err(|(_, error)| error.into())
    }
}
