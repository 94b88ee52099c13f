//! Measures the service's overhead by running each workload on an embedded log, and then over loopback
//! through Chroma's API and through the stratalog client.
//!
//! ```text
//! cargo bench -p stratalog-service
//! ```
//!
//! Results are medians of five interleaved rounds. Set `DIR=/mnt/disk` to measure another disk, and pass a
//! filter such as `-- read` to select workloads.
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;
use std::time::{Duration, Instant};

use stratalog::ingest::{Ingest, LogRecord, OperationRecord, Producer};
use stratalog::{LogOffset, StreamId};
use stratalog_service::chroma::log_service_client::LogServiceClient;
use stratalog_service::chroma::{
    self, GetAllCollectionInfoToCompactRequest, PullLogsRequest, PushLogsRequest, ScoutLogsRequest, Vector,
};
use stratalog_service::{COMPACTION_CURSOR, Config, Server};
use tokio::runtime::Runtime;
use tonic::transport::Channel;

const ROUNDS: usize = 5;
const PRODUCERS: usize = 64;
const COLLECTION: StreamId = StreamId::from_u128(1);
const ROUND_DURATION: Duration = Duration::from_secs(1);
/// The number of 2 KiB records in each read.
const READ_RECORDS: u64 = 1_000;

type Client = LogServiceClient<Channel>;
/// A name, a unit, and a function that measures the embedded log, Chroma's API and the stratalog client.
type Workload<'a> = (&'a str, &'a str, &'a dyn Fn() -> [f64; 3]);

fn main() {
    // `cargo test --benches` does not pass `--bench`, and only needs a smoke test.
    let (rounds, duration) = if std::env::args().any(|argument| argument == "--bench") {
        (ROUNDS, ROUND_DURATION)
    } else {
        (1, Duration::from_millis(20))
    };
    let parent = std::env::var_os("DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let directory = tempfile::tempdir_in(parent).unwrap();
    let runtime = Runtime::new().unwrap();
    let ingest = Ingest::open(directory.path()).unwrap();
    let (address, client, remote, shutdown_tx) = serve(&runtime, &ingest);

    let latency = || {
        [
            median(latencies(duration, || submit(&ingest))),
            median(latencies(duration, || runtime.block_on(push(client.clone())))),
            median(latencies(duration, || submit(&remote))),
        ]
    };
    let throughput = || {
        [
            submit_throughput(duration, &ingest),
            runtime.block_on(push_throughput(duration, &client)),
            submit_throughput(duration, &remote),
        ]
    };
    let reads = || {
        [
            read_throughput(duration, || read_local(&ingest)),
            read_throughput(duration, || runtime.block_on(pull(client.clone()))),
            read_throughput(duration, || read_remote(&remote)),
        ]
    };
    let workloads: [Workload<'_>; 3] = [
        ("one record of 2 KiB, median", "µs", &latency),
        ("64 producers, one record each", "records/s", &throughput),
        ("1,000 records of 2 KiB read", "MB/s", &reads),
    ];
    (0..READ_RECORDS).for_each(|_| submit(&ingest));
    let mut samples: [[Vec<f64>; 3]; 3] = Default::default();
    for _ in 0..rounds {
        for ((.., measure), samples) in
            workloads.iter().zip(&mut samples).filter(|((name, ..), _)| is_selected(name))
        {
            samples.iter_mut().zip(measure()).for_each(|(series, sample)| series.push(sample));
        }
    }
    println!("{:<32} {:>10} {:>16} {:>16}", "", "log", "chroma", "stratalog client");
    for ((name, unit, _), samples) in
        workloads.into_iter().zip(samples).filter(|((name, ..), _)| is_selected(name))
    {
        let [log, chroma, native] = samples.map(median);
        let [chroma, native] = [chroma, native].map(|value| format!("{value:>9.0} ({:.2})", value / log));
        println!("{name:<32} {log:>10.0} {chroma} {native}  {unit}");
    }
    let scout_client = runtime.block_on(LogServiceClient::connect(address)).unwrap();
    if is_selected("scout") {
        bench_scout(duration, &runtime, &client, &scout_client);
    }
    if is_selected("collections") {
        bench_dirty_collections(if rounds == 1 { 1_000 } else { 100_000 }, &runtime, &ingest, &client);
    }
    drop(shutdown_tx);
}

/// Returns whether `name` matches a command-line filter, or no filter was given.
fn is_selected(name: &str) -> bool {
    let mut filters = std::env::args().skip(1).filter(|pattern| !pattern.starts_with("--")).peekable();
    filters.peek().is_none() || filters.any(|pattern| name.contains(&pattern))
}

fn serve(runtime: &Runtime, ingest: &Ingest) -> (String, Client, Ingest, tokio::sync::oneshot::Sender<()>) {
    let mut config = Config::default();
    config.listen.set_port(0);
    config.limits.max_uncompacted_records = i64::MAX as u64;
    let server = runtime.block_on(Server::bind(ingest.clone(), config)).unwrap();
    let address = format!("http://{}", server.address());
    let (shutdown_tx, shutdown_rx) = tokio::sync::oneshot::channel();
    runtime.spawn(server.run(async move { drop(shutdown_rx.await) }));
    let remote = stratalog_client::connect(&address).unwrap();
    let client = runtime.block_on(LogServiceClient::connect(address.clone())).unwrap();
    (address, client.max_decoding_message_size(usize::MAX), remote, shutdown_tx)
}

fn submit(ingest: &Ingest) {
    let record = OperationRecord::upsert("a").embedding(vec![0.5f32; 512]);
    ingest.submit_embedding(COLLECTION, &record).unwrap();
}

async fn push(mut client: Client) {
    let record = chroma::OperationRecord {
        id: "a".into(),
        vector: Some(Vector { dimension: 512, vector: vec![1; 2_048].into(), encoding: 0 }),
        metadata: None,
        operation: 2,
    };
    let request = PushLogsRequest {
        collection_id: COLLECTION.to_string(),
        records: vec![record],
        database_name: "default".into(),
        ..Default::default()
    };
    client.push_logs(request).await.unwrap();
}

/// Runs `call` repeatedly for `duration` and returns its latencies in microseconds.
fn latencies(duration: Duration, call: impl Fn()) -> Vec<f64> {
    let (start, mut latencies) = (Instant::now(), Vec::new());
    while start.elapsed() < duration {
        let call_start = Instant::now();
        call();
        latencies.push(call_start.elapsed().as_secs_f64() * 1e6);
    }
    latencies
}

fn submit_throughput(duration: Duration, ingest: &Ingest) -> f64 {
    let count: usize = std::thread::scope(|scope| {
        let producers: Vec<_> =
            (0..PRODUCERS).map(|_| scope.spawn(|| latencies(duration, || submit(ingest)).len())).collect();
        producers.into_iter().map(|producer| producer.join().unwrap()).sum()
    });
    count as f64 / duration.as_secs_f64()
}

async fn push_throughput(duration: Duration, client: &Client) -> f64 {
    let producers: Vec<_> = (0..PRODUCERS)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move {
                let (start, mut count) = (Instant::now(), 0);
                while start.elapsed() < duration {
                    push(client.clone()).await;
                    count += 1;
                }
                count
            })
        })
        .collect();
    let mut count = 0;
    for producer in producers {
        count += producer.await.unwrap();
    }
    f64::from(count) / duration.as_secs_f64()
}

/// Returns the read throughput in MB/s of embedding data.
fn read_throughput(duration: Duration, read: impl Fn()) -> f64 {
    READ_RECORDS as f64 * 2_048.0 / median(latencies(duration, read))
}

fn read_local(ingest: &Ingest) {
    let records =
        ingest.log().unwrap().stream_reader(COLLECTION, LogOffset(1)..=LogOffset(READ_RECORDS)).unwrap();
    assert!(embedding_bytes(records.map(|record| LogRecord::decode(record.unwrap()).unwrap())) > 0);
}

fn read_remote(ingest: &Ingest) {
    let records = ingest.read_log(COLLECTION, LogOffset(1), READ_RECORDS as usize, u64::MAX).unwrap();
    assert!(embedding_bytes(records.into_iter()) > 0);
}

fn embedding_bytes(records: impl Iterator<Item = LogRecord>) -> usize {
    records.map(|record| record.record.embedding().map_or(0, |embedding| embedding.as_bytes().len())).sum()
}

async fn pull(mut client: Client) {
    let request = PullLogsRequest {
        collection_id: COLLECTION.to_string(),
        start_from_offset: 1,
        batch_size: READ_RECORDS as i32,
        end_timestamp: i64::MAX,
        database_name: String::new(),
    };
    assert!(!client.pull_logs(request).await.unwrap().into_inner().records.is_empty());
}

/// Measures the latency of `ScoutLogs`, both idle and with 64 concurrent producers.
fn bench_scout(duration: Duration, runtime: &Runtime, client: &Client, scout_client: &Client) {
    let scout = |mut client: Client| async move {
        let request =
            ScoutLogsRequest { collection_id: COLLECTION.to_string(), database_name: "default".into() };
        client.scout_logs(request).await.unwrap();
    };
    let idle = median(latencies(duration / 10, || runtime.block_on(scout(scout_client.clone()))));
    let load = runtime.spawn({
        let client = client.clone();
        async move { push_throughput(duration * 2, &client).await }
    });
    let mut latencies = latencies(duration, || runtime.block_on(scout(scout_client.clone())));
    runtime.block_on(load).unwrap();
    latencies.sort_by(f64::total_cmp);
    let p99 = latencies.get(latencies.len() * 99 / 100).copied().unwrap_or_default();
    println!("scout: median {idle:.0} µs; with 64 producers {:.0} µs, p99 {p99:.0} µs", median(latencies));
}

/// Measures the time to list the 100 collections, out of `collections`, that need compaction.
fn bench_dirty_collections(collections: u128, runtime: &Runtime, ingest: &Ingest, client: &Client) {
    let record = OperationRecord::delete("a");
    let options = stratalog::ingest::SubmitOptions::new();
    let collection = |n: u128| StreamId::from_u128(1_000 + n);
    let pending: Vec<_> = (0..collections)
        .map(|n| ingest.submit_async(collection(n), std::slice::from_ref(&record), &options).unwrap())
        .collect();
    pending.into_iter().for_each(|pending| drop(pending.wait().map(|appended| appended.count)));
    let newest = ingest.log().unwrap().committed();
    ingest.advance_cursor(COLLECTION, COMPACTION_CURSOR, newest).unwrap();
    std::thread::scope(|scope| {
        for first in 0..PRODUCERS as u128 {
            scope.spawn(move || {
                for n in (first..collections - 100).step_by(PRODUCERS) {
                    ingest.advance_cursor(collection(n), COMPACTION_CURSOR, newest).unwrap();
                }
            });
        }
    });
    // Only collections that Chroma uses are listed.
    for n in collections - 100..collections {
        ingest.advance_cursor(collection(n), COMPACTION_CURSOR, stratalog::SeqId(0)).unwrap();
    }
    let list = |mut client: Client| async move {
        let request = GetAllCollectionInfoToCompactRequest { min_compaction_size: 1 };
        let response = client.get_all_collection_info_to_compact(request).await.unwrap().into_inner();
        assert_eq!(response.all_collection_info.len(), 100);
    };
    runtime.block_on(list(client.clone()));
    let local =
        median(latencies(ROUND_DURATION / 10, || drop(ingest.backlogs(COMPACTION_CURSOR, 1).unwrap())));
    let remote = median(latencies(ROUND_DURATION / 10, || runtime.block_on(list(client.clone()))));
    println!("100 of {collections} collections to compact: {local:.0} µs embedded, {remote:.0} µs over gRPC");
}

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples.get(samples.len() / 2).copied().unwrap_or_default()
}
