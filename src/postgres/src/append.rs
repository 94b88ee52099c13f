//! The append queue, which implements group commit.
//!
//! Each collection has at most one transaction in flight per handle. Batches that arrive in the meantime are
//! written together by the next transaction, in submission order.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use stratalog::backend::FailedBatches;
use stratalog::ingest::{Cancellation, CollectionStatus, Error, Result};
use stratalog::{Appended, Error as LogError, LogOffset, ProducerId, SeqId, StreamId};
use stratalog_runtime::Permit;
use tokio::sync::oneshot;
use tokio::task;
use tokio::time::Instant;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use uuid::Uuid;

use crate::failure::{decode_error, invalid};
use crate::payload;
use crate::query::{Outcome, Query, Response, decode_sequence, encode_sequence, params, to_bigint, uuid};
use crate::schema::versioned;
use crate::store::Store;

const APPEND: &str = versioned!(
    "append_batches($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15) result, seq_ids($1, result)"
);

/// The throughput assumed when extending the timeout of a large group.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// A group fails at its earliest deadline, so only batches with similar deadlines are grouped.
const MAX_DEADLINE_SPREAD: Duration = Duration::from_secs(2);
const MAX_GROUP_BATCHES: usize = 256;
/// A batch larger than this is committed in its own transaction.
const MAX_GROUP_BYTES: u64 = 1 << 20;
/// Retention purges whole groups, so they must be small compared to its size limits.
const GROUPS_PER_SIZE_LIMIT: u64 = 32;
/// Rows are read whole, so groups are split into rows of about this size.
pub(crate) const TARGET_ROW_BYTES: usize = 256 << 10;

/// An encoded batch waiting to be committed.
pub(crate) struct QueuedBatch {
    pub(crate) records: Vec<u8>,
    pub(crate) count: u32,
    pub(crate) producer: Option<(ProducerId, u64)>,
    /// The log offset at which a conditional batch must start.
    pub(crate) required_offset: Option<LogOffset>,
    /// If set, the producer must have no batch after this one.
    pub(crate) last_sequence: Option<Option<u64>>,
    /// If set, the batch is skipped if it equals the newest records and none of them predates this time.
    pub(crate) repeat_since: Option<i64>,
    pub(crate) deadline: Instant,
    pub(crate) cancellation: Cancellation,
    pub(crate) tx: oneshot::Sender<BatchResult>,
    pub(crate) permit: Permit,
}

/// The result of a batch. [`FailedBatches`] uses the `Arc` to detect when an error has been received.
pub(crate) type BatchResult = Result<Appended, Arc<Error>>;

/// The batches waiting to be committed, by collection.
pub(crate) struct AppendQueue {
    store: Arc<Store>,
    max_group_bytes: usize,
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    /// A collection has an entry, possibly empty, exactly while a commit task is running for it.
    batches: HashMap<StreamId, VecDeque<QueuedBatch>>,
    failures: FailedBatches,
    /// The sequence number and collection of each producer's batches that have no result yet.
    producers: HashMap<ProducerId, Vec<(u64, StreamId)>>,
}

impl QueueState {
    /// Records a batch's result and pairs the batch with it.
    fn finish(&mut self, batch: QueuedBatch, result: Result<Appended>) -> (QueuedBatch, BatchResult) {
        if let Some((producer, sequence)) = batch.producer
            && let Some(pending) = self.producers.get_mut(&producer)
            && let Some(index) = pending.iter().position(|(other, _)| *other == sequence)
        {
            pending.remove(index);
            if pending.is_empty() {
                self.producers.remove(&producer);
            }
        }
        // The producer has given up a cancelled batch, so it holds back no others.
        let retryable = batch.producer.filter(|_| !batch.cancellation.is_cancelled());
        let result = result.map_err(|error| self.failures.insert(retryable, error));
        (batch, result)
    }
}

impl AppendQueue {
    /// Creates a queue. `size_limit` is the smallest size limit of any retention policy.
    pub(crate) fn new(store: Arc<Store>, size_limit: Option<u64>) -> Self {
        let max_group_bytes =
            MAX_GROUP_BYTES.min(size_limit.unwrap_or(u64::MAX) / GROUPS_PER_SIZE_LIMIT) as usize;
        AppendQueue { store, max_group_bytes, state: Mutex::default() }
    }

    /// Returns the collections for which `producer` has batches in flight.
    pub(crate) fn collections_of(&self, producer: ProducerId) -> BTreeSet<StreamId> {
        self.state.lock().producers.get(&producer).into_iter().flatten().map(|(_, id)| *id).collect()
    }

    /// Enqueues a batch, and starts a commit task if its collection has none.
    pub(crate) fn submit(self: &Arc<Self>, id: StreamId, batch: QueuedBatch) {
        let address = self.store.database.address();
        let mut state = self.state.lock();
        state.failures.remove(batch.producer);
        if let Some(error) = state.failures.earlier_failure(batch.producer, address) {
            let result = state.finish(batch, Err(error));
            drop(state);
            return complete(vec![result]);
        }
        if let Some((producer, sequence)) = batch.producer {
            state.producers.entry(producer).or_default().push((sequence, id));
        }
        let was_idle = !state.batches.contains_key(&id);
        state.batches.entry(id).or_default().push_back(batch);
        drop(state);
        if was_idle {
            self.spawn_commit(id);
        }
    }

    /// Fails a whole group.
    fn fail(&self, id: StreamId, group: Vec<QueuedBatch>, error: &Error) -> Vec<(QueuedBatch, BatchResult)> {
        self.finish(id, group.into_iter().map(|batch| (batch, Err(error.clone()))).collect())
    }

    /// Records the results of a group, and fails the queued batches that follow a failure of their producer.
    fn finish(
        &self,
        id: StreamId,
        group: Vec<(QueuedBatch, Result<Appended>)>,
    ) -> Vec<(QueuedBatch, BatchResult)> {
        let address = self.store.database.address();
        let mut state = self.state.lock();
        state.failures.prune();
        let mut results: Vec<_> =
            group.into_iter().map(|(batch, result)| state.finish(batch, result)).collect();
        if results.iter().all(|(_, result)| result.is_ok()) {
            return results;
        }
        let queued = state.batches.get_mut(&id).map(mem::take).unwrap_or_default();
        for batch in queued {
            match state.failures.earlier_failure(batch.producer, address) {
                Some(cause) => results.push(state.finish(batch, Err(cause))),
                None => state.batches.entry(id).or_default().push_back(batch),
            }
        }
        results
    }

    /// Dequeues the next group. If there is none, marks the collection as idle and returns `None`.
    fn next_group(&self, id: StreamId) -> Option<Vec<QueuedBatch>> {
        let mut state = self.state.lock();
        let queue = state.batches.get_mut(&id)?;
        let (mut group, mut bytes) = (Vec::<QueuedBatch>::new(), 0);
        while let Some(next) = queue.front() {
            bytes += next.records.len();
            let exceeds_spread = group.first().is_some_and(|first| {
                next.deadline.max(first.deadline) - next.deadline.min(first.deadline) > MAX_DEADLINE_SPREAD
            });
            // If the earlier batch were rejected, this one would make its sequence number stale.
            let follows_condition = next.producer.is_some_and(|(producer, _)| {
                let mut earlier =
                    group.iter().filter(|batch| batch.producer.is_some_and(|(id, _)| id == producer));
                earlier.any(|batch| batch.required_offset.is_some() || batch.last_sequence.is_some())
            });
            if exceeds_spread
                || follows_condition
                || group.len() == MAX_GROUP_BATCHES
                || bytes > self.max_group_bytes && !group.is_empty()
            {
                break;
            }
            group.extend(queue.pop_front());
        }
        if group.is_empty() {
            state.batches.remove(&id);
            return None;
        }
        Some(group)
    }

    /// Spawns a task that commits one group and then spawns its successor.
    fn spawn_commit(self: &Arc<Self>, id: StreamId) {
        let queue = Arc::clone(self);
        self.store.runtime.spawn(async move {
            let Some(group) = queue.next_group(id) else { return };
            let outcomes = queue.commit(id, group).await;
            // The next group starts first, because a waker may block on another batch for this collection.
            queue.spawn_commit(id);
            task::block_in_place(|| complete(outcomes));
        });
    }

    /// Writes a group in one transaction, and returns the completed batches with their results.
    async fn commit(&self, id: StreamId, group: Vec<QueuedBatch>) -> Vec<(QueuedBatch, BatchResult)> {
        let deadline = group.iter().map(|batch| batch.deadline).min().unwrap_or_else(Instant::now);
        let known = *self.store.last_append.lock();
        // A producer's sequence number cannot replace the request number. It is not stored when a retry skips
        // a cancelled batch, so a delayed first attempt could still write that batch.
        let response = self
            .store
            .database
            .call_idempotent(|caller, number| append_query(id, &group, caller, number, known), deadline)
            .await;
        let outcomes = match response.and_then(|response| self.publish(id, known, &response)) {
            Ok(outcomes) => outcomes,
            Err(error) => return self.fail(id, group, &error),
        };
        let pair_with_result = |(batch, outcome)| {
            let result = batch_result(id, &batch, outcome);
            (batch, result)
        };
        self.finish(id, group.into_iter().zip(outcomes).map(pair_with_result).collect())
    }

    /// Caches the result of an append that followed the record `known`. Returns each outcome with its SeqId.
    fn publish(
        &self,
        id: StreamId,
        known: (StreamId, SeqId),
        response: &Response,
    ) -> Result<Vec<(Outcome, SeqId)>> {
        let outcomes: Vec<_> = response.outcomes()?.into_iter().zip(response.seq_ids()?).collect();
        if let [(Outcome::RecordsLost(shared), _)] = outcomes[..] {
            // The loss is reported once, because a service must go on to serve its other clients.
            *self.store.last_append.lock() = (known.0, SeqId(shared));
            return Err(LogError::Diverged { seq_id: known.1, shared: SeqId(shared) }.into());
        }
        // This commit was replicated, so all earlier records have been replicated too.
        let ends = outcomes.iter().filter_map(|(outcome, seq_id)| match outcome {
            Outcome::Done(first, count) => Some((SeqId(seq_id.0 + count - 1), LogOffset(first + count - 1))),
            _ => None,
        });
        if let Some((seq_id, offset)) = ends.max() {
            *self.store.last_append.lock() = (id, seq_id);
            self.store.publish(id, &CollectionStatus::ending_at(seq_id, offset));
        }
        Ok(outcomes)
    }
}

fn complete(outcomes: Vec<(QueuedBatch, BatchResult)>) {
    // Release every permit first, because a waker may close the log, which waits for all permits.
    let release = |(batch, result): (QueuedBatch, BatchResult)| {
        batch.permit.finish(result.as_ref().err().map(Arc::as_ref));
        (batch.tx, result)
    };
    let outcomes: Vec<_> = outcomes.into_iter().map(release).collect();
    for (tx, result) in outcomes {
        // A panicking waker must not prevent the remaining batches from completing.
        let _ = catch_unwind(AssertUnwindSafe(|| tx.send(result)));
    }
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

fn append_query(
    id: StreamId,
    group: &[QueuedBatch],
    caller: Uuid,
    number: i64,
    known: (StreamId, SeqId),
) -> Query {
    let records = group.iter().map(|batch| &batch.records[..]).collect::<Vec<_>>().concat();
    let sizes: Vec<_> = group.iter().map(|batch| batch.records.len() as i32).collect();
    let counts: Vec<_> = group.iter().map(|batch| batch.count as i32).collect();
    let (producers, sequences): (Vec<_>, Vec<_>) = group
        .iter()
        .map(|batch| {
            batch
                .producer
                .map(|(id, sequence)| (Uuid::from_bytes(*id.as_bytes()), encode_sequence(sequence)))
                .unzip()
        })
        .unzip();
    let offsets: Vec<_> = group
        .iter()
        .map(|batch| RequiredOffset {
            offset: batch.required_offset,
            cancellation: batch.cancellation.clone(),
        })
        .collect();
    let repeat_since: Vec<_> = group.iter().map(|batch| batch.repeat_since).collect();
    let first_conflict = |last: Option<u64>| encode_sequence(last.map_or(0, |last| last.saturating_add(1)));
    let conflicts: Vec<_> = group.iter().map(|batch| batch.last_sequence.map(first_conflict)).collect();
    let extra_timeout = Duration::from_secs(records.len() as u64 / BYTES_PER_SECOND);
    let (row_sizes, row_counts) = payload::split_rows(&records, TARGET_ROW_BYTES);
    let params = params![
        uuid(id),
        caller,
        number,
        records,
        sizes,
        counts,
        producers,
        sequences,
        offsets,
        repeat_since,
        row_sizes,
        row_counts,
        uuid(known.0),
        to_bigint(known.1.0),
        conflicts
    ];
    let tokens = group.iter().map(|batch| batch.cancellation.clone()).collect();
    Query { extra_timeout, tokens, ..Query::write(APPEND, params) }
}

fn batch_result(id: StreamId, batch: &QueuedBatch, (outcome, seq_id): (Outcome, SeqId)) -> Result<Appended> {
    match (outcome, batch.producer) {
        (Outcome::Done(first, count), _) => Ok(Appended::new(seq_id, LogOffset(first), count as u32)),
        (Outcome::StaleSequence(last), Some((producer, found))) => {
            let last = decode_sequence(last);
            Err(match batch.last_sequence.filter(|_| last < found) {
                Some(expected) => LogError::SequenceGap { producer, expected, last: Some(last) }.into(),
                None => LogError::StaleSequence { producer, last, found }.into(),
            })
        }
        (Outcome::OtherCollection, Some((producer, sequence))) => Err(invalid(format!(
            "cannot retry batch {sequence} of producer {producer} in collection {id}: it was submitted to \
             another collection"
        ))),
        (Outcome::OffsetMismatch(next), _) => {
            batch.cancellation.check()?;
            let expected = batch.required_offset.unwrap_or_default();
            Err(LogError::Conflict { stream: id, expected, next: LogOffset(next) }.into())
        }
        _ => Err(decode_error("an append result")),
    }
}
