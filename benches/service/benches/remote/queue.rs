//! The queues under test, and the sink of their consumers.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use stratalog::ingest::{Ingest, OperationRecord, Subscriptions};
use stratalog::{Start, SubscribeOptions};
use tokio::runtime::Runtime;

use crate::proxy;
use crate::redis::Redis;
use crate::server::{Client as _, Process, TIMEOUT};
use crate::support::{self, Replica};

/// The number of threads that append.
pub(crate) const PRODUCERS: usize = 16;
pub(crate) const RECORD_BYTES: usize = 1536;

/// Returns the time in seconds. Each record carries the time of its append.
fn now() -> f64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_secs_f64()
}

/// Returns a record whose ID is the current time.
pub(crate) fn record() -> OperationRecord {
    OperationRecord::add(now().to_string()).embedding([0.5; RECORD_BYTES / 4])
}

/// Appends the batches 0, 1, 2 and so on while `admit` accepts their number, and returns how many it has appended.
/// `append` receives the numbers of the producer and of the batch.
pub(crate) fn produce(
    producers: usize,
    append: impl Fn(usize, usize) -> Result<()> + Sync,
    admit: impl Fn(usize) -> bool + Sync,
) -> Result<usize> {
    let run = |producer: usize| -> Result<usize> {
        let numbers = (producer..).step_by(producers).take_while(|number| admit(*number));
        numbers.map(|number| append(producer, number).map(|()| 1)).sum()
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..producers).map(|producer| scope.spawn(move || run(producer))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    })
}

/// Collects the time in milliseconds from each record's append to its delivery.
#[derive(Clone, Default)]
pub(crate) struct Sink(Arc<Mutex<Vec<f64>>>);

impl Sink {
    fn receive(&self, sent: f64) {
        self.0.lock().push((now() - sent) * 1e3);
    }

    /// Receives the records of all collections, saves their cursors and purges.
    pub(crate) fn subscribe(&self, ingest: &Ingest) -> Result<Subscriptions> {
        let sink = self.clone();
        let options = SubscribeOptions::from(Start::cursor("consumer")).purge(true);
        Ok(ingest.subscribe_all(options, move |_, entries| {
            for entry in entries {
                sink.receive(entry.record.id().parse()?);
            }
            Ok(())
        })?)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// Waits for exactly `count` records, and takes their delays.
    pub(crate) fn take(&self, count: usize) -> Result<Vec<f64>> {
        let deadline = Instant::now() + TIMEOUT;
        while self.len() < count && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
        ensure!(self.len() == count, "{} of {count} records were delivered", self.len());
        Ok(std::mem::take(&mut self.0.lock()))
    }
}

/// A durable queue for many tenants.
pub(crate) trait Queue: Sync {
    /// Appends one record on behalf of one of the [`PRODUCERS`], and waits until it is durable.
    fn append(&self, producer: usize, tenant: usize) -> Result<()>;

    /// Connects a consumer, which saves its position and removes what it has consumed, until the queue is dropped.
    fn consume(&mut self, round_trip: Duration, sink: Sink) -> Result<()>;
}

/// A log with a collection for each tenant.
pub(crate) struct LogQueue {
    consumer: Option<Subscriptions>,
    producer: Ingest,
    replica: Replica,
    _runtime: Runtime,
}

impl LogQueue {
    pub(crate) fn behind_service(location: &str) -> Result<Self> {
        let runtime = Runtime::new()?;
        let replica =
            runtime.block_on(async { Replica::start(location, support::start_sysdb().unwrap()).await });
        let producer = stratalog_client::connect(&format!("http://{}", replica.address))?;
        Ok(LogQueue { consumer: None, producer, replica, _runtime: runtime })
    }
}

impl Queue for LogQueue {
    fn append(&self, _producer: usize, tenant: usize) -> Result<()> {
        Ok(self.producer.submit_embedding(format!("tenant-{tenant}"), &record()).map(drop)?)
    }

    fn consume(&mut self, round_trip: Duration, sink: Sink) -> Result<()> {
        let address = delayed(self.replica.address, round_trip)?;
        self.consumer = Some(sink.subscribe(&stratalog_client::connect(&format!("http://{address}"))?)?);
        Ok(())
    }
}

/// One Redis stream for all tenants.
pub(crate) struct RedisQueue {
    producers: Vec<Redis>,
    address: SocketAddr,
    _server: Process,
}

impl RedisQueue {
    pub(crate) fn start(dir: &std::path::Path) -> Result<Self> {
        let (server, address) = Redis::start_server(dir)?;
        let producers = (0..PRODUCERS).map(|_| Redis::connect(&address)).collect::<Result<_>>()?;
        Ok(RedisQueue { producers, address: address.parse()?, _server: server })
    }
}

impl Queue for RedisQueue {
    fn append(&self, producer: usize, _tenant: usize) -> Result<()> {
        let mut record = [7; RECORD_BYTES];
        record[..8].copy_from_slice(&now().to_le_bytes());
        self.producers[producer].append(&[&record])
    }

    fn consume(&mut self, round_trip: Duration, sink: Sink) -> Result<()> {
        let redis = Redis::connect(&delayed(self.address, round_trip)?.to_string())?;
        redis.create_group()?;
        let mut receive = move |record: &[u8]| {
            if let Some(sent) = record.first_chunk() {
                sink.receive(f64::from_le_bytes(*sent));
            }
        };
        thread::spawn(move || while redis.consume(&mut receive).is_ok() {});
        Ok(())
    }
}

/// Returns an address that reaches `server` with an additional `round_trip`.
pub(crate) fn delayed(server: SocketAddr, round_trip: Duration) -> Result<SocketAddr> {
    Ok(if round_trip.is_zero() { server } else { proxy::start(server, round_trip)? })
}
