//! The statement that appends a group. `schema/append.sql` describes its parameters.

use std::time::Duration;

use bytes::BytesMut;
use stratalog::internal::Cancellation;
use stratalog::{LogOffset, SeqId, StreamId};
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use uuid::Uuid;

use super::batch::{Part, QueuedBatch};
use crate::payload::{self, TARGET_ROW_BYTES};
use crate::query::{Param, Query, params, to_bigint, uuid};

/// The calls of `unnest` in one row advance together, and so turn an array for each field into an array of rows.
const APPEND: &str = "
    select * from append_batches(
        caller_id => $1, request => $2, may_wait => $3, known_collection => $4, known_seq => $5, payload => $6,
        targets => $7,
        parts => array(select row(unnest($7), unnest($8), unnest($9), unnest($10), unnest($11), unnest($12))::part_input),
        inputs => array(select row(unnest($13), unnest($14), unnest($15), unnest($16), unnest($17), unnest($18),
            unnest($19), unnest($20), unnest($21))::batch_input),
        slices => array(select row(unnest($22), unnest($23), unnest($24))::payload_slice))";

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
    let batches: Vec<_> = group.iter().flat_map(|part| &part.batches).collect();
    let mut records = Vec::with_capacity(batches.iter().map(|batch| batch.records.len()).sum());
    let mut row_sizes = Vec::new();
    let mut row_counts = Vec::new();
    let mut rows_per_part = Vec::new();
    for part in group {
        let start = records.len();
        part.batches.iter().for_each(|batch| records.extend_from_slice(&batch.records));
        let (sizes, counts) = payload::split_rows(&records[start..], TARGET_ROW_BYTES);
        rows_per_part.push(sizes.len() as i32);
        row_sizes.extend(sizes);
        row_counts.extend(counts);
    }
    let extra_timeout = Duration::from_secs(records.len() as u64 / BYTES_PER_SECOND);
    let mut params = params![caller, number, may_wait, uuid(known.0), to_bigint(known.1.0), records];
    params.extend(part_columns(group, &rows_per_part));
    params.extend(batch_columns(&batches));
    params.extend(params![ranges(&row_sizes).0, row_sizes, row_counts]);
    let tokens = batches.iter().map(|batch| batch.cancellation.clone()).collect();
    Query { extra_timeout, tokens, is_shared: group.len() > 1, ..Query::write(APPEND, params) }
}

/// Returns an array for each field of `part_input`.
fn part_columns(group: &[Part], rows_per_part: &[i32]) -> Vec<Param> {
    let name =
        |part: &Part| part.batches.iter().find_map(|batch| batch.collection.name()).map(Vec::<u8>::from);
    let (first_batches, last_batches) =
        ranges(&Vec::from_iter(group.iter().map(|part| part.batches.len() as i32)));
    let (first_slices, last_slices) = ranges(rows_per_part);
    params![
        Vec::from_iter(group.iter().map(|part| uuid(part.id))),
        Vec::from_iter(group.iter().map(name)),
        first_batches,
        last_batches,
        first_slices,
        last_slices
    ]
}

/// Returns an array for each field of `batch_input`.
fn batch_columns(batches: &[&QueuedBatch]) -> Vec<Param> {
    let each = || batches.iter();
    let sizes = Vec::from_iter(each().map(|batch| batch.records.len() as i32));
    let required_offset = |batch: &&QueuedBatch| RequiredOffset {
        offset: batch.required_offset,
        cancellation: batch.cancellation.clone(),
    };
    params![
        ranges(&sizes).0,
        sizes,
        Vec::from_iter(each().map(|batch| batch.count as i32)),
        Vec::from_iter(each().map(required_offset)),
        Vec::from_iter(each().map(|batch| batch.repeat_since)),
        Vec::from_iter(each().map(|batch| batch.producer.map(|(id, _)| Uuid::from_bytes(*id.as_bytes())))),
        Vec::from_iter(each().map(|batch| batch.producer.map(|(_, sequence)| to_bigint(sequence)))),
        Vec::from_iter(each().map(|batch| batch.checksum.cast_signed())),
        Vec::from_iter(each().map(|batch| batch.input_position.cast_signed()))
    ]
}

/// Returns the first and the last positions of consecutive ranges with the given lengths, counting from 1.
fn ranges(lengths: &[i32]) -> (Vec<i32>, Vec<i32>) {
    let mut last = 0;
    let next_range = |length| {
        let first = last + 1;
        last += length;
        (first, last)
    };
    lengths.iter().map(next_range).unzip()
}

/// The offset condition of one batch, evaluated each time the statement is sent.
///
/// A cancelled batch cannot be removed from its group, because a retry must line up with the stored results
/// of an earlier attempt that may have committed. It requires offset 0 instead, which is never assigned.
#[derive(Debug)]
struct RequiredOffset {
    offset: Option<LogOffset>,
    cancellation: Cancellation,
}

impl ToSql for RequiredOffset {
    fn to_sql(
        &self,
        ty: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        let offset = if self.cancellation.is_cancelled() { Some(LogOffset(0)) } else { self.offset };
        offset.map(|offset| to_bigint(offset.0)).to_sql(ty, out)
    }

    fn accepts(ty: &Type) -> bool {
        i64::accepts(ty)
    }

    to_sql_checked!();
}
