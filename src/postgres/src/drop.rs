//! What is dropped, and collections that begin with what others have.

use std::sync::Arc;
use std::time::Duration;

use stratalog::{Error, LogOffset, PurgePoint, Result, SeqId, StreamId};
use uuid::Uuid;

use crate::backend::Core;
use crate::known::Collection;
use crate::query::{Outcome, Query, Value, stored};
use crate::read::uuid;
use crate::session::unexpected;

/// The records of a fork are copied: that may take longer than other calls.
pub(crate) const COPY: Duration = Duration::from_secs(600);

/// Rows that one transaction removes.
const ROWS: i32 = 1_000;

impl Core {
    /// Purges up to a SeqId, or what every cursor has passed. `None` if that is nothing because there is no cursor.
    pub(crate) async fn purge(
        self: &Arc<Self>,
        id: StreamId,
        upto: Option<SeqId>,
    ) -> Result<Option<PurgePoint>> {
        self.check_history(id)?;
        let values: Vec<Value> = vec![Box::new(uuid(id)), Box::new(upto.map(|upto| stored(upto.0)))];
        let query = Query::write("select result, held_by from purge($1, $2)", values);
        let answer = self.of(id).call(&query, self.deadline()).await?;
        let asked = upto.unwrap_or_default();
        match answer.outcome()? {
            Outcome::Done(_, 0) if upto.is_none() => Ok(None),
            Outcome::Done(purged, _) => {
                self.known.learn(id, Collection { next: purged + 1, purged, is_fork: false });
                // Its rows go now that the mark is on a standby, too.
                let core = Arc::clone(self);
                self.run(async move { drop(core.free(id).await) });
                Ok(Some(PurgePoint::new(SeqId(purged), LogOffset(purged))))
            }
            Outcome::NotThere(newest) => Err(Error::NotCommitted { seq_id: asked, committed: SeqId(newest) }),
            Outcome::Elsewhere(at) => {
                let name: Option<Vec<u8>> = answer.rows.first().and_then(|row| row.try_get(1).ok());
                let cursor = String::from_utf8_lossy(&name.unwrap_or_default()).into_owned();
                Err(Error::BlockedByCursor { stream: id, cursor, current: SeqId(at), requested: asked })
            }
            _ => Err(unexpected("a purge point")),
        }
    }

    /// Removes the rows of a collection whose records are purged.
    pub(crate) async fn free(&self, id: StreamId) -> Result<()> {
        loop {
            let query = Query::write("select free($1, $2)", vec![Box::new(uuid(id)), Box::new(ROWS)]);
            let answer = self.of(id).call(&query, self.deadline()).await?;
            let removed = answer.rows.first().and_then(|row| row.try_get::<_, i64>(0).ok());
            if removed.is_none_or(|removed| removed < i64::from(ROWS)) {
                return Ok(());
            }
        }
    }

    /// Drops a collection with its cursors.
    pub(crate) async fn delete(self: &Arc<Self>, id: StreamId) -> Result<()> {
        self.of(id).once(|caller, number| delete_all(Some(id), caller, number), self.deadline()).await?;
        // It is done, whether or not this finds it.
        let _ = self.collection(id).await;
        let core = Arc::clone(self);
        self.run(async move { drop(core.free(id).await) });
        Ok(())
    }

    /// Drops every collection with its cursors.
    pub(crate) async fn reset(self: &Arc<Self>) -> Result<()> {
        for database in self.all() {
            database.once(|caller, number| delete_all(None, caller, number), self.deadline()).await?;
        }
        let core = Arc::clone(self);
        self.run(async move { core.free_all().await });
        Ok(())
    }

    /// Begins `target` with the records of `source` from a log_offset on. Returns the last that both have.
    pub(crate) async fn fork(
        self: &Arc<Self>,
        source: StreamId,
        target: StreamId,
        from: LogOffset,
    ) -> Result<LogOffset> {
        if !std::ptr::eq(self.of(source), self.of(target)) {
            return self.fork_elsewhere(source, target, from).await;
        }
        let fork = |caller: Uuid, number: i64| {
            let values: Vec<Value> = vec![
                Box::new(uuid(source)),
                Box::new(uuid(target)),
                Box::new(caller),
                Box::new(number),
                Box::new(stored(from.0.max(1))),
            ];
            let mut query = Query::write("select fork($1, $2, $3, $4, $5)", values);
            query.longer = COPY;
            query
        };
        match self.of(target).once(fork, self.deadline() + COPY).await?.outcome()? {
            Outcome::Done(last, _) => {
                // It is done, whether or not this finds it.
                let _ = self.collection(target).await;
                Ok(LogOffset(last))
            }
            Outcome::Due(next) => Err(out_of_range("from", next, from)),
            _ => Err(Error::StreamExists { stream: target }),
        }
    }

    /// Lets the log_offsets of a collection without records go on at `next`.
    pub(crate) async fn continue_at(&self, id: StreamId, next: LogOffset) -> Result<()> {
        if next > LogOffset::MAX_START && next.0 != self.collection(id).await?.next {
            return Err(out_of_range("log_offset", LogOffset::MAX_START.0, next));
        }
        let values: Vec<Value> = vec![Box::new(uuid(id)), Box::new(stored(next.0))];
        let query = Query::write("select continue_at($1, $2)", values);
        match self.of(id).call(&query, self.deadline()).await?.outcome()? {
            Outcome::Done(..) => {
                let _ = self.collection(id).await;
                Ok(())
            }
            Outcome::Due(due) => {
                let (expected, found) = (format!("a log_offset from {due} on"), next.to_string());
                Err(Error::out_of_range("log_offset", expected, found))
            }
            _ => Err(Error::Invalid(format!(
                "collection {id}: expected one without records, found some; nothing was changed"
            ))),
        }
    }
}

fn delete_all(id: Option<StreamId>, caller: Uuid, number: i64) -> Query {
    let values: Vec<Value> = vec![Box::new(id.map(uuid)), Box::new(caller), Box::new(number)];
    Query::write("select delete_all($1, $2, $3)", values)
}

pub(crate) fn out_of_range(what: &'static str, next: u64, found: LogOffset) -> Error {
    let (expected, found) = (format!("a log_offset up to {next}"), found.to_string());
    Error::out_of_range(what, expected, found)
}
