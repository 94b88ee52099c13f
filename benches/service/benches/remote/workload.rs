//! The workloads on PostgreSQL.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use stratalog::StreamId;
use stratalog::ingest::Ingest;
use stratalog_proto::chroma::{OperationRecord, PushLogsRequest, Vector};
use tokio::runtime::Runtime;

use crate::outbox;
use crate::queue::{RECORD_BYTES, Sink, delayed, produce, record};
use crate::support::{self, Replica, median};

/// The time that a consumer gets to save the cursors of its start. Its polls can be a second apart until then.
const PAUSE: Duration = Duration::from_secs(2);

/// The way in which records reach the database.
#[derive(Clone, Copy, PartialEq)]
enum Route {
    Outbox,
    Direct,
    Service,
    /// The native client appends to collections that belong to Chroma.
    ServiceById,
    PushLogs,
}

/// Where a consumer of all tenants connects. Without a service, it has its own connections to the database.
#[derive(Clone, Copy, PartialEq)]
enum Consumer {
    SameReplica,
    SecondReplica,
}

#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    route: Route,
    producers: usize,
    tenants: usize,
    batch_records: usize,
    consumer: Option<Consumer>,
    /// The delay that is added to each round trip to the database.
    round_trip: Duration,
    /// The interval between two batches of all producers together, or zero for full speed.
    period: Duration,
}

const DIRECT: Workload = Workload {
    name: "direct",
    route: Route::Direct,
    producers: 64,
    tenants: 1_000,
    batch_records: 1,
    consumer: None,
    round_trip: Duration::ZERO,
    period: Duration::ZERO,
};
const SERVICE: Workload = Workload { name: "service", route: Route::Service, ..DIRECT };
const CONSUMER: Workload =
    Workload { name: "service-consumer", consumer: Some(Consumer::SameReplica), ..SERVICE };
const REPLICAS: Workload = Workload { consumer: Some(Consumer::SecondReplica), ..SERVICE };
const DISTANT: Workload =
    Workload { name: "distant", producers: 2, tenants: 20, round_trip: Duration::from_millis(4), ..DIRECT };

pub(crate) const ALL: &[Workload] = &[
    Workload { name: "outbox", route: Route::Outbox, ..DIRECT },
    DIRECT,
    Workload { name: "direct-consumer", route: Route::Direct, ..CONSUMER },
    SERVICE,
    CONSUMER,
    Workload { name: "push", route: Route::PushLogs, tenants: 200, ..DIRECT },
    Workload { name: "service-by-id", route: Route::ServiceById, tenants: 200, ..DIRECT },
    Workload { name: "second-replica", batch_records: 10, ..REPLICAS },
    Workload { name: "one-producer", producers: 1, tenants: 1, ..DIRECT },
    Workload { name: "one-tenant", route: Route::Direct, producers: 16, tenants: 1, ..CONSUMER },
    Workload { name: "one-tenant-service", producers: 16, tenants: 1, ..CONSUMER },
    Workload { name: "batches", producers: 16, tenants: 100, batch_records: 100, ..DIRECT },
    DISTANT,
    Workload { name: "distant-push", route: Route::PushLogs, ..DISTANT },
    Workload { name: "poll", tenants: 10_000, period: Duration::from_millis(5), ..REPLICAS },
];

pub(crate) fn find(name: &str) -> Result<Workload, String> {
    let names = || Vec::from_iter(ALL.iter().map(|workload| workload.name)).join(", ");
    let found = ALL.iter().find(|workload| workload.name == name);
    found.copied().ok_or_else(|| format!("expected one of {}", names()))
}

impl Workload {
    /// Runs one round on a new log, and returns the records per second. With a consumer, also returns the share that it
    /// has received when the producers stop, and its median delay in milliseconds.
    pub(crate) fn run(&self, duration: Duration) -> Result<Vec<f64>> {
        let schema = format!("remote_{}", std::process::id());
        let location = support::postgres_log(&schema).context("run under src/postgres/cluster --one")?;
        let runtime = Runtime::new()?;
        let values = match self.route {
            Route::Outbox => vec![outbox::rate(self.producers, self.tenants, duration)?],
            _ => self.measure(&runtime, &self.distant(&location)?, duration)?,
        };
        // The next round must not pay for the vacuum and the writes that this one has caused.
        let admin = runtime.block_on(outbox::connect())?;
        runtime.block_on(admin.batch_execute(&format!("drop schema if exists {schema} cascade")))?;
        runtime.block_on(admin.batch_execute("checkpoint"))?;
        Ok(values)
    }

    /// Returns an address of the same log with this workload's round trip.
    fn distant(&self, location: &str) -> Result<String> {
        let host = location.split(['@', '/']).nth(3).context("the database's address has no host")?;
        let server = host.parse().context("the database must be a single node")?;
        Ok(location.replace(host, &delayed(server, self.round_trip)?.to_string()))
    }

    fn measure(&self, runtime: &Runtime, location: &str, duration: Duration) -> Result<Vec<f64>> {
        let has_chroma = matches!(self.route, Route::ServiceById | Route::PushLogs);
        let sysdb = runtime.block_on(async { has_chroma.then(support::start_sysdb).transpose() })?;
        let start_replica = || runtime.block_on(Replica::start(location, sysdb));
        let first = (self.route != Route::Direct).then(start_replica);
        let second = (self.consumer == Some(Consumer::SecondReplica)).then(start_replica);
        let connect = |replica: Option<&Replica>| match replica {
            Some(replica) => stratalog_client::connect(&format!("http://{}", replica.address)),
            None => Ok(support::open(location)),
        };
        let producer = connect(first.as_ref())?;
        let append = |_, number| self.append(runtime, &producer, first.as_ref(), number % self.tenants);
        let warm_up = produce(self.producers, append, |number| number < self.tenants.max(self.producers))?;
        if self.consumer.is_none() {
            return Ok(vec![self.load(append, duration)?.1]);
        }

        let sink = Sink::default();
        let consumer = connect(second.as_ref().or(first.as_ref()))?;
        let _subscriptions = sink.subscribe(&consumer)?;
        sink.take(warm_up * self.batch_records)?;
        thread::sleep(PAUSE);
        let (count, rate) = self.load(append, duration)?;
        let share = sink.len() as f64 / count as f64;
        Ok(vec![rate, share, median(sink.take(count)?)])
    }

    /// Runs the producers. Returns the number of records, and the records per second.
    fn load(
        &self,
        append: impl Fn(usize, usize) -> Result<()> + Sync,
        duration: Duration,
    ) -> Result<(usize, f64)> {
        let start = Instant::now();
        let batches = produce(self.producers, append, |number| {
            thread::sleep((self.period * number as u32).min(duration).saturating_sub(start.elapsed()));
            start.elapsed() < duration
        })?;
        let count = batches * self.batch_records;
        Ok((count, count as f64 / start.elapsed().as_secs_f64()))
    }

    fn append(
        &self,
        runtime: &Runtime,
        ingest: &Ingest,
        replica: Option<&Replica>,
        tenant: usize,
    ) -> Result<()> {
        let records = || vec![record(); self.batch_records];
        let id = StreamId::from_u128(tenant as u128 + 1);
        match (self.route, replica) {
            (Route::PushLogs, Some(replica)) => {
                runtime.block_on(replica.client.clone().push_logs(self.push_request(id)))?;
            }
            (Route::ServiceById, _) => drop(ingest.submit_embeddings(id, &records())?),
            _ => drop(ingest.submit_embeddings(format!("tenant-{tenant}"), &records())?),
        }
        Ok(())
    }

    fn push_request(&self, id: StreamId) -> PushLogsRequest {
        let vector =
            Vector { dimension: RECORD_BYTES as i32 / 4, vector: vec![7; RECORD_BYTES].into(), encoding: 0 };
        let record =
            OperationRecord { id: "id".to_owned(), vector: Some(vector), ..OperationRecord::default() };
        PushLogsRequest {
            collection_id: id.to_string(),
            records: vec![record; self.batch_records],
            database_name: "default".to_owned(),
            ..PushLogsRequest::default()
        }
    }
}
