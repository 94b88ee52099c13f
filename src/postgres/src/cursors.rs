//! Cursors of consumers, and what they have not applied yet.

use stratalog::{Backlog, Cursor, Error, LogOffset, Result, SeqId, StreamId};
use tokio_postgres::Row;
use uuid::Uuid;

use crate::backend::Core;
use crate::query::{Outcome, Query, Value, stored};
use crate::read::uuid;
use crate::session::unexpected;

const CURSORS: &str = "select collection, name, applied from cursors where $1::uuid is null or collection = $1 \
     order by collection, name";
const CURSOR_NAMES: &str = "select name from cursors where collection = $1 order by name";
const BACKLOGS: &str = "
    select id, next - 1 - passed, passed + 1,
        (select micros from batches where collection = id and first <= passed + 1 order by first desc limit 1)
    from (
        select id, next, greatest(purged, coalesce(applied, 0)) as passed
        from collections left join cursors on collection = id and name = $1
        where filled
    ) all_of_them
    where next - 1 - passed >= $2 order by id";

const BACKLOG: &str = "
    select next - 1 - greatest(purged, coalesce(applied, 0))
    from collections left join cursors on collection = id and name = $2 where id = $1";

/// Bytes of a cursor's name, at most.
const MOST_BYTES: usize = 255;

fn check_name(name: &str) -> Result<()> {
    let (size, limit) = (name.len() as u64, MOST_BYTES as u64);
    match name {
        "" => {
            let (expected, found) = ("a name of 1 to 255 bytes".to_owned(), "an empty one".to_owned());
            Err(Error::out_of_range("cursor", expected, found))
        }
        _ if size > limit => {
            Err(Error::Limit { resource: stratalog::Resource::CursorNameBytes, size, limit })
        }
        _ => Ok(()),
    }
}

fn cursor(id: StreamId, name: String, at: u64) -> Cursor {
    Cursor::new(id, name, SeqId(at), LogOffset(at))
}

impl Core {
    /// Moves a cursor forward, and makes it if it is new.
    pub(crate) async fn advance(&self, id: StreamId, name: String, upto: SeqId) -> Result<Cursor> {
        self.move_cursor("select advance($1, $2, $3, $4, $5)", id, name, upto).await
    }

    pub(crate) async fn roll_back(&self, id: StreamId, name: String, upto: SeqId) -> Result<Cursor> {
        self.move_cursor("select roll_back($1, $2, $3, $4, $5)", id, name, upto).await
    }

    async fn move_cursor(
        &self,
        text: &'static str,
        id: StreamId,
        name: String,
        upto: SeqId,
    ) -> Result<Cursor> {
        check_name(&name)?;
        self.check_history(id)?;
        let query = |caller: Uuid, number: i64| {
            let name = name.clone().into_bytes();
            let values: Vec<Value> = vec![
                Box::new(uuid(id)),
                Box::new(caller),
                Box::new(number),
                Box::new(name),
                Box::new(stored(upto.0)),
            ];
            Query::write(text, values)
        };
        match self.of(id).once(query, self.deadline()).await?.outcome()? {
            Outcome::Done(at, _) => Ok(cursor(id, name, at)),
            other => Err(refused(id, name, upto, other)),
        }
    }

    /// False if there was none.
    pub(crate) async fn drop_cursor(&self, id: StreamId, name: String) -> Result<bool> {
        let query = |caller: Uuid, number: i64| {
            let name = name.clone().into_bytes();
            let values = vec![
                Box::new(uuid(id)) as _,
                Box::new(caller) as _,
                Box::new(number) as _,
                Box::new(name) as _,
            ];
            Query::write("select drop_cursor($1, $2, $3, $4)", values)
        };
        let outcome = self.of(id).once(query, self.deadline()).await?.outcome()?;
        Ok(matches!(outcome, Outcome::Done(1, _)))
    }

    /// Those of a collection, or of all.
    pub(crate) async fn cursors(&self, id: Option<StreamId>) -> Result<Vec<Cursor>> {
        let mut cursors = Vec::new();
        for database in self.all() {
            if id.is_none_or(|id| std::ptr::eq(database, self.of(id))) {
                let query = Query::look(CURSORS, vec![Box::new(id.map(uuid))]);
                let rows = database.look(&query, self.deadline()).await?.rows;
                let found = rows.iter().map(|row| found_cursor(row).ok_or_else(|| unexpected("a cursor")));
                cursors.extend(found.collect::<Result<Vec<_>>>()?);
            }
        }
        Ok(cursors)
    }

    /// Skips the replication barrier, which would add a commit to every push.
    pub(crate) async fn cursor_names(&self, id: StreamId) -> Result<Vec<String>> {
        let query = Query::look(CURSOR_NAMES, vec![Box::new(uuid(id))]);
        let rows = self.of(id).call(&query, self.deadline()).await?.rows;
        let name = |row: &Row| String::from_utf8(row.try_get(0).ok()?).ok();
        rows.iter().map(|row| name(row).ok_or_else(|| unexpected("a cursor"))).collect()
    }

    /// Records after a cursor, or of a collection without it. It is asked for before each push, and shows none of them: so it
    /// passes no barrier.
    pub(crate) async fn backlog(&self, id: StreamId, name: String) -> Result<u64> {
        let values: Vec<Value> = vec![Box::new(uuid(id)), Box::new(name.into_bytes())];
        let answer = self.of(id).call(&Query::look(BACKLOG, values), self.deadline()).await?;
        let records = answer.rows.first().and_then(|row| row.try_get::<_, i64>(0).ok()).unwrap_or(0);
        Ok(u64::try_from(records).unwrap_or(0))
    }

    pub(crate) async fn backlogs(&self, name: String, at_least: u64) -> Result<Vec<Backlog>> {
        let mut backlogs = Vec::new();
        for database in self.all() {
            let values =
                vec![Box::new(name.clone().into_bytes()) as _, Box::new(stored(at_least.max(1))) as _];
            let rows = database.look(&Query::look(BACKLOGS, values), self.deadline()).await?.rows;
            let found = rows.iter().map(|row| backlog(row).ok_or_else(|| unexpected("a backlog")));
            backlogs.extend(found.collect::<Result<Vec<_>>>()?);
        }
        backlogs.sort_by_key(|backlog| backlog.stream);
        Ok(backlogs)
    }
}

fn refused(stream: StreamId, name: String, asked: SeqId, why: Outcome) -> Error {
    match why {
        Outcome::NotThere(newest) => Error::NotCommitted { seq_id: asked, committed: SeqId(newest) },
        Outcome::Purged(upto) => {
            Error::Purged { stream, seq_id: SeqId(upto), log_offset: LogOffset(upto), past_cursor: false }
        }
        Outcome::Elsewhere(at) => {
            Error::CursorDirection { stream, cursor: name, current: SeqId(at), requested: asked }
        }
        _ => Error::CursorNotFound { stream, name },
    }
}

fn id(row: &Row) -> Option<StreamId> {
    Some(StreamId::from_bytes(row.try_get::<_, Uuid>(0).ok()?.into_bytes()))
}

fn found_cursor(row: &Row) -> Option<Cursor> {
    let name = String::from_utf8(row.try_get(1).ok()?).ok()?;
    Some(cursor(id(row)?, name, u64::try_from(row.try_get::<_, i64>(2).ok()?).ok()?))
}

fn backlog(row: &Row) -> Option<Backlog> {
    let number = |column: usize| u64::try_from(row.try_get::<_, i64>(column).ok()?).ok();
    let micros = row.try_get::<_, Option<i64>>(3).ok()?.unwrap_or(0);
    Some(Backlog::new(id(row)?, number(1)?, LogOffset(number(2)?), micros))
}
