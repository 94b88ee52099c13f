//! Records on their way into the log, and what is dropped.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use stratalog::ingest::{
    Cancellation, Condition, Error, PendingSubmit, Producer, RecordView, Result, SubmitOptions,
};
use stratalog::{
    Appended, Batch, Error as LogError, LogOffset, ProducerId, PurgePoint, Record, SeqId, StreamId,
};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::append::{Room, Submitted, Told};
use crate::backend::{Core, PostgresIngest};
use crate::payload;

/// As a log of this process has it, by default.
const MAX_BATCH_BYTES: u64 = 64 << 20;

/// Records that are looked at together for their ids, and their bytes.
const LOOK_RECORDS: usize = 10_000;
const LOOK_BYTES: u64 = 4 << 20;

impl Producer for PostgresIngest {
    fn submit_batch(&self, collection: StreamId, batch: &Batch, options: &SubmitOptions) -> Result<Appended> {
        let append = || self.begin(collection, batch, options)?.wait();
        self.0.core.block(|| self.0.subscriptions.append(collection, append))
    }

    fn submit_batch_async(
        &self,
        collection: StreamId,
        batch: &Batch,
        options: &SubmitOptions,
    ) -> Result<PendingSubmit> {
        let (pending, ingest) = (self.begin(collection, batch, options)?, self.clone());
        Ok(PendingSubmit::new(async move {
            let appended = pending.await?;
            if let Some(last) = appended.last_seq_id() {
                ingest.0.subscriptions.deliver(collection, last);
            }
            Ok(appended)
        }))
    }

    fn max_batch_size(&self) -> usize {
        self.0.options.max_batch_records
    }

    fn max_batch_bytes(&self) -> u64 {
        MAX_BATCH_BYTES
    }

    fn purge_log(&self, collection: StreamId) -> Result<Option<PurgePoint>> {
        self.0.core.wait(move |core| async move { Ok(core.purge(collection, None).await?) })
    }

    fn purge_upto(&self, collection: StreamId, seq_id: SeqId) -> Result<PurgePoint> {
        let purged =
            self.0.core.wait(move |core| async move { core.purge(collection, Some(seq_id)).await })?;
        Ok(purged.unwrap_or(PurgePoint::new(SeqId(0), LogOffset(0))))
    }

    fn fork_log(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
        self.0.core.wait(move |core| async move { Ok(core.fork(source, target, from).await?) })
    }

    fn continue_log(&self, collection: StreamId, next: LogOffset) -> Result<()> {
        self.0.core.wait(move |core| async move { Ok(core.continue_at(collection, next).await?) })
    }

    fn delete_log(&self, collection: StreamId) -> Result<()> {
        self.0.core.wait(move |core| async move { Ok(core.delete(collection).await?) })
    }
}

/// A batch that can be submitted again.
#[derive(Clone)]
struct Prepared {
    records: Bytes,
    count: u32,
    producer: Option<(ProducerId, u64)>,
    until: Instant,
    cancellation: Cancellation,
    room: Room,
}

impl PostgresIngest {
    /// Hands a batch over. It has its place among those of its collection when this returns.
    fn begin(&self, collection: StreamId, batch: &Batch, options: &SubmitOptions) -> Result<PendingSubmit> {
        let core = &self.0.core;
        core.check_open()?;
        if batch.is_empty() {
            return Ok(PendingSubmit::new(std::future::ready(Ok(Appended::default()))));
        }
        let (size, limit) = (batch.len() as u64, self.max_batch_size() as u64);
        if size > limit {
            return Err(Error::BatchSize { size, limit });
        }
        let (size, limit) = (batch.frame_bytes() as u64, MAX_BATCH_BYTES);
        if size > limit {
            return Err(LogError::Limit { resource: stratalog::Resource::BatchBytes, size, limit }.into());
        }
        let (records, until) = (payload::encode(batch), core.deadline());
        let bytes = records.len();
        let room = match core.queue.try_take(bytes) {
            Err(full) if options.fails_if_full() => return Err(full),
            Err(_) => core.wait(move |core| async move { core.queue.take(bytes).await })?,
            room => room?,
        };
        let producer = options.chosen_producer();
        let batch = Prepared {
            records: records.into(),
            count: batch.len() as u32,
            producer,
            until,
            cancellation: Cancellation::current(),
            room,
        };
        let due = match options.chosen_condition() {
            None => None,
            Some(Condition::NextOffset(next)) => Some(*next),
            Some(Condition::NoneWritten { ids, since }) => {
                // It has its place once it is written: those that are submitted next must not overtake it.
                let (ids, since) = (ids.iter().cloned().collect(), *since);
                let appended = core.wait(move |core| async move {
                    core.append_if_none_written(collection, batch, ids, since).await
                })?;
                return Ok(PendingSubmit::new(std::future::ready(Ok(appended))));
            }
            Some(_) => {
                let text = "condition: expected one that this backend knows, found a newer one";
                return Err(LogError::Invalid(text.to_owned()).into());
            }
        };
        Ok(PendingSubmit::new(seen(core.append(collection, batch, due))))
    }
}

/// The outcome. From then on the queue takes a failure for seen.
async fn seen(told: oneshot::Receiver<Told>) -> Result<Appended> {
    let told = told.await.map_err(|_| LogError::Closed)?;
    told.map_err(|why| Error::clone(&why))
}

impl Core {
    fn append(
        self: &Arc<Self>,
        id: StreamId,
        batch: Prepared,
        due: Option<LogOffset>,
    ) -> oneshot::Receiver<Told> {
        let (tell, told) = oneshot::channel();
        let Prepared { records, count, producer, until, cancellation, room } = batch;
        self.submit(id, Submitted { records, count, producer, due, until, cancellation, tell, _room: room });
        told
    }

    /// Looks at everything after `since`, and appends if nothing came after what it has looked at.
    async fn append_if_none_written(
        self: &Arc<Self>,
        id: StreamId,
        batch: Prepared,
        ids: HashSet<String>,
        since: LogOffset,
    ) -> Result<Appended> {
        let append = async |due| seen(self.append(id, batch.clone(), Some(due))).await;
        let newest = self.collection(id).await?.newest();
        if since.0 > newest {
            let expected = format!("a log_offset up to {newest}, the newest of collection {id}");
            let found = since.to_string();
            return Err(LogError::out_of_range("since", expected, found).into());
        }
        let (mut seen, mut found) = (since, None);
        let refused = loop {
            let records = match self.records(id, seen.0 + 1, LOOK_RECORDS, LOOK_BYTES).await {
                Ok(records) => records,
                Err(error) => break error.into(),
            };
            if let Some(last) = records.last() {
                (seen, found) = (last.log_offset, written(&records, &ids)?.or(found));
                continue;
            }
            if let Some(found) = found.take() {
                break found;
            }
            match append(seen.next()).await {
                Err(Error::Log(LogError::Conflict { .. })) => {}
                outcome => return outcome,
            }
        };
        if batch.producer.is_none() {
            return Err(refused);
        }
        // The record found may be the batch's own first try. No record gets log_offset 0, so this finds that first try or
        // writes nothing.
        match append(LogOffset(0)).await {
            Err(Error::Log(LogError::Conflict { .. })) => Err(refused),
            retried => retried,
        }
    }
}

/// The newest record that has one of the ids.
fn written(records: &[Record], ids: &HashSet<String>) -> Result<Option<Error>> {
    let mut found = None;
    for record in records {
        let view = RecordView::decode(record.payload.clone()).map_err(|error| {
            LogError::Invalid(format!(
                "none written since: expected operation records in collection {}, found at log_offset {} another record: \
                 {error}",
                record.stream, record.log_offset
            ))
        })?;
        if ids.contains(view.id()) {
            found = Some(Error::IdConflict {
                stream: record.stream,
                id: view.id().to_owned(),
                log_offset: record.log_offset,
                seq_id: record.seq_id,
            });
        }
    }
    Ok(found)
}
