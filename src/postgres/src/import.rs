//! Bulk transfer of collection positions and producer state from and to other logs.

use std::collections::BTreeMap;
use std::sync::Arc;

use stratalog::backend::{CollectionStart, ProducerState};
use stratalog::ingest::Result;
use stratalog::{LogOffset, ProducerId, StreamId};
use uuid::Uuid;

use crate::query::{Query, decode_sequence, encode_sequence, get, get_id, get_u64, params, to_bigint, uuid};
use crate::schema::versioned;
use crate::store::Store;

pub(crate) const ROWS_PER_STATEMENT: usize = 5_000;
const PRODUCERS: &str =
    "select caller, number, collection, results[2], results[3] from requests where collection is not null";

/// Sets the next log offset of each empty collection in `starts`, and returns the non-empty ones.
pub(crate) fn continue_all(
    store: &Arc<Store>,
    starts: &BTreeMap<StreamId, CollectionStart>,
) -> Result<Vec<StreamId>> {
    let mut skipped = Vec::new();
    for chunk in Vec::from_iter(starts).chunks(ROWS_PER_STATEMENT) {
        let params = params![
            column(chunk, |(id, _)| uuid(**id)),
            column(chunk, |(_, start)| to_bigint(start.next.0.max(1))),
            column(chunk, |(_, start)| start.cursor.clone().map(String::into_bytes))
        ];
        let response = store.call(Query::write(versioned!("continue_collections($1, $2, $3)"), params))?;
        let ids: Vec<Uuid> = get(response.row()?, 0)?;
        skipped.extend(ids.into_iter().map(|id| StreamId::from_bytes(id.into_bytes())));
    }
    Ok(skipped)
}

pub(crate) fn producers(store: &Arc<Store>) -> Result<Vec<ProducerState>> {
    store
        .read_durable(Query::read(PRODUCERS, params![]))?
        .rows
        .iter()
        .map(|row| {
            Ok(ProducerState {
                producer: ProducerId::from_u128(get::<Uuid>(row, 0)?.as_u128()),
                sequence: decode_sequence(get(row, 1)?),
                collection: get_id(row, 2)?,
                first_log_offset: LogOffset(get_u64(row, 3)?),
                count: get_u64(row, 4)? as u32,
            })
        })
        .collect()
}

pub(crate) fn restore_producers(store: &Arc<Store>, producers: &[ProducerState]) -> Result<()> {
    for chunk in producers.chunks(ROWS_PER_STATEMENT) {
        let params = params![
            column(chunk, |state| Uuid::from_bytes(*state.producer.as_bytes())),
            column(chunk, |state| encode_sequence(state.sequence)),
            column(chunk, |state| uuid(state.collection)),
            column(chunk, |state| to_bigint(state.first_log_offset.0)),
            column(chunk, |state| i64::from(state.count))
        ];
        store.call(Query::write(versioned!("restore_producers($1, $2, $3, $4, $5)"), params))?;
    }
    Ok(())
}

fn column<T, V>(rows: &[T], value: impl Fn(&T) -> V) -> Vec<V> {
    rows.iter().map(value).collect()
}
