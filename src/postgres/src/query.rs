//! Queries, responses, and conversions between Rust and SQL values.

use std::time::Duration;

use stratalog::ingest::{Cancellation, Result};
use stratalog::{SeqId, StreamId};
use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};
use uuid::Uuid;

use crate::failure::decode_error;
use crate::timeline::Timeline;

/// Boxes the parameters of a [`Query`].
macro_rules! params {
    ($($value:expr),*) => { vec![$($crate::query::Param::new($value)),*] };
}
pub(crate) use params;

/// An owned query parameter. Knowing its SQL type lets a statement run without being prepared.
pub(crate) struct Param(Box<dyn ToSql + Send + Sync>, Type);

impl Param {
    pub(crate) fn new<T: ToSql + Send + Sync + 'static>(value: T) -> Self {
        static TYPES: [[Type; 2]; 8] = [
            [Type::INT8, Type::INT8_ARRAY],
            [Type::INT4, Type::INT4_ARRAY],
            [Type::UUID, Type::UUID_ARRAY],
            [Type::BYTEA, Type::BYTEA_ARRAY],
            [Type::TEXT, Type::TEXT_ARRAY],
            [Type::BOOL, Type::BOOL_ARRAY],
            [Type::FLOAT8, Type::FLOAT8_ARRAY],
            [Type::TIMESTAMPTZ, Type::TIMESTAMPTZ_ARRAY],
        ];
        let ty = TYPES.iter().flatten().find(|ty| T::accepts(ty));
        Param(Box::new(value), ty.cloned().unwrap_or(Type::UNKNOWN))
    }

    pub(crate) fn typed(&self) -> (&(dyn ToSql + Sync), Type) {
        (&*self.0, self.1.clone())
    }
}

/// A SQL statement that owns its parameters, so that it can be retried.
pub(crate) struct Query {
    pub(crate) sql: &'static str,
    pub(crate) params: Vec<Param>,
    /// Whether the statement modifies data, in which case a lost response leaves its outcome unknown.
    pub(crate) writes: bool,
    /// Whether the statement must not commit after a write from a later epoch.
    pub(crate) is_fenced: bool,
    /// Time added to the timeout of each attempt.
    pub(crate) extra_timeout: Duration,
    /// The time for which an attempt may run past the deadline. No attempt starts after the deadline.
    pub(crate) overtime: Duration,
    /// The cancellation token of each batch in a group commit. Cancelled batches are skipped.
    pub(crate) tokens: Vec<Cancellation>,
}

impl Query {
    pub(crate) fn read(sql: &'static str, params: Vec<Param>) -> Self {
        Query {
            sql,
            params,
            writes: false,
            is_fenced: false,
            extra_timeout: Duration::ZERO,
            overtime: Duration::ZERO,
            tokens: Vec::new(),
        }
    }

    /// Creates a write. It must return exactly one row, for which the checks before its commit are evaluated.
    pub(crate) fn write(sql: &'static str, params: Vec<Param>) -> Self {
        Query { is_fenced: true, ..Query::maintenance(sql, params) }
    }

    /// Creates a write that changes no records or cursors, so that its order among other writes is
    /// irrelevant.
    pub(crate) fn maintenance(sql: &'static str, params: Vec<Param>) -> Self {
        Query { writes: true, ..Query::read(sql, params) }
    }
}

/// The result of a query.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) rows: Vec<Row>,
    /// The timeline of the server that responded.
    pub(crate) timeline: Timeline,
}

impl Response {
    /// Decodes the result array of a stored function, with one outcome per operation.
    pub(crate) fn outcomes(&self) -> Result<Vec<Outcome>> {
        let values = self.rows.first().and_then(|row| row.try_get::<_, Vec<i64>>(0).ok());
        let values = values.ok_or_else(|| decode_error("a result array"))?;
        values.as_chunks().0.iter().copied().map(Outcome::decode).collect()
    }

    /// Decodes the result of a stored function that performs a single operation.
    pub(crate) fn outcome(&self) -> Result<Outcome> {
        self.outcomes()?.first().copied().ok_or_else(|| decode_error("a result"))
    }

    /// Returns the SeqId of the log offset in each outcome. The query must have called `seq_ids`.
    pub(crate) fn seq_ids(&self) -> Result<Vec<SeqId>> {
        let values: Vec<i64> = self.row()?.try_get("seq_ids").map_err(|_| decode_error("SeqIds"))?;
        Ok(values.into_iter().map(|value| SeqId(value.unsigned_abs())).collect())
    }

    /// Returns the row of a query that always has one.
    pub(crate) fn row(&self) -> Result<&Row> {
        self.rows.first().ok_or_else(|| decode_error("a row"))
    }

    /// Decodes a single `bigint` result, or returns 0 if there are no rows.
    pub(crate) fn scalar(&self) -> Result<u64> {
        self.rows.first().map_or(Ok(0), |row| get_u64(row, 0))
    }
}

pub(crate) fn get<'a, T: tokio_postgres::types::FromSql<'a>>(row: &'a Row, column: usize) -> Result<T> {
    row.try_get(column).map_err(|_| decode_error("a column"))
}

pub(crate) fn get_u64(row: &Row, column: usize) -> Result<u64> {
    let value = row.try_get::<_, i64>(column).ok().and_then(|value| u64::try_from(value).ok());
    value.ok_or_else(|| decode_error("a non-negative number"))
}

pub(crate) fn get_id(row: &Row, column: usize) -> Result<StreamId> {
    let id: Uuid = row.try_get(column).map_err(|_| decode_error("a collection ID"))?;
    Ok(StreamId::from_bytes(id.into_bytes()))
}

pub(crate) fn get_name(row: &Row, column: usize) -> Result<String> {
    let name = row.try_get(column).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    name.ok_or_else(|| decode_error("a name"))
}

pub(crate) fn uuid(id: StreamId) -> Uuid {
    Uuid::from_bytes(*id.as_bytes())
}

/// The result of one operation in a stored function. `schema.sql` lists the status codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Success, with two operation-specific values. For an append, the first log offset and record count.
    Done(u64, u64),
    /// The requested log offset is not allowed. Contains the collection's next log offset.
    OffsetMismatch(u64),
    /// The batch is neither its producer's next nor its last. Contains the last sequence number.
    OutOfSequence(u64),
    /// The position has been purged. Contains the purge point.
    Purged(u64),
    /// A cursor's position prevents the operation. Contains that position.
    CursorAt(u64),
    /// The cursor does not exist. Contains its generation.
    CursorNotFound(u64),
    /// The cursor does not have the expected generation.
    CursorReset,
    /// The target collection is not empty.
    Exists,
    /// The sequence number belongs to a different or deleted batch.
    SequenceReused,
    /// The database has lost acknowledged records. Contains the last SeqId before them.
    RecordsLost(u64),
    /// A collection already has the maximum number of attributes.
    TooManyAttributes,
}

impl Outcome {
    fn decode([status, first, second]: [i64; 3]) -> Result<Outcome> {
        let unsigned = |value| u64::try_from(value).unwrap_or(0);
        Ok(match status {
            0 => Outcome::Done(unsigned(first), unsigned(second)),
            1 => Outcome::OffsetMismatch(unsigned(first)),
            2 => Outcome::OutOfSequence(unsigned(first)),
            4 => Outcome::Purged(unsigned(first)),
            5 => Outcome::CursorAt(unsigned(first)),
            6 => Outcome::CursorNotFound(unsigned(second)),
            7 => Outcome::Exists,
            8 => Outcome::SequenceReused,
            9 => Outcome::RecordsLost(unsigned(first)),
            11 => Outcome::TooManyAttributes,
            20 => Outcome::CursorReset,
            _ => return Err(decode_error(&format!("status code {status}"))),
        })
    }
}

/// Converts to a `bigint`, saturating at `i64::MAX`, which no log offset exceeds.
pub(crate) fn to_bigint(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_status_code_is_not_a_success() {
        assert!(matches!(Outcome::decode([0, 1, 2]), Ok(Outcome::Done(1, 2))));
        assert!(Outcome::decode([10, 1, 2]).is_err() && Outcome::decode([-1, 1, 2]).is_err());
    }
}
