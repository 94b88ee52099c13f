//! Batches on their way into the database.
//!
//! Those of one collection are written in the order in which they were submitted. What waits while a commit is on its way
//! is written by the next one, together: a collection has one transaction at a time, however many submit to it.

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use stratalog::backend::{FailedBatches, Permit};
use stratalog::ingest::{Cancellation, Error, Result};
use stratalog::{Appended, Error as LogError, LogOffset, ProducerId, SeqId, StreamId};
use tokio::sync::oneshot;
use tokio::task;
use tokio::time::Instant;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use uuid::Uuid;

use crate::payload;
use crate::query::{Outcome, Query, decode_sequence, encode_sequence, to_bigint, uuid};
use crate::store::{Collection, Store};

/// Nothing is appended where the collection has less than is known of it: numbers would be given out again.
const APPEND: &str = "
    select case when held.next < $12 then array[9, held.next, 0]
        else append($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11) end
    from locked($1) held";

/// Batches of this size take a second longer.
const BYTES_PER_SECOND: u64 = 8 << 20;

/// Batches of one transaction have deadlines that are no further apart.
const SIMILAR: Duration = Duration::from_secs(2);

/// Batches of one transaction, and their bytes. One that is larger goes alone.
const MOST_TOGETHER: usize = 256;
const BYTES_TOGETHER: usize = 1 << 20;

/// Bytes of a row, about.
const ROW_BYTES: usize = 256 << 10;

/// A batch that waits for its commit.
pub(crate) struct QueuedBatch {
    pub(crate) records: Vec<u8>,
    pub(crate) count: u32,
    pub(crate) producer: Option<(ProducerId, u64)>,
    /// The number that it must get.
    pub(crate) required_offset: Option<LogOffset>,
    pub(crate) deadline: Instant,
    pub(crate) cancellation: Cancellation,
    pub(crate) tx: oneshot::Sender<BatchResult>,
    pub(crate) _permit: Permit,
}

/// What a submitter is told. Until it takes a failure, the queue knows that it has not seen it.
pub(crate) type BatchResult = Result<Appended, Arc<Error>>;

/// The batches waiting to be committed, by collection.
pub(crate) struct AppendQueue {
    store: Arc<Store>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    batches: HashMap<StreamId, VecDeque<QueuedBatch>>,
    failures: FailedBatches,
}

impl Waiting {
    /// The outcome of a batch that was not written.
    fn failed(&mut self, batch: QueuedBatch, error: Error) -> (QueuedBatch, BatchResult) {
        let reason = self.failures.insert(batch.producer, error);
        (batch, Err(reason))
    }
}

impl AppendQueue {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        AppendQueue { store, waiting: Mutex::default() }
    }

    /// Puts a batch at the end. True if nothing waited there, so that a round has to begin.
    fn add(&self, id: StreamId, batch: QueuedBatch, address: &str) -> bool {
        let mut waiting = self.waiting.lock();
        waiting.failures.remove(batch.producer);
        if let Some(reason) = waiting.failures.earlier_failure(batch.producer, address) {
            let refused = waiting.failed(batch, reason);
            drop(waiting);
            complete(vec![refused]);
            return false;
        }
        let is_first = !waiting.batches.contains_key(&id);
        waiting.batches.entry(id).or_default().push_back(batch);
        is_first
    }

    /// The outcomes of batches that were not written, and of those that their producers submitted after them.
    fn fail(
        &self,
        id: StreamId,
        group: Vec<QueuedBatch>,
        error: &Error,
        address: &str,
    ) -> Vec<(QueuedBatch, BatchResult)> {
        let mut waiting = self.waiting.lock();
        waiting.failures.prune();
        let mut failed: Vec<_> =
            group.into_iter().map(|batch| waiting.failed(batch, error.clone())).collect();
        let later = waiting.batches.get_mut(&id).map(mem::take).unwrap_or_default();
        for batch in later {
            match waiting.failures.earlier_failure(batch.producer, address) {
                Some(reason) => failed.push(waiting.failed(batch, reason)),
                None => waiting.batches.entry(id).or_default().push_back(batch),
            }
        }
        failed
    }

    /// The batches that the next transaction writes. None: nothing waits, and whatever comes has to begin another round.
    fn next_group(&self, id: StreamId) -> Option<Vec<QueuedBatch>> {
        let mut waiting = self.waiting.lock();
        let of_collection = waiting.batches.get_mut(&id)?;
        let (mut group, mut bytes) = (Vec::<QueuedBatch>::new(), 0);
        while let Some(next) = of_collection.front() {
            bytes += next.records.len();
            let is_later = group.first().is_some_and(|first| next.deadline > first.deadline + SIMILAR);
            if is_later || group.len() == MOST_TOGETHER || bytes > BYTES_TOGETHER && !group.is_empty() {
                break;
            }
            group.extend(of_collection.pop_front());
        }
        if group.is_empty() {
            waiting.batches.remove(&id);
            return None;
        }
        Some(group)
    }
    /// Puts a batch at the end of its collection's queue.
    pub(crate) fn submit(self: &Arc<Self>, id: StreamId, batch: QueuedBatch) {
        if self.add(id, batch, self.store.shard(id).address()) {
            self.write(id);
        }
    }

    /// Writes what waits for a collection, one group after the other.
    fn write(self: &Arc<Self>, id: StreamId) {
        let queue = Arc::clone(self);
        self.store.runtime.spawn(async move {
            let Some(group) = queue.next_group(id) else { return };
            let outcomes = queue.commit(id, group).await;
            // The next group starts first, because a waker may block on another batch for this collection.
            queue.write(id);
            task::block_in_place(|| complete(outcomes));
        });
    }

    /// Writes batches in one transaction. Returns each that has an outcome now.
    async fn commit(&self, id: StreamId, group: Vec<QueuedBatch>) -> Vec<(QueuedBatch, BatchResult)> {
        let deadline = group.iter().map(|batch| batch.deadline).min().unwrap_or_else(Instant::now);
        let database = self.store.shard(id);
        if let Err(error) = self.store.check_history(id) {
            return self.fail(id, group, &error, database.address());
        }
        let known = self.store.cached(id);
        // A producer's sequence cannot replace the call number. It is not stored when a retry skips a cancelled batch, so
        // a delayed first attempt could still write that batch.
        let response = database
            .call_once(|caller, number| append(id, &group, caller, number, known.next), deadline)
            .await;
        let outcomes = match response.and_then(|response| response.outcomes()) {
            Ok(outcomes) => match outcomes[..] {
                [Outcome::RecordsLost(next)] => {
                    let error = self.store.record_loss(id, known.next, next);
                    return self.fail(id, group, &error, database.address());
                }
                _ => outcomes,
            },
            Err(error) => return self.fail(id, group, &error, database.address()),
        };
        // Its commit has waited for the standbys. So all before it is there, too.
        let written = outcomes.iter().filter_map(|outcome| match outcome {
            Outcome::Done(first, count) => Some(first + count),
            _ => None,
        });
        if let Some(next) = written.max() {
            self.store.publish(id, Collection { next, ..Collection::default() });
        }
        let result = |(batch, outcome)| {
            let response = appended(id, &batch, outcome).map_err(Arc::new);
            (batch, response)
        };
        group.into_iter().zip(outcomes).map(result).collect()
    }
}

fn complete(outcomes: Vec<(QueuedBatch, BatchResult)>) {
    // All give back their room first: a waker may close the log, which waits for that.
    let outcomes: Vec<_> = outcomes.into_iter().map(|(batch, result)| (batch.tx, result)).collect();
    for (tx, result) in outcomes {
        // A waker that panics must not keep the others from their outcomes.
        let _ = catch_unwind(AssertUnwindSafe(|| tx.send(result)));
    }
}

/// The offset condition of one batch, evaluated each time the statement is sent.
///
/// A cancelled batch cannot be removed from its group, because a retry must line up with the stored results of an earlier
/// attempt that may have committed. It requires offset 0 instead, which no record gets.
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

fn append(id: StreamId, group: &[QueuedBatch], caller: Uuid, number: i64, known_next: u64) -> Query {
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
    let required_offset: Vec<_> = group
        .iter()
        .map(|batch| RequiredOffset {
            offset: batch.required_offset,
            cancellation: batch.cancellation.clone(),
        })
        .collect();
    let (bytes, (row_sizes, row_counts)) = (records.len() as u64, payload::split_rows(&records, ROW_BYTES));
    let mut query = Query::write(
        APPEND,
        vec![
            Box::new(uuid(id)),
            Box::new(caller),
            Box::new(number),
            Box::new(records),
            Box::new(sizes),
            Box::new(counts),
            Box::new(producers),
            Box::new(sequences),
            Box::new(required_offset),
            Box::new(row_sizes),
            Box::new(row_counts),
            Box::new(to_bigint(known_next)),
        ],
    );
    query.extra_timeout = Duration::from_secs(bytes / BYTES_PER_SECOND);
    query
}

/// What became of a batch.
fn appended(id: StreamId, batch: &QueuedBatch, outcome: Outcome) -> Result<Appended> {
    match (outcome, batch.producer) {
        (Outcome::Done(first, count), _) => Ok(Appended::new(SeqId(first), LogOffset(first), count as u32)),
        (Outcome::StaleSequence(last), Some((producer, found))) => {
            Err(LogError::StaleSequence { producer, last: decode_sequence(last), found }.into())
        }
        (Outcome::OtherCollection, Some((producer, number))) => Err(LogError::Invalid(format!(
            "producer {producer} submitted its batch {number} to another collection, a retry must go there: found {id}"
        ))
        .into()),
        (Outcome::OffsetMismatch(next), _) => {
            batch.cancellation.check()?;
            let expected = batch.required_offset.unwrap_or_default();
            Err(LogError::Conflict { stream: id, expected, next: LogOffset(next) }.into())
        }
        (other, _) => Err(Error::Log(LogError::Invalid(format!(
            "collection {id}: expected an outcome of an append, found {other:?}"
        )))),
    }
}
