//! The client, subscribers and sample data that the test cases share.

use std::ops::{Deref, Range};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use stratalog::ingest::{Consume, Ingest, LogRecord, OperationRecord, PendingAppend};
use stratalog::internal::AppendOptions;
use stratalog::{
    Appended, ConsumeError, Cursor, LogOffset, Pull, PullOptions, PurgePoint, Result, SeqId, StreamId,
    SubscribeOptions, SubscriptionId, SubscriptionState, SubscriptionStatus,
};

use super::{Backend, TestResult};

/// A handle to the backend under test, with helpers that address collections by number.
#[derive(Clone)]
pub(super) struct Client {
    ingest: Ingest,
    interceptor: Option<Arc<dyn Interceptor>>,
    pub(super) has_global_order: bool,
    pub(super) loses_responses: bool,
    pub(super) timeout: Duration,
}

impl Deref for Client {
    type Target = Ingest;

    fn deref(&self) -> &Self::Target {
        &self.ingest
    }
}

macro_rules! intercepted {
    ($ingest:ident: $(fn $name:ident($($arg:ident: $type:ty),*) -> $output:ty = $call:expr;)*) => {
        /// Replaces methods of [`Ingest`], to verify that the suite detects faulty implementations.
        #[allow(missing_docs, clippy::missing_errors_doc)]
        pub trait Interceptor: Send + Sync {
            $(fn $name(&self, $($arg: $type),*) -> Result<$output>;)*
        }

        impl Client {
            $(pub(super) fn $name(&self, $($arg: $type),*) -> Result<$output> {
                let $ingest = &self.ingest;
                match &self.interceptor {
                    Some(interceptor) => interceptor.$name($($arg),*),
                    None => $call,
                }
            })*
        }
    };
}

intercepted! {
    ingest:
    fn submit_embedding(id: StreamId, record: &OperationRecord) -> SeqId = ingest.submit_embedding(id, record);
    fn submit_embeddings(id: StreamId, records: &[OperationRecord]) -> Vec<SeqId> =
        ingest.submit_embeddings(id, records);
    fn submit_with(id: StreamId, records: &[OperationRecord], options: &AppendOptions) -> Appended =
        ingest.collection(id).append((records, options));
    fn submit_async(id: StreamId, records: &[OperationRecord], options: &AppendOptions) -> PendingAppend =
        ingest.collection(id).submit((records, options));
    fn purge_log(id: StreamId) -> Option<PurgePoint> = ingest.purge_log(id);
    fn purge_upto(id: StreamId, seq_id: SeqId) -> PurgePoint = ingest.collection(id).purge(seq_id);
    fn delete_log(id: StreamId) -> () = ingest.delete_log(id);
    fn subscribe(id: StreamId, options: SubscribeOptions, consume: Consume) -> SubscriptionId =
        Ok(ingest.subscribe(id, options, consume)?.detach());
    fn unsubscribe(id: &SubscriptionId) -> () = ingest.unsubscribe(id);
    fn pull(id: StreamId, options: PullOptions) -> Pull<LogRecord> = ingest.collection(id).pull(options);
    fn advance_cursor(id: StreamId, name: &str, seq_id: SeqId) -> Cursor =
        ingest.collection(id).cursor(name).advance(seq_id);
    fn reset() -> () = ingest.reset();
    fn close() -> () = ingest.close();
}

impl Client {
    pub(super) fn new(backend: &dyn Backend) -> Client {
        Client {
            ingest: backend.ingest(),
            interceptor: backend.interceptor(),
            has_global_order: backend.has_global_order(),
            loses_responses: backend.loses_responses(),
            timeout: backend.timeout(),
        }
    }

    /// Restarts the backend and returns a new client, or `None` if the backend is not persistent.
    pub(super) fn restart(backend: &mut dyn Backend) -> Result<Option<Client>> {
        Ok(backend.restart()?.map(|ingest| Client { ingest, ..Client::new(backend) }))
    }

    /// Submits one batch of sample records to collection `n`.
    pub(super) fn submit(&self, n: u64, range: Range<u64>) -> Result<Vec<SeqId>> {
        self.submit_embeddings(collection(n), &records(range))
    }

    /// Submits the first `count` records of collection `n`. Returns their SeqIds, indexed by log offset.
    pub(super) fn fill(&self, n: u64, count: u64) -> Result<Vec<SeqId>> {
        Ok([vec![SeqId(0)], self.submit(n, 0..count)?].concat())
    }

    /// Returns the newest SeqId in the sequence that collection `n` uses.
    pub(super) fn newest(&self, n: u64) -> Result<SeqId> {
        Ok(if self.has_global_order {
            self.status()?.committed
        } else {
            self.collection(collection(n)).stats()?.last_seq_id
        })
    }

    /// Reads all of collection `n` through a subscription.
    pub(super) fn read(&self, n: u64) -> TestResult<Vec<LogRecord>> {
        self.read_after(n, SeqId(0))
    }

    /// Reads the records of collection `n` that follow `start`.
    pub(super) fn read_after(&self, n: u64, start: SeqId) -> TestResult<Vec<LogRecord>> {
        let newest = self.newest(n)?;
        if start >= newest {
            return Ok(Vec::new());
        }
        let mut subscriber = self.subscriber(n, SubscribeOptions::new().start(start).end(newest))?;
        self.wait_until_ended(&subscriber.id)?;
        Ok(subscriber.drain())
    }

    /// Subscribes to collection `n` with a callback that always succeeds.
    pub(super) fn subscriber(&self, n: u64, options: SubscribeOptions) -> Result<Subscriber> {
        self.subscriber_with(n, options, |_| Ok(()))
    }

    /// Subscribes to collection `n`, and reports each batch after `callback` has returned.
    pub(super) fn subscriber_with(
        &self,
        n: u64,
        options: SubscribeOptions,
        mut callback: impl FnMut(&[LogRecord]) -> ConsumeResult + Send + 'static,
    ) -> Result<Subscriber> {
        let (tx, rx) = mpsc::channel();
        let consume = move |records: &[LogRecord]| {
            let result = callback(records);
            let _ = tx.send(records.to_vec());
            result
        };
        let id = self.subscribe(collection(n), options, Box::new(consume))?;
        Ok(Subscriber { id, rx, buffer: Vec::new(), timeout: self.timeout })
    }

    /// Subscribes to collection 1. Each of the first `count` calls reports its batch and then runs `fault`.
    pub(super) fn faulty_subscriber(
        &self,
        options: SubscribeOptions,
        count: usize,
        fault: impl Fn() -> ConsumeResult + Send + 'static,
    ) -> Result<Subscriber> {
        let (tx, rx) = mpsc::channel();
        let mut calls = 0;
        let subscriber = self.subscriber_with(1, options, move |records| {
            let _ = tx.send(records.to_vec());
            calls += 1;
            if calls <= count { fault() } else { Ok(()) }
        })?;
        Ok(Subscriber { rx, ..subscriber })
    }

    /// Subscribes to collection 1. Each call blocks until the returned sender sends or is dropped.
    pub(super) fn blocking_subscriber(
        &self,
        options: SubscribeOptions,
    ) -> Result<(Subscriber, mpsc::Sender<()>)> {
        let (gate, rx) = mpsc::channel();
        // A test may keep the callback blocked for as long as the whole case is allowed to take.
        let timeout = 3 * self.timeout;
        let block = move || {
            let _ = rx.recv_timeout(timeout);
            Ok(())
        };
        Ok((self.faulty_subscriber(options, usize::MAX, block)?, gate))
    }

    /// Polls the status of a subscription until it satisfies `condition`.
    #[track_caller]
    pub(super) fn wait_for_status(
        &self,
        id: &SubscriptionId,
        condition: impl Fn(Option<&SubscriptionStatus>) -> bool,
    ) -> TestResult {
        let deadline = Instant::now() + self.timeout;
        loop {
            let status = self.subscription(id)?;
            if condition(status.as_ref()) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                crate::time_out(format_args!("with status {status:?}"));
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits until a subscription reaches the end of its range.
    #[track_caller]
    pub(super) fn wait_until_ended(&self, id: &SubscriptionId) -> TestResult {
        self.wait_for_status(id, |status| status.is_none_or(|s| s.state == SubscriptionState::Ended))
    }

    /// Waits until a subscription fails permanently.
    #[track_caller]
    pub(super) fn wait_until_stopped(&self, id: &SubscriptionId) -> TestResult {
        self.wait_for_status(id, |status| status.is_some_and(|s| s.state == SubscriptionState::Stopped))
    }

    /// Returns the position of a cursor of collection `n`.
    pub(super) fn cursor(&self, n: u64, name: &str) -> Result<Option<(SeqId, LogOffset)>> {
        let cursor = self.collection(collection(n)).cursors()?.into_iter().find(|cursor| cursor.name == name);
        Ok(cursor.map(|cursor| (cursor.seq_id, cursor.log_offset)))
    }

    /// Starts `task` on `count` threads at once, passing each its index.
    pub(super) fn spawn_threads<T: Send + 'static>(
        &self,
        count: u64,
        task: impl Fn(&Client, u64) -> T + Clone + Send + 'static,
    ) -> Threads<T> {
        let barrier = Arc::new(Barrier::new(count as usize));
        let start = |n| {
            let client = self.clone();
            let barrier = Arc::clone(&barrier);
            let task = task.clone();
            thread::spawn(move || {
                barrier.wait();
                task(&client, n)
            })
        };
        Threads((0..count).map(start).collect())
    }
}

pub(super) struct Threads<T>(Vec<thread::JoinHandle<T>>);

impl<T> Threads<T> {
    /// Waits for the threads and returns their results.
    pub(super) fn join(self) -> TestResult<Vec<T>> {
        self.0.into_iter().map(|thread| thread.join().map_err(|_| "a producer panicked".into())).collect()
    }
}

type ConsumeResult = Result<(), ConsumeError>;

/// Receives the batches that are passed to a subscription's callback.
#[derive(Debug)]
pub(super) struct Subscriber {
    pub(super) id: SubscriptionId,
    rx: mpsc::Receiver<Vec<LogRecord>>,
    buffer: Vec<LogRecord>,
    timeout: Duration,
}

impl Subscriber {
    /// Waits for the next batch.
    pub(super) fn next_batch(&mut self) -> TestResult<Vec<LogRecord>> {
        Ok(self.rx.recv_timeout(self.timeout).map_err(|error| format!("no batch was delivered: {error}"))?)
    }

    /// Waits for the next `count` records, regardless of batch boundaries.
    pub(super) fn take(&mut self, count: usize) -> TestResult<Vec<LogRecord>> {
        while self.buffer.len() < count {
            let batch = self.next_batch()?;
            self.buffer.extend(batch);
        }
        Ok(self.buffer.drain(..count).collect())
    }

    /// Takes the records that have been delivered so far, without waiting.
    pub(super) fn drain(&mut self) -> Vec<LogRecord> {
        self.buffer.drain(..).chain(self.rx.try_iter().flatten()).collect()
    }
}

pub(super) fn fail() -> ConsumeResult {
    Err("the index is full".into())
}

pub(super) fn fast_retries() -> SubscribeOptions {
    SubscribeOptions::new().initial_backoff(Duration::from_millis(1)).max_backoff(Duration::from_millis(5))
}

pub(super) fn collection(n: u64) -> StreamId {
    StreamId::from_u128(0xc011_0000_0000_4000_8000_0000_0000_0000 | u128::from(n))
}

/// Returns a record with the ID `id {n}`.
pub(super) fn record(n: u64) -> OperationRecord {
    OperationRecord::upsert(format!("id {n}")).embedding([n as f32, -0.5]).metadata_entry("n", n as i64)
}

pub(super) fn records(range: Range<u64>) -> Vec<OperationRecord> {
    range.map(record).collect()
}

pub(super) fn consecutive(first: SeqId, count: usize) -> Vec<SeqId> {
    (first.0..).take(count).map(SeqId).collect()
}

pub(super) fn assigned_seq_ids(appended: Appended) -> Vec<SeqId> {
    appended.seq_ids().collect()
}

pub(super) fn seq_ids(records: &[LogRecord]) -> Vec<SeqId> {
    records.iter().map(|record| record.seq_id).collect()
}

pub(super) fn ids(records: &[LogRecord]) -> Vec<String> {
    records.iter().map(|record| record.record.id().to_owned()).collect()
}
