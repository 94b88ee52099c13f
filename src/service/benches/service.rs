//! What the service adds to the log below it: the same work without it, and through a connection of this machine, by
//! Chroma's interface and by this log's own client.
//!
//! ```text
//! cargo bench -p stratalog-service
//! ```
//!
//! All run in turn, five times; each figure is the median. `DIR=/mnt/disk` measures another disk, and a part of its name
//! one row: `-- read`.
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
const WORK: Duration = Duration::from_secs(1);
/// Of 2 KiB each.
const PULLED: u64 = 1_000;

type Client = LogServiceClient<Channel>;
/// A name, a unit, and how much it is in the log, for Chroma's client and for the own one.
type Row<'a> = (&'a str, &'a str, &'a dyn Fn() -> [f64; 3]);

fn main() {
    // `cargo test --benches` gives no argument: everything once.
    let (rounds, work) = if std::env::args().any(|argument| argument == "--bench") {
        (ROUNDS, WORK)
    } else {
        (1, Duration::from_millis(20))
    };
    let parent = std::env::var_os("DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let directory = tempfile::tempdir_in(parent).unwrap();
    let runtime = Runtime::new().unwrap();
    let ingest = Ingest::open(directory.path()).unwrap();
    let (address, client, remote, stop) = serve(&runtime, &ingest);

    let one = || {
        [
            median(times(work, || submit(&ingest))),
            median(times(work, || runtime.block_on(push(client.clone())))),
            median(times(work, || submit(&remote))),
        ]
    };
    let many = || {
        [producers(work, &ingest), runtime.block_on(async_producers(work, &client)), producers(work, &remote)]
    };
    let reading = || {
        [
            read(work, || read_here(&ingest)),
            read(work, || runtime.block_on(pull(client.clone()))),
            read(work, || read_all(&remote)),
        ]
    };
    let rows: [Row<'_>; 3] = [
        ("one record of 2 KiB, median", "µs", &one),
        ("64 producers, one record each", "records/s", &many),
        ("1,000 records of 2 KiB read", "MB/s", &reading),
    ];
    (0..PULLED).for_each(|_| submit(&ingest));
    let mut found: [[Vec<f64>; 3]; 3] = Default::default();
    for _ in 0..rounds {
        for ((.., measure), found) in rows.iter().zip(&mut found).filter(|((name, ..), _)| is_asked_for(name))
        {
            found.iter_mut().zip(measure()).for_each(|(all, one)| all.push(one));
        }
    }
    println!("{:<32} {:>10} {:>16} {:>16}", "", "log", "chroma", "own client");
    for ((name, unit, _), found) in rows.into_iter().zip(found).filter(|((name, ..), _)| is_asked_for(name)) {
        let [log, chroma, own] = found.map(median);
        let (of_chroma, of_own) = (chroma / log, own / log);
        println!("{name:<32} {log:>10.0} {chroma:>9.0} ({of_chroma:.2}) {own:>9.0} ({of_own:.2})  {unit}");
    }
    let own = runtime.block_on(LogServiceClient::connect(address)).unwrap();
    if is_asked_for("scout") {
        beside_load(work, &runtime, &client, &own);
    }
    if is_asked_for("collections") {
        dirty_list(if rounds == 1 { 1_000 } else { 100_000 }, &runtime, &ingest, &client);
    }
    drop(stop);
}

/// By a part of its name. Without any, all are.
fn is_asked_for(name: &str) -> bool {
    let mut parts = std::env::args().skip(1).filter(|part| !part.starts_with("--")).peekable();
    parts.peek().is_none() || parts.any(|part| name.contains(&part))
}

fn serve(runtime: &Runtime, ingest: &Ingest) -> (String, Client, Ingest, tokio::sync::oneshot::Sender<()>) {
    let mut config = Config::default();
    config.listen.set_port(0);
    config.limits.max_uncompacted_records = u64::MAX;
    let server = runtime.block_on(Server::bind(ingest.clone(), config)).unwrap();
    let address = format!("http://{}", server.address());
    let (stop, stopped) = tokio::sync::oneshot::channel();
    runtime.spawn(server.run(async move { drop(stopped.await) }));
    let remote = stratalog_client::connect(&address).unwrap();
    let client = runtime.block_on(LogServiceClient::connect(address.clone())).unwrap();
    (address, client.max_decoding_message_size(usize::MAX), remote, stop)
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

/// How long each call took, in µs.
fn times(work: Duration, call: impl Fn()) -> Vec<f64> {
    let (begun, mut times) = (Instant::now(), Vec::new());
    while begun.elapsed() < work {
        let one = Instant::now();
        call();
        times.push(one.elapsed().as_secs_f64() * 1e6);
    }
    times
}

fn producers(work: Duration, ingest: &Ingest) -> f64 {
    let count: usize = std::thread::scope(|scope| {
        let producers: Vec<_> =
            (0..PRODUCERS).map(|_| scope.spawn(|| times(work, || submit(ingest)).len())).collect();
        producers.into_iter().map(|producer| producer.join().unwrap()).sum()
    });
    count as f64 / work.as_secs_f64()
}

async fn async_producers(work: Duration, client: &Client) -> f64 {
    let producers: Vec<_> = (0..PRODUCERS)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move {
                let (begun, mut count) = (Instant::now(), 0);
                while begun.elapsed() < work {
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
    f64::from(count) / work.as_secs_f64()
}

/// MB/s of embeddings.
fn read(work: Duration, read: impl Fn()) -> f64 {
    PULLED as f64 * 2_048.0 / median(times(work, read))
}

fn read_here(ingest: &Ingest) {
    let records = ingest.log().unwrap().stream_reader(COLLECTION, LogOffset(1)..=LogOffset(PULLED)).unwrap();
    assert!(bytes(records.map(|record| LogRecord::decode(record.unwrap()).unwrap())) > 0);
}

fn read_all(ingest: &Ingest) {
    let records = ingest.read_log(COLLECTION, LogOffset(1), PULLED as usize, u64::MAX).unwrap();
    assert!(bytes(records.into_iter()) > 0);
}

fn bytes(records: impl Iterator<Item = LogRecord>) -> usize {
    records.map(|record| record.record.embedding().map_or(0, |embedding| embedding.as_bytes().len())).sum()
}

async fn pull(mut client: Client) {
    let request = PullLogsRequest {
        collection_id: COLLECTION.to_string(),
        start_from_offset: 1,
        // Older clients get what there is.
        batch_size: PULLED as i32,
        end_timestamp: i64::MAX,
        database_name: String::new(),
    };
    assert!(!client.pull_logs(request).await.unwrap().into_inner().records.is_empty());
}

/// Scouts while 64 producers push.
fn beside_load(work: Duration, runtime: &Runtime, client: &Client, own: &Client) {
    let scout = |mut client: Client| async move {
        let request =
            ScoutLogsRequest { collection_id: COLLECTION.to_string(), database_name: "default".into() };
        client.scout_logs(request).await.unwrap();
    };
    let idle = median(times(work / 10, || runtime.block_on(scout(own.clone()))));
    let load = runtime.spawn({
        let client = client.clone();
        async move { async_producers(work * 2, &client).await }
    });
    let mut times = times(work, || runtime.block_on(scout(own.clone())));
    runtime.block_on(load).unwrap();
    times.sort_by(f64::total_cmp);
    let p99 = times.get(times.len() * 99 / 100).copied().unwrap_or_default();
    println!("scout: median {idle:.0} µs; beside 64 producers {:.0} µs, p99 {p99:.0} µs", median(times));
}

/// 100 collections of many have something to compact.
fn dirty_list(collections: u128, runtime: &Runtime, ingest: &Ingest, client: &Client) {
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
        for part in 0..PRODUCERS as u128 {
            scope.spawn(move || {
                for n in (part..collections - 100).step_by(PRODUCERS) {
                    ingest.advance_cursor(collection(n), COMPACTION_CURSOR, newest).unwrap();
                }
            });
        }
    });
    // Only collections that Chroma uses are listed.
    for n in collections - 100..collections {
        ingest.advance_cursor(collection(n), COMPACTION_CURSOR, stratalog::SeqId(0)).unwrap();
    }
    let ask = |mut client: Client| async move {
        let request = GetAllCollectionInfoToCompactRequest { min_compaction_size: 1 };
        let found = client.get_all_collection_info_to_compact(request).await.unwrap().into_inner();
        assert_eq!(found.all_collection_info.len(), 100);
    };
    runtime.block_on(ask(client.clone()));
    let inside = median(times(WORK / 10, || drop(ingest.backlogs(COMPACTION_CURSOR, 1).unwrap())));
    let asked = median(times(WORK / 10, || runtime.block_on(ask(client.clone()))));
    println!(
        "100 of {collections} collections to compact: {inside:.0} µs in the log, {asked:.0} µs for a client"
    );
}

fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    all.get(all.len() / 2).copied().unwrap_or_default()
}
