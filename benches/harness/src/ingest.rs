//! The queues of [`Workload::Ingest`](crate::Workload::Ingest), and its implementation for stratalog.

use std::collections::HashMap;
use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use stratalog::ingest::{
    Embedding, Ingest, IngestOptions, LogRecord, Metadata, OperationRecord, Subscriptions,
};
use stratalog::storage::DiskStorage;
use stratalog::{Options, SeqId, Start, StreamName, SubscribeOptions, Subscription};
use testkit::wrapped::{SlowSyncs, WrappedStorage};

use crate::engine::EngineInfo;
use crate::measurement::{Measurement, TimedLoop};

/// The approximate size of a real record.
pub const RECORD_BYTES: usize = 2048;

/// A log with default options reaches its first recycled file after 21 MiB of small segments and three of 64 MiB.
pub(crate) const WARM_UP_BYTES: u64 = 224 << 20;
const MAX_WARM_UP_BATCH_RECORDS: usize = 500;
/// A warm-up waits for the consumer after this many records, because a backlog would delay the reuse of files.
const MAX_WARM_UP_BACKLOG: usize = 16_000;

/// The surroundings of a queue. The default is one collection and no added time.
#[derive(Debug, Clone, Copy)]
pub struct QueueConfig {
    /// Number of collections.
    pub collections: usize,
    /// The time that is added to each sync, as on a network volume.
    pub sync_delay: Duration,
    /// The time that the consumer waits for its sink in each delivery.
    pub sink_delay: Duration,
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self { collections: 1, sync_delay: Duration::ZERO, sink_delay: Duration::ZERO }
    }
}

/// Receives the records of a queue, fully decoded.
#[derive(Debug, Default)]
pub struct Consumer {
    sink_delay: Duration,
    /// The total [`size`] of the received records.
    consumed: AtomicUsize,
    /// The sequence number of each received record, and the time of its arrival.
    arrivals: Mutex<Vec<(u64, Instant)>>,
}

impl Consumer {
    /// Receives one delivery of records with their sequence numbers, and passes on the first error among them.
    pub fn receive(&self, records: impl Iterator<Item = Result<(u64, OperationRecord)>>) -> Result<()> {
        let mut arrivals = Vec::new();
        for record in records {
            let (seq_id, record) = record?;
            self.consumed.fetch_add(size(&black_box(record)), Ordering::Relaxed);
            arrivals.push((seq_id, Instant::now()));
        }
        self.arrivals.lock().extend(arrivals);
        thread::sleep(self.sink_delay);
        Ok(())
    }
}

/// Creates a queue in an existing directory, and starts its consumer.
pub type OpenQueueFn = fn(&Path, QueueConfig, Arc<Consumer>) -> Result<Box<dyn IngestQueue>>;

/// Returns the name of the collection with the given zero-based index.
pub fn collection_name(index: usize) -> String {
    format!("tenant-{index}")
}

/// A durable queue with one consumer, which saves its position durably and removes what it has passed.
pub trait IngestQueue: Sync {
    /// Appends one atomic batch to the collection with the given index, and blocks until it is durable. Returns the
    /// sequence number of its last record, which is unique among all collections.
    fn submit(&self, collection: usize, records: &'static [OperationRecord]) -> Result<u64>;

    /// Blocks until the consumer has processed everything that was submitted.
    fn drain(&self) -> Result<()>;

    /// Stops the consumer, and shuts the queue down cleanly.
    fn close(self: Box<Self>) -> Result<()>;
}

/// Submits records to a queue, and checks that its consumer receives them. Methods pass on the queue's errors.
pub struct Pipeline {
    queue: Box<dyn IngestQueue>,
    records: &'static [OperationRecord],
    collections: usize,
    /// The total [`size`] of the submitted records.
    submitted: AtomicUsize,
    consumer: Arc<Consumer>,
}

impl Pipeline {
    /// Creates the queue of an engine in `dir`. Its input is an endless repetition of `records`.
    pub fn open(
        info: &EngineInfo,
        dir: &Path,
        records: &'static [OperationRecord],
        config: QueueConfig,
    ) -> Result<Self> {
        let open = info.open_queue.context("this engine is not a queue")?;
        let consumer = Arc::new(Consumer { sink_delay: config.sink_delay, ..Consumer::default() });
        let queue = open(dir, config, Arc::clone(&consumer))?;
        Ok(Self { queue, records, collections: config.collections, submitted: AtomicUsize::new(0), consumer })
    }

    /// Divides the input into batches of `batch_records`, and submits the one with the given `number`. Returns the sequence
    /// number of its last record.
    pub fn submit(&self, collection: usize, number: usize, batch_records: usize) -> Result<u64> {
        let batches = self.records.len() / batch_records;
        ensure!(batches > 0, "there are too few records for a batch of {batch_records}");
        let batch = &self.records[number % batches * batch_records..][..batch_records];
        self.submitted.fetch_add(batch.iter().map(size).sum(), Ordering::Relaxed);
        self.queue.submit(collection, batch)
    }

    /// Waits for the consumer, and fails unless it has received exactly what was submitted.
    pub fn drain(&self) -> Result<()> {
        self.queue.drain()?;
        let submitted = self.submitted.load(Ordering::Relaxed);
        let consumed = self.consumer.consumed.load(Ordering::Relaxed);
        ensure!(consumed == submitted, "the consumer received a size of {consumed} instead of {submitted}");
        Ok(())
    }

    /// Passes `records` records through the queue, in batches that are large but still reach every collection.
    pub(crate) fn warm_up(&self, records: usize) -> Result<()> {
        let batch_records =
            (records / self.collections).min(self.records.len()).clamp(1, MAX_WARM_UP_BATCH_RECORDS);
        for (number, first) in (0..records).step_by(batch_records).enumerate() {
            self.submit(number % self.collections, number, batch_records.min(records - first))?;
            if (number + 1).is_multiple_of(MAX_WARM_UP_BACKLOG / batch_records) {
                self.drain()?;
            }
        }
        self.drain()
    }

    /// Measures the time until the consumer has processed all that the producers submit during `timed_loop`, the share
    /// that it has received by the time they stop, and the delay from the start of each submit until it has the whole batch.
    pub(crate) fn measure(
        &self,
        timed_loop: TimedLoop<'_>,
        producers: usize,
        batch_records: usize,
    ) -> Result<Measurement> {
        self.consumer.arrivals.lock().clear();
        let starts = &Mutex::new(Vec::new());
        let producer = |id| {
            let mut rng = fastrand::Rng::with_seed(id as u64);
            Ok(move |first| {
                let start = Instant::now();
                let seq_id =
                    self.submit(rng.usize(..self.collections), first / batch_records, batch_records)?;
                starts.lock().push((seq_id, start));
                Ok(())
            })
        };
        let mut consumed = None;
        let mut measurement = timed_loop.produce(producers, batch_records, producer, || {
            consumed = Some(self.consumer.arrivals.lock().len());
            self.drain()
        })?;
        measurement.consumed = consumed;
        let arrivals: HashMap<_, _> = self.consumer.arrivals.lock().drain(..).collect();
        for (seq_id, start) in starts.lock().drain(..) {
            let arrival =
                arrivals.get(&seq_id).with_context(|| format!("record {seq_id} was not delivered"))?;
            measurement.record_delivery_delay(*arrival - start)?;
        }
        Ok(measurement)
    }

    /// Shuts the queue down cleanly.
    pub fn close(self) -> Result<()> {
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

/// Collections whose consumer has a cursor and purges.
pub(crate) struct LogQueue {
    ingest: Ingest,
    names: Vec<StreamName>,
    subscriber: Subscriber,
}

enum Subscriber {
    One(Subscription),
    All(Subscriptions),
}

impl LogQueue {
    pub(crate) fn open(
        dir: &Path,
        config: QueueConfig,
        consumer: Arc<Consumer>,
        options: Options,
    ) -> Result<Box<dyn IngestQueue>> {
        let options = IngestOptions::new().log(options);
        let ingest = if config.sync_delay.is_zero() {
            options.open(dir)?
        } else {
            let disk = Arc::new(DiskStorage::existing(dir)?);
            options.open_storage(Arc::new(WrappedStorage::new(disk, SlowSyncs(config.sync_delay))))?
        };
        let names: Vec<_> = (0..config.collections).map(collection_name).map(StreamName::from).collect();
        let options = SubscribeOptions::new().start(Start::cursor("consumer")).purge(true);
        let consume = move |entries: &[LogRecord]| {
            Ok(consumer
                .receive(entries.iter().map(|entry| Ok((entry.seq_id.0, entry.record.to_record()))))?)
        };
        let subscriber = match names.as_slice() {
            [name] => Subscriber::One(ingest.subscribe(name, options, consume)?),
            _ => Subscriber::All(ingest.subscribe_all(options, move |_, entries| consume(entries))?),
        };
        Ok(Box::new(Self { ingest, names, subscriber }))
    }
}

impl IngestQueue for LogQueue {
    fn submit(&self, collection: usize, records: &'static [OperationRecord]) -> Result<u64> {
        let seq_ids = self.ingest.submit_embeddings(&self.names[collection], records)?;
        Ok(seq_ids.last().context("the batch is empty")?.0)
    }

    fn drain(&self) -> Result<()> {
        for name in &self.names {
            let newest = self.ingest.collection(name).stats()?.last_seq_id;
            // It is an error to wait for a collection that has never had a record.
            if newest == SeqId(0) {
                continue;
            }
            match &self.subscriber {
                Subscriber::One(subscription) => subscription.wait_for(newest, None)?,
                Subscriber::All(subscriptions) => subscriptions.wait_for(name, newest, None)?,
            };
        }
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.ingest.close()?)
    }
}
