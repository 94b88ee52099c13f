//! Deletes a collection, and keeps the cursors whose consumers have yet to learn of that.
//!
//! The schema's functions keep only the log-wide cursors. The statements here store the others again in the same transaction,
//! so that an existing log needs no upgrade.

use std::sync::Arc;

use stratalog::internal::{CHROMA_CURSORS, CHROMA_RETENTION_CURSOR, waiting_deletion_error};
use stratalog::{Result, StreamId};

use crate::query::{Outcome, Query, get_id, params, uuid};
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
const WAITING: &str = "
    select distinct id from collections join cursors on collection = id where id = any($1) and log_offset < deleted_offset";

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

/// Returns those of the collections whose deletion waits for a cursor that is not log-wide. The schema's functions do not know
/// of such a cursor, and would move it if they skipped log offsets.
pub(crate) fn waiting(store: &Arc<Store>, ids: impl Iterator<Item = StreamId>) -> Result<Vec<StreamId>> {
    let response = store.call(Query::read(WAITING, params![Vec::from_iter(ids.map(uuid))]))?;
    response.rows.iter().map(|row| get_id(row, "id")).collect()
}

/// Fails if the collection is one of those that [`waiting`] returns.
pub(crate) fn check_none_waits(store: &Arc<Store>, id: StreamId) -> Result<()> {
    if waiting(store, [id].into_iter())?.is_empty() { Ok(()) } else { Err(waiting_deletion_error(id)) }
}
