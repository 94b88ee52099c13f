//! The statement that appends a group. `schema/append.sql` describes its parameters.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use stratalog::internal::Cancellation;
use stratalog::{SeqId, StreamId};
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use uuid::Uuid;

use super::batch::{Part, QueuedBatch};
use super::none_written;
use crate::payload::{self, TARGET_ROW_BYTES};
use crate::query::{Param, Query, params, to_bigint, uuid};

/// The arrays of rows are sent as text. Their binary form needs the IDs of their types, which a restore changes, and
/// assembling them from an array for each field would add eighteen parameters.
const APPEND: &str = "
    select * from append_batches(
        targets => $1, caller_id => $2, request => $3, may_wait => $4, payload => $5,
        parts => $6::part_input[], inputs => $7::batch_input[], slices => $8::payload_slice[],
        known_collection => $9, known_seq => $10)";

/// The throughput assumed when extending the timeout of a large group.
const BYTES_PER_SECOND: u64 = 8 << 20;

/// Builds the request `number` of `caller`. `known` is the last record that the handle has appended.
pub(super) fn query(
    group: &[Part],
    may_wait: bool,
    caller: Uuid,
    number: i64,
    known: (StreamId, SeqId),
) -> Query {
    let batches = || group.iter().flat_map(|part| &part.batches);
    let size = batches().map(|batch| batch.records.len()).sum();
    let mut request = Request { payload: Vec::with_capacity(size), ..Request::default() };
    group.iter().for_each(|part| request.add(part));
    let params = params![
        Vec::from_iter(group.iter().map(|part| uuid(part.id))),
        caller,
        number,
        may_wait,
        request.payload,
        array_of_rows(&request.parts),
        BatchInputs(request.inputs),
        array_of_rows(&request.slices),
        uuid(known.0),
        to_bigint(known.1.0)
    ];
    let query = Query {
        extra_timeout: Duration::from_secs(size as u64 / BYTES_PER_SECOND),
        tokens: batches().map(|batch| batch.cancellation.clone()).collect(),
        is_shared: group.len() > 1,
        ..Query::write(APPEND, params)
    };
    match batches().next().and_then(|batch| batch.none_written.as_ref()) {
        Some((ids, since)) => none_written::add_to(query, group[0].id, ids, *since),
        None => query,
    }
}

/// Builds an attempt of the same request without any `targets`, which writes no batch.
///
/// It returns the result of an earlier attempt that has committed. Otherwise it skips each collection as if that were locked,
/// and stores that result, so that no earlier attempt can commit later.
pub(super) fn inquiry(group: &[Part], caller: Uuid, number: i64, known: (StreamId, SeqId)) -> Query {
    let mut query = query(group, false, caller, number, known);
    query.params[0] = Param::new(Vec::<Uuid>::new());
    Query { is_shared: false, ..query }
}

/// The parameters that describe the batches. Their positions and indexes count from 1.
#[derive(Default)]
struct Request {
    payload: Vec<u8>,
    parts: Vec<String>,
    inputs: Vec<BatchInput>,
    slices: Vec<String>,
}

impl Request {
    fn add(&mut self, part: &Part) {
        let mut position = self.payload.len();
        let first_batch = self.inputs.len() + 1;
        for batch in &part.batches {
            self.inputs.push(BatchInput::new(batch, self.payload.len() + 1));
            self.payload.extend_from_slice(&batch.records);
        }
        let last_batch = self.inputs.len();

        let first_slice = self.slices.len() + 1;
        for (size, count) in payload::split_rows(&self.payload[position..], TARGET_ROW_BYTES) {
            self.slices.push(format!("{},{size},{count}", position + 1));
            position += size;
        }
        let last_slice = self.slices.len();

        let id = uuid(part.id);
        let name = part.batches.iter().find_map(|batch| batch.collection.name()).unwrap_or_default();
        let hex_name = Bytes::copy_from_slice(name.as_bytes());
        self.parts.push(format!("{id},{hex_name:x},{first_batch},{last_batch},{first_slice},{last_slice}"));
    }
}

/// A `batch_input`, whose condition is evaluated each time the statement is sent.
///
/// A cancelled batch cannot be removed from its group, because a retry must line up with the stored results
/// of an earlier attempt that may have committed. It requires offset 0 instead, which is never assigned.
#[derive(Debug)]
struct BatchInput {
    /// All fields but the last, which is the required offset.
    fixed: String,
    required_offset: Option<i64>,
    cancellation: Cancellation,
}

impl BatchInput {
    fn new(batch: &QueuedBatch, start: usize) -> Self {
        let fixed = format!(
            "{start},{size},{count},{repeat_since},{producer},{sequence},{checksum},{input_position}",
            size = batch.records.len(),
            count = batch.count,
            repeat_since = nullable(batch.repeat_since),
            producer = nullable(batch.producer.map(|(id, _)| Uuid::from_bytes(*id.as_bytes()))),
            sequence = nullable(batch.producer.map(|(_, sequence)| to_bigint(sequence))),
            checksum = batch.checksum.cast_signed(),
            input_position = batch.input_position.cast_signed(),
        );
        let required_offset = batch.required_offset.map(|offset| to_bigint(offset.0));
        BatchInput { fixed, required_offset, cancellation: batch.cancellation.clone() }
    }

    fn fields(&self) -> String {
        let required_offset = if self.cancellation.is_cancelled() { Some(0) } else { self.required_offset };
        format!("{},{}", self.fixed, nullable(required_offset))
    }
}

#[derive(Debug)]
struct BatchInputs(Vec<BatchInput>);

impl ToSql for BatchInputs {
    fn to_sql(
        &self,
        ty: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        array_of_rows(&Vec::from_iter(self.0.iter().map(BatchInput::fields))).to_sql(ty, out)
    }

    fn accepts(ty: &Type) -> bool {
        String::accepts(ty)
    }

    to_sql_checked!();
}

/// Returns the text of an array with at least one row. Each row has comma-separated fields that need no quoting.
fn array_of_rows(rows: &[String]) -> String {
    format!(r#"{{"({})"}}"#, rows.join(r#")","("#))
}

/// Formats a field of a row, in which the empty string is null.
fn nullable(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}
