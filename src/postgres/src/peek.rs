//! Looks up the state of collections. The service does that around each push, so concurrent lookups share a query.
//!
//! A lookup never joins a query that has started, and so sees every commit that preceded the call.

use std::iter;
use std::sync::Arc;

use stratalog::internal::{Attributes, MAX_LIST_LEN, Peek};
use stratalog::{LogOffset, Result, StreamId};
use tokio::sync::{mpsc, oneshot};
use tokio::time;
use tokio_postgres::Row;
use uuid::Uuid;

use crate::pipeline::{Pipeline, Place};
use crate::query::{Query, get, get_u64, params, uuid};
use crate::store::Store;

const PEEK: &str = "select * from peek_collections($1, $2)";

/// A collection's ID, the name of a cursor, and the sender of the answer.
type Lookup = (Uuid, Vec<u8>, oneshot::Sender<Result<Peek>>);

/// The lookups that are waiting for the next query.
pub(crate) struct PeekQueue {
    store: Arc<Store>,
    lookups: mpsc::Sender<Lookup>,
}

impl PeekQueue {
    /// Creates a queue, whose task runs until the queue is dropped.
    pub(crate) fn start(store: Arc<Store>) -> Self {
        let (lookups, queue) = mpsc::channel(MAX_LIST_LEN);
        store.runtime.spawn(dispatch(Arc::clone(&store), queue));
        PeekQueue { store, lookups }
    }

    /// Implements [`Backend::peek`](stratalog::internal::Backend::peek).
    pub(crate) fn peek(&self, id: StreamId, cursor: &str) -> Result<Peek> {
        let lookups = self.lookups.clone();
        let cursor = Vec::from(cursor);
        self.store.run(|store| async move {
            let deadline = store.deadline();
            let shared = async {
                let (tx, rx) = oneshot::channel();
                lookups.send((uuid(id), cursor.clone(), tx)).await.ok()?;
                rx.await.ok()
            };
            if let Ok(Some(answer)) = time::timeout_at(deadline, shared).await {
                return answer;
            }
            // Alone, the lookup gets its own error, and its retries end when its caller gives up.
            let query = Query::read(PEEK, params![vec![uuid(id)], vec![cursor]]);
            decode(store.database.call(&query, deadline).await?.row()?)
        })
    }
}

async fn dispatch(store: Arc<Store>, mut queue: mpsc::Receiver<Lookup>) {
    let pipeline = Pipeline::new(store.database.pool.capacity.div_ceil(4));
    while let Some(first) = queue.recv().await {
        let place = pipeline.next_place().await;
        let others = iter::from_fn(|| queue.try_recv().ok());
        let lookups = Vec::from_iter(iter::once(first).chain(others).take(MAX_LIST_LEN));
        if lookups.len() == MAX_LIST_LEN {
            pipeline.note_full();
        }
        store.runtime.spawn(answer(Arc::clone(&store), lookups, place));
    }
}

/// Answers lookups with one query, or drops them if that fails.
async fn answer(store: Arc<Store>, lookups: Vec<Lookup>, _place: Place) {
    let (ids, cursors, senders): (Vec<_>, Vec<_>, Vec<_>) = lookups.into_iter().collect();
    let query = Query { is_shared: true, ..Query::read(PEEK, params![ids, cursors]) };
    let Ok(response) = store.database.call(&query, store.deadline()).await else { return };
    for (tx, row) in senders.into_iter().zip(&response.rows) {
        let _ = tx.send(decode(row));
    }
}

fn decode(row: &Row) -> Result<Peek> {
    Ok(Peek {
        log_offsets: LogOffset(get_u64(row, "start_offset")?)..LogOffset(get_u64(row, "end_offset")?),
        cursor: get::<Option<i64>>(row, "cursor_offset")?.map(|offset| LogOffset(offset.cast_unsigned())),
        history: Some(get(row, "history")?),
        attributes: decode_attributes(row)?,
    })
}

/// Decodes the arrays `keys` and `contents`.
pub(crate) fn decode_attributes(row: &Row) -> Result<Attributes> {
    let array = |column| get::<Option<Vec<Vec<u8>>>>(row, column).map(Option::unwrap_or_default);
    let keys = array("keys")?.into_iter().map(|key| String::from_utf8_lossy(&key).into_owned());
    Ok(keys.zip(array("contents")?).collect())
}
