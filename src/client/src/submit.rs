//! Records on their way to the service, and what is dropped.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use stratalog::ingest::{Condition, Error, PendingSubmit, Producer, Result, SubmitOptions};
use stratalog::{Appended, Batch as Records, Error as LogError, LogOffset, PurgePoint, SeqId, StreamId};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::calls::{Repeated, Spawned};
use crate::pipe::{Batch, Numbered};
use crate::remote::RemoteIngest;
use crate::room::Place;
use stratalog_proto::v1::{self, submit_request};

impl Producer for RemoteIngest {
    fn submit_batch(
        &self,
        collection: StreamId,
        batch: &Records,
        options: &SubmitOptions,
    ) -> Result<Appended> {
        let inner = &self.0;
        inner.subscriptions.append(collection, || match self.send(collection, batch, options)? {
            Some((sent, _)) => {
                sent.wait().inspect(|appended| inner.feed.known.appended(collection, appended))
            }
            None => Ok(Appended::default()),
        })
    }

    fn submit_batch_async(
        &self,
        collection: StreamId,
        batch: &Records,
        options: &SubmitOptions,
    ) -> Result<PendingSubmit> {
        let Some((sent, place)) = self.send(collection, batch, options)? else {
            return Ok(PendingSubmit::new(std::future::ready(Ok(Appended::default()))));
        };
        let (client, sent) = (self.clone(), sent.apart(&self.0.calls, place));
        Ok(PendingSubmit::new(async move {
            let appended = sent.outcome().await?;
            client.0.feed.known.appended(collection, &appended);
            if let Some(last) = appended.last_seq_id() {
                client.0.subscriptions.deliver(collection, last);
            }
            Ok(appended)
        }))
    }

    fn max_batch_size(&self) -> usize {
        self.0.max_batch_records
    }

    fn max_batch_bytes(&self) -> u64 {
        self.0.max_batch_bytes
    }

    fn purge_log(&self, collection: StreamId) -> Result<Option<PurgePoint>> {
        self.purge(collection, SeqId(0))
    }

    fn purge_upto(&self, collection: StreamId, seq_id: SeqId) -> Result<PurgePoint> {
        if seq_id == SeqId(0) {
            let purged = self.0.feed.look(collection, false)?.0.purged;
            return Ok(purged.unwrap_or(PurgePoint::new(SeqId(0), LogOffset(0))));
        }
        Ok(self.purge(collection, seq_id)?.unwrap_or(PurgePoint::new(seq_id, LogOffset(0))))
    }

    fn fork_log(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
        let (source, target) = (source.to_string(), target.to_string());
        let message = v1::ForkRequest { source, target, from_log_offset: from.0 };
        let forked = self.0.calls.call(Repeated::Harmful, message, |mut client, request| async move {
            client.fork(request).await
        })?;
        Ok(LogOffset(forked.log_offset))
    }

    fn continue_log(&self, collection: StreamId, next: LogOffset) -> Result<()> {
        let message = v1::ContinueRequest { collection: collection.to_string(), next_log_offset: next.0 };
        self.0
            .calls
            .call(Repeated::Harmless, message, |mut client, request| async move {
                client.r#continue(request).await
            })
            .map(drop)
    }

    fn delete_log(&self, collection: StreamId) -> Result<()> {
        let message = v1::DeleteRequest { collection: collection.to_string() };
        self.0
            .calls
            .call(
                Repeated::Harmful,
                message,
                |mut client, request| async move { client.delete(request).await },
            )
            .map(drop)
    }
}

impl RemoteIngest {
    fn purge(&self, collection: StreamId, upto: SeqId) -> Result<Option<PurgePoint>> {
        let message = v1::PurgeRequest { collection: collection.to_string(), upto_seq_id: upto.0 };
        let purged = self.0.calls.call(Repeated::Harmless, message, |mut client, request| async move {
            client.purge(request).await
        })?;
        Ok(purged.purged.map(Into::into))
    }

    /// Sends a batch. `None` for an empty one. No close ends the client before the place is given back.
    fn send(
        &self,
        collection: StreamId,
        batch: &Records,
        options: &SubmitOptions,
    ) -> Result<Option<(Spawned<Appended>, Arc<Place>)>> {
        let inner = &self.0;
        inner.calls.check_open()?;
        inner.calls.history.check()?;
        if batch.is_empty() {
            return Ok(None);
        }
        let deadline = Instant::now() + inner.calls.deadline;
        self.check_size(batch)?;
        let records = payloads(batch);
        let bytes = records.iter().map(Bytes::len).sum();
        let condition = options.chosen_condition().map(condition).transpose()?;
        let place = Arc::new(inner.room.take(bytes, options.fails_if_full(), &inner.calls, deadline)?);
        let producer = match options.chosen_producer() {
            Some((id, sequence)) => Numbered::Callers(id, sequence),
            None => Numbered::Own(inner.producers.take()),
        };
        let request = v1::SubmitRequest {
            collection: collection.to_string(),
            records,
            producer: Some(producer.on_the_wire()),
            condition,
            fail_if_full: options.fails_if_full(),
            // Reserves space for the size check. The remaining time is filled in when the batch is sent.
            timeout_ms: Some(u32::MAX),
            ..Default::default()
        };
        let (size, limit) = (request.encoded_len() as u64, inner.max_message_bytes);
        if size > limit {
            return Err(LogError::Limit { resource: stratalog::Resource::BatchBytes, size, limit }.into());
        }
        let (tell, told) = oneshot::channel();
        let batch = Batch {
            request,
            waiting: Some((tell, Arc::clone(&place))),
            producer,
            deadline,
            may_have_arrived: false,
            is_repeated: false,
        };
        inner.pipe.submit(&inner.calls, batch)?;
        let (address, why) = (inner.calls.address.clone(), "the client was closed".to_owned());
        Ok(Some((
            Spawned { told, lost: stratalog::ingest::Error::OutcomeUnknown { address, reason: why }.into() },
            place,
        )))
    }

    fn check_size(&self, batch: &Records) -> Result<()> {
        let (size, limit) = (batch.len(), self.0.max_batch_records);
        if size > limit {
            return Err(Error::BatchSize { size: size as u64, limit: limit as u64 });
        }
        let (size, limit) = (batch.frame_bytes() as u64, self.0.max_batch_bytes);
        if size > limit {
            return Err(LogError::Limit { resource: stratalog::Resource::BatchBytes, size, limit }.into());
        }
        Ok(())
    }
}

/// The records, in one piece of memory.
fn payloads(batch: &Records) -> Vec<Bytes> {
    let mut bytes = BytesMut::with_capacity(batch.iter().map(<[u8]>::len).sum());
    let payload = |record: &[u8]| {
        bytes.extend_from_slice(record);
        bytes.split().freeze()
    };
    batch.iter().map(payload).collect()
}

fn condition(condition: &Condition) -> Result<submit_request::Condition> {
    match condition {
        Condition::NextOffset(next) => Ok(submit_request::Condition::NextLogOffset(next.0)),
        Condition::NoneWritten { ids, since } => {
            Ok(submit_request::Condition::NoneWritten(v1::NoneWritten { ids: ids.clone(), since: since.0 }))
        }
        _ => {
            Err(LogError::Invalid("condition: expected one that this client knows, found a newer one".into())
                .into())
        }
    }
}
