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

/// Collects the time in milliseconds from each record's append to its delivery.
#[derive(Clone, Default)]
pub(crate) struct Sink(Arc<Mutex<Vec<f64>>>);

impl Sink {
    fn receive(&self, sent: f64) {
        self.0.lock().push((now() - sent) * 1e3);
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
    location: String,
    service: Option<(Replica, Runtime)>,
}

impl LogQueue {
    pub(crate) fn on_postgres(location: &str) -> Self {
        LogQueue {
            consumer: None,
            producer: support::open(location),
            location: location.into(),
            service: None,
        }
    }

    pub(crate) fn behind_service(location: &str) -> Result<Self> {
        let runtime = Runtime::new()?;
        let replica =
            runtime.block_on(async { Replica::start(location, support::start_sysdb().unwrap()).await });
        let producer = stratalog_client::connect(&format!("http://{}", replica.address))?;
        Ok(LogQueue {
            consumer: None,
            producer,
            location: location.into(),
            service: Some((replica, runtime)),
        })
    }
}

impl Queue for LogQueue {
    fn append(&self, _producer: usize, tenant: usize) -> Result<()> {
        let record = OperationRecord::add(now().to_string()).embedding([0.5; RECORD_BYTES / 4]);
        Ok(self.producer.submit_embedding(format!("tenant-{tenant}"), &record).map(drop)?)
    }

    fn consume(&mut self, round_trip: Duration, sink: Sink) -> Result<()> {
        let ingest = match &self.service {
            Some((replica, _)) => {
                stratalog_client::connect(&format!("http://{}", delayed(replica.address, round_trip)?))?
            }
            None => {
                ensure!(round_trip.is_zero(), "the proxy cannot delay a pool of connections");
                support::open(&self.location)
            }
        };
        let options = SubscribeOptions::from(Start::cursor("consumer")).purge(true);
        self.consumer = Some(ingest.subscribe_all(options, move |_, entries| {
            for entry in entries {
                sink.receive(entry.record.id().parse()?);
            }
            Ok(())
        })?);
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

fn delayed(server: SocketAddr, round_trip: Duration) -> Result<SocketAddr> {
    Ok(if round_trip.is_zero() { server } else { proxy::start(server, round_trip)? })
}
