//! Deletes a collection, and keeps the cursors whose consumers have yet to learn of that.
//!
//! The schema's functions keep only the log-wide cursors, and leave the purge point at the last record. The statements here store
//! the other cursors again and give the purge point a SeqId of its own, in the same transaction, so that an existing log needs no
//! upgrade.

use std::sync::Arc;

use stratalog::internal::{CHROMA_CURSORS, CHROMA_RETENTION_CURSOR};
use stratalog::{Result, StreamId};
use uuid::Uuid;

use crate::query::{Outcome, Query, params, uuid};
use crate::store::Store;

/// Wraps a call that deletes collection $1 as request $3 of caller $2.
///
/// The statement's snapshot precedes that call, and so has the old cursors. It also has the request if this is a retry, which
/// must leave newer cursors alone. $4 lists Chroma's cursors, and $5 is the one that identifies its collections.
macro_rules! keeping_cursors {
    ($call:literal) => {
        concat!(
            "select deleted.* from report(null, ",
            $call,
            ") deleted, lateral store_cursors(array(
                select row(id, own.name, 0, cursor_generation + 2)::cursors
                from collections join cursors own on own.collection = id
                where id = $1 and deleted.statuses[1] = 'done'
                    and (deleted_offset < next_offset - 1 or own.log_offset < deleted_offset)
                    and not exists (select from cursors where collection = all_collections() and name = own.name)
                    and not (own.name = any($4) and exists (select from cursors where collection = $1 and name = $5))
                    and not exists (select from requests where caller = $2 and number >= $3)
            ), null)"
        )
    };
}

const DELETE: &str = keeping_cursors!("delete_collections($1, $2, $3)");
const DELETE_IF_EMPTY: &str = keeping_cursors!("delete_if_empty($1, $2, $3)");
const RESET: &str = "select * from report(null, delete_collections(null, $1, $2))";

/// Locks the collections in an array, and gives their last log offsets new SeqIds, which their deletion then has.
///
/// It leaves out those that request $2 of caller $1 will not change, either because it is a retry, or because they have records
/// and $3 does not allow that. The `case` makes the check for a retry wait for the lock.
macro_rules! number_deletions {
    ($ids:literal) => {
        concat!(
            "select store_collections(array(
                select jsonb_populate_record(state,
                    jsonb_build_object('newest_seq', (start_span(state, state.next_offset - 2)).base_seq + 1))
                from unnest(",
            $ids,
            ") target, lock_collection(target) state
                where state.deleted_offset < state.next_offset - 1 and ($3 or not state.has_records)
                    and case when state.id is not null then load_results($1, $2) is null end))"
        )
    };
}

const BEFORE_DELETE: &str = number_deletions!("array[$4::uuid]");
const BEFORE_RESET: &str = number_deletions!("array(select id from collections order by id)");

/// Creating a cursor takes the same lock.
pub(crate) const LOCK: &str = "select id from lock_collection($1)";
const LOCK_ALL: &str = "select id from collections where id = any($1) order by id for no key update";

/// Whether a deletion of the collection `target` waits for a cursor. The schema's functions know only of those that are log-wide,
/// and would move another one if they skipped log offsets.
macro_rules! deletion_waits {
    () => {
        "exists (select from collections join cursors on collection = id where id = target and log_offset < deleted_offset)"
    };
}

const CONTINUE: &str = concat!(
    "select continued.* from (select $1::uuid as target) wanted, report(null, case
        when $2 > (select next_offset from collections where id = target) and ",
    deletion_waits!(),
    " then result('deletion_waits') else continue_collection(target, $2) end) continued"
);
const CONTINUE_ALL: &str = concat!(
    "select continue_collections(array_agg(target) filter (where not waits), array_agg(start) filter (where not waits),
            array_agg(cursor_name) filter (where not waits))
        || array_agg(target) filter (where waits) as refused
    from (select *, ",
    deletion_waits!(),
    " as waits from unnest($1::uuid[], $2::bigint[], $3::bytea[]) starts (target, start, cursor_name)) wanted"
);

pub(crate) fn delete(store: &Arc<Store>, id: StreamId) -> Result<()> {
    run(store, deletion(id, true)).map(drop)
}

/// Deletes a collection unless it has unpurged records, and returns whether it has.
pub(crate) fn delete_if_empty(store: &Arc<Store>, id: StreamId) -> Result<bool> {
    run(store, deletion(id, false))
}

/// Deletes every collection, and all cursors.
pub(crate) fn reset(store: &Arc<Store>) -> Result<()> {
    let query = |caller, number| {
        let before = Query::maintenance(BEFORE_RESET, params![caller, number, true]);
        Query { before: Some(Box::new(before)), ..Query::write(RESET, params![caller, number]) }
    };
    run(store, query).map(drop)
}

/// Returns the query for a given caller and request number.
fn deletion(id: StreamId, with_records: bool) -> impl FnOnce(Uuid, i64) -> Query {
    move |caller, number| {
        let before = Query::maintenance(BEFORE_DELETE, params![caller, number, with_records, uuid(id)]);
        let params =
            params![uuid(id), caller, number, chroma_cursors(), CHROMA_RETENTION_CURSOR.as_bytes().to_vec()];
        let sql = if with_records { DELETE } else { DELETE_IF_EMPTY };
        Query { before: Some(Box::new(before)), ..Query::write(sql, params) }
    }
}

/// Returns the names of [`CHROMA_CURSORS`] as a parameter.
pub(crate) fn chroma_cursors() -> Vec<Vec<u8>> {
    CHROMA_CURSORS.map(Vec::from).into()
}

fn run(store: &Arc<Store>, query: impl FnOnce(Uuid, i64) -> Query + Send + 'static) -> Result<bool> {
    let response =
        store.run(|store| async move { store.database.call_idempotent(query, store.deadline()).await })?;
    Ok(matches!(response.outcome()?.0, Outcome::Done(..)))
}

/// Returns the query that sets a collection's next log offset, unless its deletion waits for a cursor.
pub(crate) fn continue_query(id: StreamId, next: i64) -> Query {
    let before = Some(Box::new(Query::maintenance(LOCK, params![uuid(id)])));
    Query { before, ..Query::write(CONTINUE, params![uuid(id), next]) }
}

/// Like [`continue_query`] for many collections, each of which may get a cursor. Its column `refused` lists those that it leaves.
pub(crate) fn continue_all_query(ids: Vec<Uuid>, next: Vec<i64>, cursors: Vec<Option<Vec<u8>>>) -> Query {
    let before = Some(Box::new(Query::maintenance(LOCK_ALL, params![ids.clone()])));
    Query { before, ..Query::write(CONTINUE_ALL, params![ids, next, cursors]) }
}
