//! The queues of [`Workload::Ingest`](crate::Workload::Ingest), and its implementation for stratalog.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Result, ensure};
use stratalog::ingest::{Embedding, Ingest, Metadata, OperationRecord};
use stratalog::{Start, SubscribeOptions, Subscription};

use crate::measurement::{Measurement, TimedLoop};

const COLLECTION: &str = "packages";

/// Receives each record of a queue, fully decoded.
pub type Consumer = Box<dyn FnMut(OperationRecord) + Send>;

/// Creates a queue in an existing directory, and starts its consumer.
pub type OpenQueueFn = fn(&Path, Consumer) -> Result<Box<dyn IngestQueue>>;

/// A durable queue with one consumer, which saves its position durably after each delivery and removes what it has passed.
pub trait IngestQueue: Sync {
    /// Appends one atomic batch, and blocks until it is durable.
    fn submit(&self, records: &[OperationRecord]) -> Result<()>;

    /// Blocks until the consumer has processed everything that was submitted.
    fn drain(&self) -> Result<()>;

    /// Stops the consumer, and shuts the queue down cleanly.
    fn close(self: Box<Self>) -> Result<()>;
}

/// Submits records to a queue, and checks that its consumer receives them.
pub(crate) struct Pipeline {
    queue: Box<dyn IngestQueue>,
    records: &'static [OperationRecord],
    consumed: Arc<AtomicUsize>,
}

impl Pipeline {
    pub(crate) fn open(open: OpenQueueFn, dir: &Path, records: &'static [OperationRecord]) -> Result<Self> {
        let consumed = Arc::new(AtomicUsize::new(0));
        let total = Arc::clone(&consumed);
        let consumer = move |record| _ = total.fetch_add(size(&black_box(record)), Ordering::Relaxed);
        Ok(Self { queue: open(dir, Box::new(consumer))?, records, consumed })
    }

    /// Measures the time until the consumer has processed all that the producers submit during `timed_loop`.
    pub(crate) fn measure(
        &self,
        timed_loop: TimedLoop<'_>,
        producers: usize,
        batch_records: usize,
    ) -> Result<Measurement> {
        let usable = self.records.len() / batch_records * batch_records;
        ensure!(usable > 0, "there are too few records for a batch of {batch_records}");
        let records = &self.records[..usable];
        let producer = |_| Ok(|first: usize| self.queue.submit(&records[first % usable..][..batch_records]));
        let measurement = timed_loop.produce(producers, batch_records, producer, || self.queue.drain())?;
        let indexes = measurement.appended.iter().cloned().flatten();
        let submitted: usize = indexes.map(|index| size(&records[index % usable])).sum();
        let consumed = self.consumed.swap(0, Ordering::Relaxed);
        ensure!(consumed == submitted, "the consumer received a size of {consumed} instead of {submitted}");
        Ok(measurement)
    }

    pub(crate) fn close(self) -> Result<()> {
        self.queue.close()
    }
}

/// Returns a number that changes if a record or one of its fields is lost, and that costs the consumer almost nothing.
fn size(record: &OperationRecord) -> usize {
    record.id.len()
        + record.embedding.as_ref().map_or(0, Embedding::dimensions)
        + record.document.as_ref().map_or(0, String::len)
        + record.metadata.as_ref().map_or(0, Metadata::len)
}

/// A collection with default options.
pub(crate) struct LogQueue {
    ingest: Ingest,
    subscription: Subscription,
}

impl LogQueue {
    pub(crate) fn open(dir: &Path, mut consumer: Consumer) -> Result<Box<dyn IngestQueue>> {
        let ingest = Ingest::open(dir)?;
        let options = SubscribeOptions::new().start(Start::cursor("consumer")).purge(true);
        let subscription = ingest.subscribe(COLLECTION, options, move |entries| {
            entries.iter().for_each(|entry| consumer(entry.record.to_record()));
            Ok(())
        })?;
        Ok(Box::new(Self { ingest, subscription }))
    }
}

impl IngestQueue for LogQueue {
    fn submit(&self, records: &[OperationRecord]) -> Result<()> {
        self.ingest.submit_embeddings(COLLECTION, records)?;
        Ok(())
    }

    fn drain(&self) -> Result<()> {
        let newest = self.ingest.collection(COLLECTION).stats()?.newest_seq_id;
        self.subscription.wait_for(newest, None)?;
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.ingest.close()?)
    }
}
