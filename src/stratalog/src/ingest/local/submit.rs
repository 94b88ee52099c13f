//! Records on their way into the log.

use std::time::Duration;

use super::LocalIngest;
use super::written::Written;
use crate::batch::Batch;
use crate::error::{self, Error as LogError};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::ingest::contract::Producer;
use crate::ingest::error::{Error, Result};
use crate::ingest::pending::PendingSubmit;
use crate::ingest::submit_options::{Condition, SubmitOptions};
use crate::log::cancellation::Cancellation;
use crate::log::{AppendOptions, Appended, PurgePoint};
use crate::sync::Instant;

/// How long a conditional submit competes with other writers before it reports a conflict.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(30);

impl Producer for LocalIngest {
    fn submit_batch(&self, collection: StreamId, batch: &Batch, options: &SubmitOptions) -> Result<Appended> {
        if self.is_nothing(batch)? {
            return Ok(Appended::EMPTY);
        }
        let append = |options: &AppendOptions| self.hub.append_with(collection, batch, options);
        same_count(self.append_under(collection, options, append)?, batch.len())
    }

    fn submit_batch_async(
        &self,
        collection: StreamId,
        batch: &Batch,
        options: &SubmitOptions,
    ) -> Result<PendingSubmit> {
        if self.is_nothing(batch)? {
            return Ok(PendingSubmit::new(std::future::ready(Ok(Appended::EMPTY))));
        }
        let submit = |options: &AppendOptions| self.hub.submit_with(collection, batch, options);
        let (pending, count) = (self.append_under(collection, options, submit)?, batch.len());
        Ok(PendingSubmit::new(async move { same_count(pending.await?, count) }))
    }

    fn max_batch_size(&self) -> usize {
        self.log().options().max_batch_records as usize
    }

    fn max_batch_bytes(&self) -> u64 {
        self.log().options().max_batch_bytes
    }

    fn purge_log(&self, collection: StreamId) -> Result<Option<PurgePoint>> {
        Ok(self.log().purge_consumed(collection)?)
    }

    fn purge_upto(&self, collection: StreamId, seq_id: SeqId) -> Result<PurgePoint> {
        Ok(self.log().purge(collection, seq_id)?)
    }

    fn fork_log(&self, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
        Ok(self.log().fork(source, target, from)?)
    }

    fn continue_log(&self, collection: StreamId, next: LogOffset) -> Result<()> {
        Ok(self.log().continue_stream_at(collection, next)?)
    }

    fn delete_log(&self, collection: StreamId) -> Result<()> {
        Ok(self.log().delete_stream(collection)?)
    }
}

impl LocalIngest {
    /// Whether there is nothing to write, in a batch that may be written.
    fn is_nothing(&self, batch: &Batch) -> Result<bool> {
        self.check_open()?;
        let (size, limit) = (batch.len(), self.max_batch_size());
        if size > limit {
            return Err(Error::BatchSize { size: size as u64, limit: limit as u64 });
        }
        Ok(batch.is_empty())
    }

    /// Has `append` append, under the options of the log that these options come to.
    fn append_under<T>(
        &self,
        collection: StreamId,
        options: &SubmitOptions,
        append: impl Fn(&AppendOptions) -> error::Result<T>,
    ) -> Result<T> {
        let append = |options: &AppendOptions| Cancellation::check_current().and_then(|()| append(options));
        let mut of_log = AppendOptions::new();
        if let Some((producer, sequence)) = options.producer {
            of_log = of_log.producer(producer, sequence);
        }
        if options.fail_if_full {
            of_log = of_log.fail_if_full();
        }
        match &options.condition {
            None => Ok(append(&of_log)?),
            Some(Condition::NextOffset(next)) => Ok(append(&of_log.first_log_offset(*next))?),
            Some(Condition::NoneWritten { ids, since }) => {
                let refused = match self.append_if_none_written(collection, ids, *since, &of_log, append) {
                    Err(refused) if options.producer.is_some() => refused,
                    outcome => return outcome,
                };
                // The record found may be the batch's own first try. No record gets log_offset 0, so
                // this finds that first try or writes nothing.
                match append(&of_log.first_log_offset(LogOffset(0))) {
                    Err(LogError::Conflict { .. }) => Err(refused),
                    retried => Ok(retried?),
                }
            }
        }
    }

    /// Looks at everything after `since`, and appends if nothing came after what it has looked at.
    fn append_if_none_written<T>(
        &self,
        collection: StreamId,
        ids: &[String],
        since: LogOffset,
        options: &AppendOptions,
        append: impl Fn(&AppendOptions) -> error::Result<T>,
    ) -> Result<T> {
        let mut written = Written::since(self.log(), collection, ids, since)?;
        let deadline = Instant::now() + CONTENTION_TIMEOUT;
        loop {
            let seen = written.look()?;
            match append(&options.first_log_offset(seen.next())) {
                Err(LogError::Conflict { .. }) if Instant::now() < deadline => written.wait()?,
                outcome => return Ok(outcome?),
            }
        }
    }
}

/// The numbers of a batch; of a retry, those of the first try, which must have had as many records.
fn same_count(appended: Appended, submitted: usize) -> Result<Appended> {
    if appended.count as usize != submitted {
        return Err(LogError::Invalid(format!(
            "a retry: expected the {} records of the first try, found {submitted}; nothing was written",
            appended.count
        ))
        .into());
    }
    Ok(appended)
}
