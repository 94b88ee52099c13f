//! One statement with its values, which can be sent again.

use std::time::Duration;

use stratalog::StreamId;
use stratalog::ingest::Result;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use crate::session::unexpected;

/// Boxes the parameters of a [`Query`].
macro_rules! params {
    ($($value:expr),*) => { vec![$(Box::new($value) as $crate::query::Value),*] };
}
pub(crate) use params;

/// What can stand in a statement.
pub(crate) type Value = Box<dyn ToSql + Send + Sync>;

/// One call of the database: a transaction of its own.
pub(crate) struct Query {
    pub(crate) text: &'static str,
    pub(crate) values: Vec<Value>,
    /// It writes: if its answer is lost, what it writes may be there.
    pub(crate) writes: bool,
    /// What the first try may take, beyond the usual.
    pub(crate) extra_timeout: Duration,
}

impl Query {
    /// One that only looks.
    pub(crate) fn read(text: &'static str, values: Vec<Value>) -> Self {
        Query { text, values, writes: false, extra_timeout: Duration::ZERO }
    }

    /// One that writes.
    pub(crate) fn write(text: &'static str, values: Vec<Value>) -> Self {
        Query { text, values, writes: true, extra_timeout: Duration::ZERO }
    }
}

/// What was found, and where.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) rows: Vec<Row>,
    /// Of the server that answered.
    pub(crate) timeline: u32,
}

impl Response {
    /// Decodes the result array of a stored function, with one outcome per operation.
    pub(crate) fn outcomes(&self) -> Result<Vec<Outcome>> {
        let results = self.rows.first().and_then(|row| row.try_get::<_, Vec<i64>>(0).ok());
        results.map(|results| Outcome::all(&results)).ok_or_else(|| unexpected("results"))
    }

    /// Decodes the result of a stored function that performs a single operation.
    pub(crate) fn outcome(&self) -> Result<Outcome> {
        self.outcomes()?.first().copied().ok_or_else(|| unexpected("a result"))
    }

    /// Decodes a single `bigint` result, or returns 0 if there are no rows.
    pub(crate) fn scalar(&self) -> Result<u64> {
        self.rows.first().map_or(Ok(0), |row| get_u64(row, 0))
    }
}

pub(crate) fn get_u64(row: &Row, column: usize) -> Result<u64> {
    let value = row.try_get::<_, i64>(column).ok().and_then(|value| u64::try_from(value).ok());
    value.ok_or_else(|| unexpected("a non-negative number"))
}

pub(crate) fn get_id(row: &Row, column: usize) -> Result<StreamId> {
    let id: Uuid = row.try_get(column).map_err(|_| unexpected("a collection ID"))?;
    Ok(StreamId::from_bytes(id.into_bytes()))
}

pub(crate) fn get_cursor_name(row: &Row, column: usize) -> Result<String> {
    let name = row.try_get(column).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    name.ok_or_else(|| unexpected("a cursor name"))
}

pub(crate) fn uuid(id: StreamId) -> Uuid {
    Uuid::from_bytes(*id.as_bytes())
}

/// What a function of the schema says happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Done: a number and what belongs to it.
    Done(u64, u64),
    /// Another number is due.
    OffsetMismatch(u64),
    /// The caller has made later calls.
    StaleSequence(i64),
    /// It is not there yet. The newest that is.
    NotCommitted(u64),
    /// All up to here is purged.
    Purged(u64),
    /// The cursor stands here.
    CursorAt(u64),
    /// There is no such cursor.
    CursorNotFound,
    /// It is there already.
    Exists,
    /// The producer's batch went to another collection.
    OtherCollection,
    /// The collection has less than is known of it. This number is due there.
    RecordsLost(u64),
}

impl Outcome {
    /// The outcomes in an array of the schema.
    pub(crate) fn all(results: &[i64]) -> Vec<Outcome> {
        let number = |number: i64| u64::try_from(number).unwrap_or(0);
        let outcome = |three: &[i64]| match *three {
            [1, due, _] => Outcome::OffsetMismatch(number(due)),
            [2, last, _] => Outcome::StaleSequence(last),
            [3, newest, _] => Outcome::NotCommitted(number(newest)),
            [4, upto, _] => Outcome::Purged(number(upto)),
            [5, at, _] => Outcome::CursorAt(number(at)),
            [6, ..] => Outcome::CursorNotFound,
            [7, ..] => Outcome::Exists,
            [8, ..] => Outcome::OtherCollection,
            [9, next, _] => Outcome::RecordsLost(number(next)),
            [_, first, second] => Outcome::Done(number(first), number(second)),
            _ => Outcome::Done(0, 0),
        };
        results.chunks(3).map(outcome).collect()
    }
}

/// A number as the database stores it: a log_offset is never more.
pub(crate) fn to_bigint(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Any number, in the same order.
pub(crate) fn encode_sequence(number: u64) -> i64 {
    (number ^ 1 << 63) as i64
}

/// The number that was [`encode_sequence`].
pub(crate) fn decode_sequence(stored: i64) -> u64 {
    stored as u64 ^ 1 << 63
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_any_size_keep_their_order() {
        let numbers = [0, 1, 5, i64::MAX as u64, 1 << 63, u64::MAX];
        assert!(numbers.map(encode_sequence).is_sorted_by(|a, b| a < b));
        assert_eq!(numbers.map(|number| decode_sequence(encode_sequence(number))), numbers);
    }
}
