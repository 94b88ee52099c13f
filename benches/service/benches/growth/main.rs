//! Measures common calls of the library and the service against the number of segments, streams, cursors and
//! producers. The log is buffered, so that syncs do not hide the growth. [`idle`] measures the service against the
//! number of idle collections.

#![allow(clippy::unwrap_used)]

mod consumer;
mod idle;
#[path = "../support/mod.rs"]
mod support;

use std::cell::LazyCell;
use std::hint::black_box;
use std::time::Duration;

use criterion::Criterion;
use stratalog::ingest::{IngestOptions, OperationRecord};
use stratalog::{Batch, Durability, Log, LogOffset, Options, ProducerId, Record, SeqId, Stream};
use stratalog_bench::log::stream;
use stratalog_proto::chroma::log_service_client::LogServiceClient;
use stratalog_proto::chroma::{self, PullLogsRequest, PushLogsRequest, ScoutLogsRequest};
use stratalog_service::{Config, Server};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tonic::transport::Channel;

type Call = fn(&Fixture);

/// The writes come last, because they add segments.
const CALLS: &[(&str, Call)] = &[
    ("record_by_seq_id", |f| keep(f.log.record(f.middle.seq_id).unwrap())),
    ("record_by_offset", |f| keep(f.busy.record(f.middle.log_offset).unwrap())),
    ("newest_by_offset", |f| keep(f.busy.record(f.newest.log_offset).unwrap())),
    ("last_record", |f| keep(f.busy.last_record().unwrap())),
    ("read_from_seq_id", |f| keep(f.busy.read(f.middle.seq_id..).unwrap().next())),
    ("read_from_offset", |f| keep(f.busy.read_offsets(f.middle.log_offset..).unwrap().next())),
    ("read_rare_stream", |f| keep(f.rare.read(..).unwrap().count())),
    ("find_time", |f| keep(f.busy.first_log_offset_since(f.middle.unix_micros).unwrap())),
    ("next_offset", |f| keep(f.busy.next_log_offset())),
    ("size", |f| keep(f.log.size_bytes().unwrap())),
    ("list_page", |f| {
        let ingest = IngestOptions::new().wrap(f.log.clone()).unwrap();
        keep(ingest.admin().list_collections(None, 100).unwrap());
    }),
    ("stats", |f| keep(f.log.stats())),
    ("backlog", |f| keep(f.busy.cursor("0").backlog())),
    ("scout_logs", Fixture::scout),
    ("pull_logs", |f| f.pull(&f.busy, f.middle.log_offset, 1)),
    ("pull_rare_logs", |f| f.pull(&f.rare, LogOffset(1), 2)),
    ("push_logs", Fixture::push),
    ("append", |f| keep(f.append())),
    ("append_and_purge", |f| keep(f.queue.purge(f.append()).unwrap())),
    ("append_and_advance", |f| keep(f.busy.cursor("0").advance(f.append()).unwrap())),
    ("append_idempotent", |f| {
        let producer = ProducerId::from_u128(0);
        f.queue
            .append(f.batch.clone().producer(producer, f.log.last_sequence(producer).unwrap().unwrap() + 1))
            .unwrap();
    }),
];

fn keep<T>(result: T) {
    black_box(result);
}

struct Fixture {
    client: LogServiceClient<Channel>,
    runtime: Runtime,
    log: Log,
    /// Has records in every segment, and all the cursors.
    busy: Stream,
    /// Has a record at the start and one in the middle.
    rare: Stream,
    queue: Stream,
    middle: Record,
    newest: Record,
    batch: Batch,
    _dir: TempDir,
}

impl Fixture {
    fn new(dimension: &str, size: u64) -> Self {
        let count = |name| if name == dimension { size } else { 1 };
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let options = Options::new().durability(Durability::Buffered(None)).compact_in_background(None);
        let log = options.clone().segment_bytes(64 << 10).open(dir.path()).unwrap();
        let mut payload = Vec::new();
        OperationRecord::delete("id").encode_into(&mut payload).unwrap();
        let batch = Batch::one(&payload);
        let records = 10 * count("segments");
        for n in 0..records {
            if n % (records / 2) == 0 {
                log.stream(stream(1)).append(&batch).unwrap();
            }
            log.stream(stream(0)).append(&batch).unwrap();
            log.stream(stream(3)).append([[0; 5_800]]).unwrap();
        }
        log.close().unwrap();

        // Small segments would slow down the writes, and be merged if the limit were much higher.
        let log = options.segment_bytes(4 << 20).open(dir.path()).unwrap();
        let [busy, rare, queue] = [0, 1, 2].map(|index| log.stream(stream(index)));
        (0..count("streams")).for_each(|n| keep(log.stream(stream(4 + n)).append(&batch).unwrap()));
        (0..count("cursors")).for_each(|n| keep(busy.cursor(n.to_string()).advance(SeqId(0)).unwrap()));
        for n in 0..count("producers") {
            queue.append(batch.clone().producer(ProducerId::from_u128(n.into()), 1)).unwrap();
        }
        busy.append(&batch).unwrap();
        log.checkpoint().unwrap();
        log.run_maintenance().unwrap();
        let [middle, newest] =
            [records / 2, records + 1].map(|n| busy.record(LogOffset(n)).unwrap().unwrap());

        let runtime = Runtime::new().unwrap();
        let mut config = Config::default();
        (config.listen, config.directory) = (([127, 0, 0, 1], 0).into(), dir.path().into());
        config.chroma_sysdb = Some(runtime.block_on(async { support::start_sysdb() }).unwrap().to_string());
        let server =
            runtime.block_on(Server::bind(IngestOptions::new().wrap(log.clone()).unwrap(), config)).unwrap();
        let url = format!("http://{}", server.address());
        runtime.spawn(server.run(std::future::pending()));
        let client = runtime.block_on(LogServiceClient::connect(url)).unwrap();
        Fixture { client, runtime, log, busy, rare, queue, middle, newest, batch, _dir: dir }
    }

    fn append(&self) -> SeqId {
        self.queue.append(&self.batch).unwrap().first_seq_id
    }

    fn scout(&self) {
        let request =
            ScoutLogsRequest { collection_id: self.busy.id().to_string(), database_name: "default".into() };
        self.runtime.block_on(self.client.clone().scout_logs(request)).unwrap();
    }

    fn pull(&self, stream: &Stream, first: LogOffset, batch_size: i32) {
        let request = PullLogsRequest {
            collection_id: stream.id().to_string(),
            start_from_offset: first.0 as i64,
            batch_size,
            end_timestamp: i64::MAX,
            database_name: "default".into(),
        };
        self.runtime.block_on(self.client.clone().pull_logs(request)).unwrap();
    }

    fn push(&self) {
        let request = PushLogsRequest {
            collection_id: self.busy.id().to_string(),
            records: vec![chroma::OperationRecord { id: "id".into(), ..Default::default() }],
            database_name: "default".into(),
            ..Default::default()
        };
        self.runtime.block_on(self.client.clone().push_logs(request)).unwrap();
    }
}

fn main() {
    support::serve_if_replica();
    consumer::measure_if_consumer();
    let is_bench = std::env::args().any(|arg| arg == "--bench");
    // These take minutes and are not criterion's benchmarks, so they run only if they are named.
    if !is_bench || std::env::args().any(|arg| arg == "idle") {
        Runtime::new().unwrap().block_on(idle::run(is_bench));
    }
    if !is_bench || std::env::args().any(|arg| arg == "consumer") {
        Runtime::new().unwrap().block_on(consumer::run(is_bench));
    }
    let mut criterion = Criterion::default()
        .sample_size(10)
        .nresamples(2_000)
        .warm_up_time(Duration::from_millis(30))
        .measurement_time(Duration::from_millis(150))
        .configure_from_args();
    let mut group = criterion.benchmark_group("growth");
    let sizes: &[u64] = if is_bench { &[1, 30, 1_000] } else { &[2] };
    for dimension in ["segments", "streams", "cursors", "producers"] {
        let fixture = |size| (size, LazyCell::new(move || Fixture::new(dimension, size)));
        let fixtures: Vec<_> = sizes.iter().copied().map(fixture).collect();
        for (name, call) in CALLS {
            for (size, fixture) in &fixtures {
                group.bench_function(format!("{name}/{dimension}={size}"), |b| {
                    let fixture = &**fixture;
                    b.iter(|| call(fixture));
                });
            }
        }
    }
    group.finish();
    criterion.final_summary();
}
