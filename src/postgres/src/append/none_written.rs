//! Appends one batch unless the newest records have certain IDs.
//!
//! The client has read the collection up to some log offset, but other processes may never pause long enough for the batch to follow
//! that record directly. The server therefore checks the few records since, while it holds the collection's lock.

use stratalog::{LogOffset, StreamId};

use crate::delete::LOCK;
use crate::query::{Query, params, to_bigint, uuid};

/// The little-endian `u32` at a position in `tail.bytes`, which counts from 0.
macro_rules! number_at {
    ($position:literal) => {
        concat!(
            "(select sum(get_byte(tail.bytes, ",
            $position,
            " + i) << (8 * i)) from generate_series(0, 3) i)::int"
        )
    };
}

/// Takes the parameters of the usual statement, and then the log offset $11 and the IDs $12.
///
/// A conflict makes the batch require the log offset 0, which is never assigned. So does a tail of over a megabyte, which the client
/// had better read. Each stored record has a [header](crate::payload) of 8 bytes. In its payload, the length of the ID is at 4, the
/// number of dimensions is at 8, and the ID follows the embedding, which is at 24.
const APPEND: &str = concat!(
    "with recursive newer as (
        select first_offset, records from batches where collection = ($1::uuid[])[1] and first_offset > $11
    ), size as (
        select coalesce(sum(octet_length(records)), 0) <= 1 << 20 as is_small from newer
    ), tail as materialized (
        select string_agg(records, '' order by first_offset) as bytes from newer where (select is_small from size)
    ), starts(start) as (
        select 0
        union all
        select start + 8 + ",
    number_at!("start"),
    " from starts, tail where start < length(tail.bytes)
    ), ids(id) as (
        select substr(tail.bytes, 1 + start + 8 + 24 + 4 * ",
    number_at!("start + 8 + 8"),
    ", ",
    number_at!("start + 8 + 4"),
    ") from starts, tail where start < length(tail.bytes)
    ), verdict as (
        select (select is_small from size) and purged_offset <= $11 and deleted_offset < $11
            and not exists (select from ids where ids.id = any($12)) as is_allowed
        from collections where id = ($1::uuid[])[1]
    )
    select * from append_batches(
        targets => $1, caller_id => $2, request => $3, may_wait => $4, payload => $5, parts => $6::part_input[],
        inputs => array(
            select case when (select is_allowed from verdict) then input
                else jsonb_populate_record(input, '{\"required_offset\": 0}') end
            from unnest($7::batch_input[]) input),
        slices => $8::payload_slice[], known_collection => $9, known_seq => $10)"
);

/// Adds the condition to the query that appends a single batch to the collection `id`.
pub(super) fn add_to(mut query: Query, id: StreamId, ids: &[String], since: LogOffset) -> Query {
    let ids = Vec::from_iter(ids.iter().map(|id| id.as_bytes().to_vec()));
    query.params.extend(params![to_bigint(since.0), ids]);
    Query { sql: APPEND, before: Some(Box::new(Query::maintenance(LOCK, params![uuid(id)]))), ..query }
}
