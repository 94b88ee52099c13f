//! Batches on their way into the database.
//!
//! Those of one collection are written in the order in which they were submitted. What waits while a commit is on its way
//! is written by the next one, together: a collection has one transaction at a time, however many submit to it.

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use stratalog::ingest::{Cancellation, Error, Result, UnseenFailures};
use stratalog::{Appended, Error as LogError, LogOffset, ProducerId, SeqId, StreamId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use uuid::Uuid;

use crate::backend::Core;
use crate::known::Collection;
use crate::payload;
use crate::query::{Outcome, Query, ordered, stored, unordered};
use crate::read::{lost, uuid};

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

/// Bytes that may wait for their commit, counted in units of [`UNIT`].
const MOST_WAITING: u64 = 256 << 20;
const UNIT: u64 = 1 << 10;

/// A batch that waits for its commit.
pub(crate) struct Submitted {
    pub(crate) records: Bytes,
    pub(crate) count: u32,
    pub(crate) producer: Option<(ProducerId, u64)>,
    /// The number that it must get.
    pub(crate) due: Option<LogOffset>,
    pub(crate) until: Instant,
    pub(crate) cancellation: Cancellation,
    pub(crate) tell: oneshot::Sender<Told>,
    pub(crate) _room: Room,
}

/// What a submitter is told. Until it takes a failure, the queue knows that it has not seen it.
pub(crate) type Told = Result<Appended, Arc<Error>>;

/// What a batch takes of the queue until its outcome is known.
pub(crate) type Room = Arc<OwnedSemaphorePermit>;

pub(crate) struct Queue {
    waiting: Mutex<Waiting>,
    room: Arc<Semaphore>,
}

#[derive(Default)]
struct Waiting {
    batches: HashMap<StreamId, VecDeque<Submitted>>,
    failures: UnseenFailures,
}

impl Waiting {
    /// The outcome of a batch that was not written.
    fn failed(&mut self, batch: Submitted, error: Error) -> (Submitted, Told) {
        let why = self.failures.add(batch.producer, error);
        (batch, Err(why))
    }
}

impl Default for Queue {
    fn default() -> Self {
        let room = Arc::new(Semaphore::new((MOST_WAITING / UNIT) as usize));
        Queue { waiting: Mutex::default(), room }
    }
}

fn units(bytes: usize) -> u32 {
    (bytes as u64).div_ceil(UNIT).clamp(1, MOST_WAITING / UNIT) as u32
}

impl Queue {
    /// Room for so many bytes, if there is any.
    pub(crate) fn try_take(&self, bytes: usize) -> Result<Room> {
        let room = Arc::clone(&self.room).try_acquire_many_owned(units(bytes));
        room.map(Arc::new).map_err(|_| {
            let free = self.room.available_permits() as u64 * UNIT;
            LogError::QueueFull { queued_bytes: MOST_WAITING - free, limit: MOST_WAITING }.into()
        })
    }

    /// Waits for room.
    pub(crate) async fn take(&self, bytes: usize) -> Result<Room> {
        let room = Arc::clone(&self.room).acquire_many_owned(units(bytes)).await;
        room.map(Arc::new).map_err(|_| LogError::Closed.into())
    }

    /// Waits until nothing is on its way.
    pub(crate) async fn end(&self) {
        let all = self.room.acquire_many((MOST_WAITING / UNIT) as u32).await;
        self.room.close();
        drop(all);
    }

    /// Puts a batch at the end. True if nothing waited there, so that a round has to begin.
    fn add(&self, id: StreamId, batch: Submitted, address: &str) -> bool {
        let mut waiting = self.waiting.lock();
        waiting.failures.submitted(batch.producer);
        if let Some(why) = waiting.failures.refusal(batch.producer, address) {
            let refused = waiting.failed(batch, why);
            drop(waiting);
            tell(vec![refused]);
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
        group: Vec<Submitted>,
        error: &Error,
        address: &str,
    ) -> Vec<(Submitted, Told)> {
        let mut waiting = self.waiting.lock();
        waiting.failures.forget_seen();
        let mut failed: Vec<_> =
            group.into_iter().map(|batch| waiting.failed(batch, error.clone())).collect();
        let later = waiting.batches.get_mut(&id).map(mem::take).unwrap_or_default();
        for batch in later {
            match waiting.failures.refusal(batch.producer, address) {
                Some(why) => failed.push(waiting.failed(batch, why)),
                None => waiting.batches.entry(id).or_default().push_back(batch),
            }
        }
        failed
    }

    /// The batches that the next transaction writes. None: nothing waits, and whatever comes has to begin another round.
    fn next_group(&self, id: StreamId) -> Option<Vec<Submitted>> {
        let mut waiting = self.waiting.lock();
        let of_collection = waiting.batches.get_mut(&id)?;
        let (mut group, mut bytes) = (Vec::<Submitted>::new(), 0);
        while let Some(next) = of_collection.front() {
            bytes += next.records.len();
            let is_later = group.first().is_some_and(|first| next.until > first.until + SIMILAR);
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
}

impl Core {
    /// Puts a batch at the end of its collection's queue.
    pub(crate) fn submit(self: &Arc<Self>, id: StreamId, batch: Submitted) {
        if self.queue.add(id, batch, self.of(id).address()) {
            self.write(id);
        }
    }

    /// Writes what waits for a collection, one group after the other.
    fn write(self: &Arc<Self>, id: StreamId) {
        let core = Arc::clone(self);
        self.run(async move {
            let Some(group) = core.queue.next_group(id) else { return };
            let outcomes = core.commit(id, group).await;
            // The next group does not wait for wakers: one may wait for what is submitted to this collection.
            core.write(id);
            core.block(|| tell(outcomes));
        });
    }

    /// Writes batches in one transaction. Returns each that has an outcome now.
    async fn commit(&self, id: StreamId, group: Vec<Submitted>) -> Vec<(Submitted, Told)> {
        let until = group.iter().map(|batch| batch.until).min().unwrap_or_else(Instant::now);
        let database = self.of(id);
        if let Err(error) = self.check_history(id) {
            return self.queue.fail(id, group, &error.into(), database.address());
        }
        let known = self.known.collection(id);
        // A producer's sequence cannot replace the call number. It is not stored when a retry skips a cancelled batch, so
        // a delayed first attempt could still write that batch.
        let answer =
            database.once(|caller, number| append(id, &group, caller, number, known.next), until).await;
        let outcomes = match answer.and_then(|answer| answer.outcomes()) {
            Ok(outcomes) => match outcomes[..] {
                [Outcome::Lost(next)] => {
                    let found = Collection { next, ..Collection::default() };
                    self.known.note_loss(id, found);
                    let error = lost(id, known, found);
                    return self.queue.fail(id, group, &error.into(), database.address());
                }
                _ => outcomes,
            },
            Err(error) => return self.queue.fail(id, group, &error.into(), database.address()),
        };
        // Its commit has waited for the standbys. So all before it is there, too.
        let written = outcomes.iter().filter_map(|outcome| match outcome {
            Outcome::Done(first, count) => Some(first + count),
            _ => None,
        });
        if let Some(next) = written.max() {
            self.known.learn(id, Collection { next, ..Collection::default() });
        }
        let told = |(batch, outcome)| {
            let answer = appended(id, &batch, outcome).map_err(Arc::new);
            (batch, answer)
        };
        group.into_iter().zip(outcomes).map(told).collect()
    }
}

fn tell(outcomes: Vec<(Submitted, Told)>) {
    // All give back their room first: a waker may close the log, which waits for that.
    let outcomes: Vec<_> = outcomes.into_iter().map(|(batch, told)| (batch.tell, told)).collect();
    for (tell, told) in outcomes {
        // A waker that panics must not keep the others from their outcomes.
        let _ = catch_unwind(AssertUnwindSafe(|| tell.send(told)));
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
        offset.map(|offset| stored(offset.0)).to_sql(ty, out)
    }

    fn accepts(ty: &Type) -> bool {
        i64::accepts(ty)
    }

    to_sql_checked!();
}

fn append(id: StreamId, group: &[Submitted], caller: Uuid, number: i64, known_next: u64) -> Query {
    let records = group.iter().map(|batch| &batch.records[..]).collect::<Vec<_>>().concat();
    let sizes: Vec<_> = group.iter().map(|batch| batch.records.len() as i32).collect();
    let counts: Vec<_> = group.iter().map(|batch| batch.count as i32).collect();
    let (producers, sequences): (Vec<_>, Vec<_>) = group
        .iter()
        .map(|batch| {
            batch.producer.map(|(id, sequence)| (Uuid::from_bytes(*id.as_bytes()), ordered(sequence))).unzip()
        })
        .unzip();
    let due: Vec<_> = group
        .iter()
        .map(|batch| RequiredOffset { offset: batch.due, cancellation: batch.cancellation.clone() })
        .collect();
    let (bytes, (row_sizes, row_counts)) = (records.len() as u64, payload::rows(&records, ROW_BYTES));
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
            Box::new(due),
            Box::new(row_sizes),
            Box::new(row_counts),
            Box::new(stored(known_next)),
        ],
    );
    query.longer = Duration::from_secs(bytes / BYTES_PER_SECOND);
    query
}

/// What became of a batch.
fn appended(id: StreamId, batch: &Submitted, outcome: Outcome) -> Result<Appended> {
    match (outcome, batch.producer) {
        (Outcome::Done(first, count), _) if count == u64::from(batch.count) => {
            Ok(Appended::new(SeqId(first), LogOffset(first), batch.count))
        }
        (Outcome::Done(_, count), _) => Err(LogError::Invalid(format!(
            "a retry: expected the {count} records of the first try, found {}; nothing was written",
            batch.count
        ))
        .into()),
        (Outcome::Later(last), Some((producer, found))) => {
            Err(LogError::StaleSequence { producer, last: unordered(last), found }.into())
        }
        (Outcome::OtherCollection, Some((producer, number))) => Err(LogError::Invalid(format!(
            "producer {producer} submitted its batch {number} to another collection, a retry must go there: found {id}"
        ))
        .into()),
        (Outcome::Due(next), _) => {
            batch.cancellation.check()?;
            let expected = batch.due.unwrap_or_default();
            Err(LogError::Conflict { stream: id, expected, next: LogOffset(next) }.into())
        }
        (other, _) => Err(Error::Log(LogError::Invalid(format!(
            "collection {id}: expected an outcome of an append, found {other:?}"
        )))),
    }
}
