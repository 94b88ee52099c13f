//! Reads collections: how far they are, and their records.

use bytes::Bytes;
use stratalog::{Error, ErrorKind, LogOffset, Record, Result, SeqId, StreamId};
use tokio_postgres::Row;
use uuid::Uuid;

use crate::backend::Core;
use crate::known::Collection;
use crate::payload;
use crate::query::{Query, Value, stored};
use crate::session::unexpected;

const COLLECTION: &str = "select next, purged, is_fork from collections where id = $1";

const COLLECTIONS: &str = "select id from collections where next > 1";

/// The collection, and with it the row that has record $2 and those after it: none that begins at or after log_offset $3
/// or after $4 bytes, and at most 1,000. One statement sees all at one moment.
const RECORDS: &str = "
    select next, purged, is_fork, first, count, found.micros, records
    from collections left join lateral (
        select * from (
            select first, count, batches.micros, records,
                sum(octet_length(records)) over (order by first) - octet_length(records) as before
            from batches
            where collection = id and $2 < next and $2 > purged and first < $3
                and first >= (select max(first) from batches where collection = id and first <= $2)
            order by first limit 1000
        ) sized where before < $4
    ) found on true
    where id = $1 order by first";

pub(crate) fn uuid(id: StreamId) -> Uuid {
    Uuid::from_bytes(*id.as_bytes())
}

impl Core {
    /// How far a collection is. It counts every append that has returned.
    pub(crate) async fn collection(&self, id: StreamId) -> Result<Collection> {
        let answer = self.ask(id, || Query::look(COLLECTION, vec![Box::new(uuid(id))])).await?;
        answer.first().map(collection).transpose().map(Option::unwrap_or_default)
    }

    /// Every collection that ever had a record.
    pub(crate) async fn collections(&self) -> Result<Vec<StreamId>> {
        let mut all = Vec::new();
        for database in self.all() {
            let answer = database.look(&Query::look(COLLECTIONS, Vec::new()), self.deadline()).await?;
            let ids = answer.rows.iter().filter_map(|row| row.try_get::<_, Uuid>(0).ok());
            all.extend(ids.map(|id| StreamId::from_bytes(id.into_bytes())));
        }
        Ok(all)
    }

    /// Fails if the collection was ever found to have lost records, even if other writers have refilled it since.
    pub(crate) fn check_history(&self, id: StreamId) -> Result<()> {
        self.known.loss(id).map_or(Ok(()), |found| Err(lost(id, self.known.collection(id), found)))
    }

    /// Asks for a collection, which the first three columns must describe. What is new of it is waited for.
    async fn ask(&self, id: StreamId, query: impl Fn() -> Query) -> Result<Vec<Row>> {
        let (database, until) = (self.of(id), self.deadline());
        loop {
            self.check_history(id)?;
            let known = self.known.collection(id);
            let answer = database.call(&query(), until).await?;
            let found = answer.rows.first().map(collection).transpose()?.unwrap_or_default();
            if found.next < known.next {
                self.known.note_loss(id, found);
                return Err(lost(id, known, found));
            }
            let is_known = found == self.known.collection(id) && database.is_proven(&answer);
            // A barrier of the next leader says nothing of what this one has shown.
            if is_known || database.barrier(until).await? == answer.timeline {
                self.known.learn(id, found);
                return Ok(answer.rows);
            }
        }
    }

    /// Records from a log_offset on: so many, and no more bytes but for a first one that is larger.
    pub(crate) async fn records(
        &self,
        id: StreamId,
        from: u64,
        most: usize,
        most_bytes: u64,
    ) -> Result<Vec<Record>> {
        let (mut records, mut bytes, mut next) = (Vec::new(), 0, from);
        loop {
            let page = match self.rows(id, next, most - records.len(), most_bytes - bytes).await {
                Ok(page) if page.is_empty() => return Ok(records),
                Ok(page) => page,
                // Return the records that precede the damage. The next call reports it.
                Err(error) if error.kind() == ErrorKind::Repair && !records.is_empty() => return Ok(records),
                Err(error) => return Err(error),
            };
            for record in page.into_iter().take(most - records.len()) {
                bytes += record.payload.len() as u64;
                if bytes > most_bytes && !records.is_empty() {
                    return Ok(records);
                }
                next = record.log_offset.0 + 1;
                records.push(record);
            }
            if records.len() == most || bytes >= most_bytes || next == self.known.collection(id).next {
                return Ok(records);
            }
        }
    }

    /// Reads one page of whole rows, starting at `from`. The limits are approximate in both directions.
    pub(crate) async fn rows(
        &self,
        id: StreamId,
        from: u64,
        most: usize,
        most_bytes: u64,
    ) -> Result<Vec<Record>> {
        let from = from.max(1);
        let query = || {
            let values: Vec<Value> = vec![
                Box::new(uuid(id)),
                Box::new(stored(from)),
                Box::new(stored(from.saturating_add(most.max(1) as u64))),
                Box::new(stored(most_bytes.max(1))),
            ];
            Query::look(RECORDS, values)
        };
        let rows = self.ask(id, query).await?;
        let Some(found) = rows.first().map(collection).transpose()? else { return Ok(Vec::new()) };
        if from <= found.purged {
            let (seq_id, log_offset) = (SeqId(found.purged), LogOffset(found.purged));
            return Err(Error::Purged { stream: id, seq_id, log_offset, past_cursor: false });
        }
        if from >= found.next {
            return Ok(Vec::new());
        }
        let (mut records, mut due) = (Vec::new(), from);
        for row in &rows {
            // What comes before a hole is right. Where two rows have one record, either may be wrong.
            let found = batch(row);
            let is_hole = found.as_ref().is_none_or(|(first, ..)| *first > due);
            if is_hole && !records.is_empty() {
                break;
            }
            let damaged = |why: String| {
                let text = format!("collection {id}, log_offset {due}: {why}; restore it from a copy");
                stratalog::ingest::Error::Remote { kind: ErrorKind::Repair, message: text }.into()
            };
            let (first, count, micros, payload) =
                found.ok_or_else(|| damaged("expected a row that has this record, found none".to_owned()))?;
            if first > due || first < due && !records.is_empty() || first + count <= due {
                return Err(damaged(format!(
                    "expected a row that has it, found one of {count} from {first} on"
                )));
            }
            let stored = payload::decode(payload, count as usize).map_err(damaged)?;
            let skipped = (due - first) as usize;
            for record in stored.into_iter().skip(skipped) {
                records.push(Record::new(SeqId(due), id, LogOffset(due), micros, record));
                due += 1;
            }
        }
        Ok(records)
    }
}

/// The database has less than it had acknowledged.
pub(crate) fn lost(id: StreamId, known: Collection, found: Collection) -> Error {
    let (expected, found) = (known.newest(), found.newest());
    let text = format!(
        "collection {id}: expected records up to log_offset {expected}, found them up to {found}: the database lost what it \
         had acknowledged; was it made from an older copy?"
    );
    stratalog::ingest::Error::Remote { kind: ErrorKind::Repair, message: text }.into()
}

pub(crate) fn collection(row: &Row) -> Result<Collection> {
    let number =
        |column: usize| row.try_get::<_, i64>(column).ok().and_then(|number| u64::try_from(number).ok());
    match (number(0), number(1), row.try_get(2)) {
        (Some(next), Some(purged), Ok(is_fork)) if next > purged => Ok(Collection { next, purged, is_fork }),
        _ => Err(unexpected("the state of a collection")),
    }
}

/// The first log_offset of a row with records, their count, their time and their bytes.
fn batch(row: &Row) -> Option<(u64, u64, i64, Bytes)> {
    let (first, count) = (row.try_get::<_, i64>(3).ok()?, row.try_get::<_, i32>(4).ok()?);
    let records = Bytes::copy_from_slice(row.try_get(6).ok()?);
    Some((u64::try_from(first).ok()?, u64::try_from(count).ok()?, row.try_get(5).ok()?, records))
}
