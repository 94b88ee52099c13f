//! Deletes a collection, and keeps the cursors whose consumers have yet to learn of that.
//!
//! The schema's functions keep only the log-wide cursors. The statements here store the others again in the same transaction,
//! so that an existing log needs no upgrade.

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
/// Creating a cursor takes the same lock.
const LOCK: &str = "select id from lock_collection($1)";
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
    run(store, DELETE, id).map(drop)
}

/// Deletes a collection unless it has unpurged records, and returns whether it has.
pub(crate) fn delete_if_empty(store: &Arc<Store>, id: StreamId) -> Result<bool> {
    run(store, DELETE_IF_EMPTY, id)
}

fn run(store: &Arc<Store>, sql: &'static str, id: StreamId) -> Result<bool> {
    let query = move |caller, number| {
        let chromas = Vec::from(CHROMA_CURSORS.map(|name| name.as_bytes().to_vec()));
        let params = params![uuid(id), caller, number, chromas, CHROMA_RETENTION_CURSOR.as_bytes().to_vec()];
        Query {
            lock: Some(Box::new(Query::maintenance(LOCK, params![uuid(id)]))),
            ..Query::write(sql, params)
        }
    };
    let response =
        store.run(|store| async move { store.database.call_idempotent(query, store.deadline()).await })?;
    Ok(matches!(response.outcome()?.0, Outcome::Done(..)))
}

/// Returns the query that sets a collection's next log offset, unless its deletion waits for a cursor.
pub(crate) fn continue_query(id: StreamId, next: i64) -> Query {
    let lock = Some(Box::new(Query::maintenance(LOCK, params![uuid(id)])));
    Query { lock, ..Query::write(CONTINUE, params![uuid(id), next]) }
}

/// Like [`continue_query`] for many collections, each of which may get a cursor. Its column `refused` lists those that it leaves.
pub(crate) fn continue_all_query(ids: Vec<Uuid>, next: Vec<i64>, cursors: Vec<Option<Vec<u8>>>) -> Query {
    let lock = Some(Box::new(Query::maintenance(LOCK_ALL, params![ids.clone()])));
    Query { lock, ..Query::write(CONTINUE_ALL, params![ids, next, cursors]) }
}
