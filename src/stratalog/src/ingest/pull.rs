//! Pull-based consumption of a collection, which decodes what the hub reads.

use std::collections::VecDeque;
use std::time::Duration;
#[cfg(feature = "async")]
use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use super::{Error, LogRecord, Result};
use crate::record::decode_prefix;
use crate::{Record, SeqId, StreamName, hub};

/// A consumer that fetches batches from a collection on demand, created by [`Collection::pull`](super::Collection::pull).
///
/// It returns the existing records first and then waits for new ones. It keeps its log open. This is the counterpart of a
/// [stream's `Pull`](crate::Pull) for operation records, on any backend.
///
/// # Examples
///
/// ```
/// use stratalog::Start;
/// use stratalog::ingest::{Ingest, OperationRecord};
///
/// let packages = Ingest::ephemeral()?.collection("packages");
/// packages.append([OperationRecord::add("libc6")])?;
///
/// let mut pull = packages.pull(Start::cursor("indexer"))?;
/// # let is_running = || packages.cursor("indexer").backlog().is_ok_and(|records| records > 0);
/// while is_running() {
///     for entry in pull.next_batch(std::time::Duration::from_secs(1))? {
///         println!("{}", entry.record.id());
///     }
///     pull.acknowledge()?;
/// }
/// pull.save()?;
/// # Ok::<(), stratalog::ingest::Error>(())
/// ```
#[derive(Debug)]
pub struct Pull {
    raw: hub::Pull,
    decoder: Decoder,
}

impl Pull {
    pub(super) fn new(raw: hub::Pull, collection: StreamName) -> Self {
        let position = raw.seq_id();
        let decoder = Decoder { collection, records: VecDeque::new(), position, previous: position };
        Pull { raw, decoder }
    }

    /// Returns the next batch, waiting up to `timeout` for records, or indefinitely if it is `None`.
    ///
    /// The batch is empty if the timeout elapsed or the range is exhausted. Use [`is_finished`](Self::is_finished) to
    /// distinguish the two.
    ///
    /// # Errors
    /// Returns the errors of a [stream's `next_batch`](crate::Pull::next_batch). A record that cannot be decoded is
    /// reported as [`Error::NotARecord`] after the records that precede it, and the next call continues past it.
    /// The cursor passes it once you acknowledge a later record, or advance the cursor to the SeqId in the error.
    pub fn next_batch(&mut self, timeout: impl Into<Option<Duration>>) -> Result<Vec<LogRecord>> {
        self.decoder.previous = self.decoder.position;
        if self.decoder.records.is_empty() {
            self.decoder.records = self.raw.next_batch(timeout)?.into();
        }
        self.decoder.next_batch()
    }

    /// Marks the last batch as processed, so that the cursor may pass it.
    ///
    /// This saves the cursor if the consumer has caught up, and about every 100 ms while it is behind.
    ///
    /// Call this before you ask for the next batch, because it fails if an earlier batch has not been acknowledged. A
    /// [stream's `acknowledge`](crate::Pull::acknowledge) describes how to work on several batches at once.
    ///
    /// # Errors
    /// Returns the errors of a [stream's `acknowledge`](crate::Pull::acknowledge).
    pub fn acknowledge(&mut self) -> Result<()> {
        Ok(self.raw.acknowledge_batch(self.decoder.previous, self.decoder.position)?)
    }

    /// Saves the acknowledged position now, so that a stop repeats no acknowledged batch.
    ///
    /// This acknowledges nothing itself, so it is also correct after a batch has failed. It waits for a server for only
    /// three seconds, whatever the client's deadline.
    ///
    /// # Errors
    /// Returns the errors of [`acknowledge`](Self::acknowledge), except that an unacknowledged batch is not an error.
    pub fn save(&mut self) -> Result<()> {
        Ok(self.raw.save()?)
    }

    /// Waits until [`next_batch`](Self::next_batch) may have something new to return. Works with any executor.
    ///
    /// This does not read, so it never blocks and is cancel safe. Follow it with a call that has a zero timeout, on a
    /// thread that may block. `into_stream` does both, and needs the `async` feature.
    pub async fn readable(&mut self) {
        if self.decoder.records.is_empty() {
            self.raw.readable().await;
        }
    }

    /// Converts this consumer into a [`Stream`](futures_core::Stream) of batches. Requires the `async` feature.
    #[cfg(feature = "async")]
    pub fn into_stream(self) -> BatchStream {
        BatchStream { raw: self.raw.into_stream(), decoder: self.decoder }
    }

    /// Returns the SeqId of the last record returned, or the start position before the first batch.
    #[must_use]
    pub fn seq_id(&self) -> SeqId {
        self.decoder.position
    }

    /// Returns `true` once every record in the range has been returned.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.raw.is_finished() && self.decoder.records.is_empty()
    }
}

/// An asynchronous stream of a collection's batches, created by [`Pull::into_stream`]. Requires the `async` feature.
///
/// It behaves like a [stream's `BatchStream`](crate::BatchStream): it never blocks the executor, is cancel safe, and ends
/// after yielding an error, so that it never skips a record. That includes [`Error::NotARecord`].
#[cfg(feature = "async")]
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct BatchStream {
    raw: hub::BatchStream,
    decoder: Decoder,
}

#[cfg(feature = "async")]
impl BatchStream {
    /// Returns the SeqId of the last record yielded, or the start position before the first batch.
    #[must_use]
    pub fn seq_id(&self) -> SeqId {
        self.decoder.position
    }

    /// Marks the last batch as processed, and saves the cursor if that is due. See [`Pull::acknowledge`].
    ///
    /// Call this before you poll the stream again. A poll asks for the next batch, even if it yields none.
    ///
    /// If the future is dropped after its first poll, the batch stays acknowledged, and a later call saves it.
    ///
    /// # Errors
    /// Returns the errors of [`Pull::acknowledge`].
    pub async fn acknowledge(&mut self) -> Result<()> {
        Ok(self.raw.acknowledge_batch(self.decoder.previous, self.decoder.position).await?)
    }

    /// Saves the acknowledged position now, even if the stream has ended. See [`Pull::save`].
    ///
    /// # Errors
    /// Returns the errors of [`Pull::save`].
    pub async fn save(&mut self) -> Result<()> {
        Ok(self.raw.save().await?)
    }

    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Vec<LogRecord>>>> {
        self.decoder.previous = self.decoder.position;
        if self.decoder.records.is_empty() {
            let Some(records) = ready!(futures_core::Stream::poll_next(Pin::new(&mut self.raw), context))
            else {
                return Poll::Ready(None);
            };
            self.decoder.records = records?.into();
        }
        Poll::Ready(Some(self.decoder.next_batch()))
    }
}

#[cfg(feature = "async")]
impl futures_core::Stream for BatchStream {
    type Item = Result<Vec<LogRecord>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let batch = ready!(self.poll_batch(context));
        if !matches!(batch, Some(Ok(_))) {
            self.raw.end();
            self.decoder.records.clear();
        }
        Poll::Ready(batch)
    }
}

#[cfg(feature = "async")]
impl futures_core::FusedStream for BatchStream {
    fn is_terminated(&self) -> bool {
        self.raw.is_terminated() && self.decoder.records.is_empty()
    }
}

/// Splits a batch at the records that cannot be decoded.
#[derive(Debug)]
struct Decoder {
    collection: StreamName,
    /// The records that have been read but not returned.
    records: VecDeque<Record>,
    position: SeqId,
    /// The position at the last request for a batch. An acknowledgement covers only the records after it.
    previous: SeqId,
}

impl Decoder {
    /// Removes and returns the records before the first invalid one. If that comes first, it is removed and reported.
    fn next_batch(&mut self) -> Result<Vec<LogRecord>> {
        let result = decode_prefix(&self.collection, self.records.iter().cloned());
        self.records.drain(..result.as_ref().map_or(1, Vec::len));
        let batch = result.map_err(Error::NotARecord)?;
        self.position = batch.last().map_or(self.position, |last| last.seq_id);
        Ok(batch)
    }
}
