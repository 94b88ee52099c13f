//! Reads and updates cursors, one at a time or for many collections in one transaction.

use std::sync::Arc;

use stratalog::backend::{CursorState, CursorUpdate, Save, Saved, log_wide_cursor_error};
use stratalog::ingest::Result;
use stratalog::{Cursor, Error as LogError, LogOffset, PurgePoint, Resource, SeqId, StreamId};
use tokio_postgres::Row;

use crate::query::{Outcome, Query, get, get_id, get_name, get_u64, params, to_bigint, uuid};
use crate::store::Store;

const MAX_NAME_BYTES: u64 = 255;

const LIST: &str = "
    select collection, name, log_offset, seq_at(collection, log_offset) as seq_id
    from cursors where collection = $1 order by name";
const STATE: &str = "
    select collection, cursors.name, log_offset, seq_at(id, log_offset) as seq_id,
        coalesce(generation, cursor_generation) as generation
    from collections left join cursors on collection = id and cursors.name = $2 where id = $1";
const ADVANCE: &str = "select * from report($1, advance_cursor($1, $2, $3, $4, $5, $6))";
const ROLLBACK: &str = "select * from report($1, rollback_cursor($1, $2, $3, $4, $5, $6))";
const DELETE: &str = "select * from report($1, delete_cursor($1, $2, $3, $4, $5))";
const SAVE: &str = "select * from save_cursors($1, $2, $3, $4, $5, $6)";

/// Returns the cursors of a collection once they have been replicated.
pub(crate) fn list(store: &Arc<Store>, id: StreamId) -> Result<Vec<Cursor>> {
    store.read_durable(Query::read(LIST, params![uuid(id)]))?.rows.iter().map(decode_cursor).collect()
}

pub(crate) fn state(store: &Arc<Store>, id: StreamId, name: &str) -> Result<CursorState> {
    let response = store.read_durable(Query::read(STATE, params![uuid(id), name.as_bytes().to_vec()]))?;
    let Some(row) = response.rows.first() else { return Ok(CursorState { cursor: None, generation: 0 }) };
    let cursor = get::<Option<i64>>(row, "log_offset")?.map(|_| decode_cursor(row)).transpose()?;
    Ok(CursorState { cursor, generation: get_u64(row, "generation")? })
}

pub(crate) fn update(
    store: &Arc<Store>,
    id: StreamId,
    name: &str,
    update: CursorUpdate,
    generation: u64,
) -> Result<CursorState> {
    let (sql, position) = match update {
        CursorUpdate::Advance(to) => (ADVANCE, Some(to)),
        CursorUpdate::Rollback(to) => (ROLLBACK, Some(to)),
        CursorUpdate::Drop => (DELETE, None),
    };
    let mut params = params![uuid(id), name.as_bytes().to_vec(), to_bigint(generation)];
    if let Some(position) = position {
        check_name(name)?;
        params.extend(params![to_bigint(position.0)]);
    }
    match store.call_idempotent(sql, params)?.outcome()? {
        (Outcome::Done(offset, generation), seq_id) => {
            Ok(CursorState { cursor: Some(Cursor::new(id, name, seq_id, LogOffset(offset))), generation })
        }
        (Outcome::CursorNotFound(generation), _) if position.is_none() => {
            Ok(CursorState { cursor: None, generation })
        }
        outcome => Err(refusal(id, name, position.unwrap_or_default(), outcome).into()),
    }
}

/// Implements [`Backend::save_many`](stratalog::backend::Backend::save_many).
pub(crate) fn save_many(store: &Arc<Store>, saves: &[Save], may_wait: bool) -> Result<Vec<Saved>> {
    // A save with an invalid name ends the list, and is refused once it comes first.
    let check = |save: &Save| save.advance.iter().try_for_each(|advance| check_name(&advance.cursor));
    if let Some(Err(error)) = saves.first().map(check) {
        return Ok(vec![Saved::Refused(error)]);
    }
    let valid = || saves.iter().take_while(|save| check(save).is_ok());
    let advances = || valid().map(|save| save.advance.as_ref());
    let params = params![
        Vec::from_iter(valid().map(|save| uuid(save.stream))),
        Vec::from_iter(advances().map(|advance| Some(advance?.cursor.as_bytes().to_vec()))),
        Vec::from_iter(advances().map(|advance| Some(to_bigint(advance?.generation)))),
        Vec::from_iter(advances().map(|advance| Some(to_bigint(advance?.seq_id.0)))),
        Vec::from_iter(valid().map(|save| save.purge)),
        may_wait
    ];
    let outcomes = store.call(Query::write(SAVE, params))?.outcomes()?;
    Ok(saves.iter().zip(outcomes).map(|(save, outcome)| finish_save(store, save, outcome)).collect())
}

fn finish_save(store: &Arc<Store>, save: &Save, outcome: (Outcome, SeqId)) -> Saved {
    match (outcome, &save.advance) {
        ((Outcome::Done(purged, undeleted), seq_id), _) => {
            if save.purge {
                store.publish_purge(save.stream, PurgePoint::new(seq_id, LogOffset(purged)));
            }
            if undeleted > 0 {
                store.spawn_reclaim(Some(save.stream));
            }
            Saved::Done(Ok(LogOffset(purged)))
        }
        ((Outcome::Locked, _), _) | (_, None) => Saved::Locked,
        (_, Some(advance)) => Saved::Refused(refusal(save.stream, &advance.cursor, advance.seq_id, outcome)),
    }
}

/// Returns the error for an update that the database has refused.
fn refusal(id: StreamId, name: &str, requested: SeqId, (outcome, seq_id): (Outcome, SeqId)) -> LogError {
    let stream = id.into();
    let cursor = name.to_owned();
    match outcome {
        Outcome::Purged(upto, past_cursor) => {
            LogError::Purged { stream, seq_id, log_offset: LogOffset(upto), past_cursor }
        }
        Outcome::CursorAt(_) => LogError::CursorDirection { stream, cursor, current: seq_id, requested },
        Outcome::CursorReset => LogError::CursorReset { stream, cursor },
        Outcome::Diverged(previous) => LogError::Diverged { seq_id: requested, previous: SeqId(previous) },
        Outcome::LogWideCursor => log_wide_cursor_error(name),
        _ => LogError::CursorNotFound { stream, name: cursor },
    }
}

fn check_name(name: &str) -> Result<(), LogError> {
    match name.len() as u64 {
        0 => Err(LogError::out_of_range("cursor", "a name of 1 to 255 bytes", "an empty name")),
        1..=MAX_NAME_BYTES => Ok(()),
        size => Err(LogError::Limit { resource: Resource::CursorNameBytes, size, limit: MAX_NAME_BYTES }),
    }
}

pub(crate) fn decode_cursor(row: &Row) -> Result<Cursor> {
    let seq_id = SeqId(get_u64(row, "seq_id")?);
    let log_offset = LogOffset(get_u64(row, "log_offset")?);
    Ok(Cursor::new(get_id(row, "collection")?, get_name(row, "name")?, seq_id, log_offset))
}
