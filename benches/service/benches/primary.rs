//! Measures the pushes that one PostgreSQL primary sustains, against the number of replicas of the service, the
//! number of collections and the size of a batch.
//!
//! Run it with `src/postgres/cluster cargo bench -p stratalog-service-bench --bench primary`.
#![allow(clippy::unwrap_used, missing_docs)]

mod support;

use std::time::{Duration, Instant};

use stratalog_bench::log::stream;
use stratalog_proto::chroma::{Operation, OperationRecord, PushLogsRequest, Vector};
use tokio::task::JoinSet;

use crate::support::{Replica, median, open, postgres_log, start_sysdb};

const CLIENTS: usize = 64;
const DIMENSIONS: usize = 384;
const ROUNDS: usize = 3;
/// The numbers of replicas and of collections.
const LAYOUTS: [(usize, usize); 5] = [(1, 1), (1, 8), (1, 64), (2, 64), (4, 64)];
const BATCHES: [usize; 3] = [1, 10, 100];

/// Returns the records per second. Like Chroma, the clients send all of a collection's pushes to one replica.
async fn measure(replicas: &[Replica], collections: usize, batch: usize, duration: Duration) -> f64 {
    let vector = Vector { dimension: DIMENSIONS as i32, vector: vec![1; 4 * DIMENSIONS].into(), encoding: 0 };
    let record = |n| OperationRecord {
        id: format!("{n:08}"),
        vector: Some(vector.clone()),
        metadata: None,
        operation: Operation::Upsert.into(),
    };
    let start = Instant::now();
    let mut clients = JoinSet::new();
    for collection in (0..collections).cycle().take(CLIENTS) {
        let mut client = replicas[collection % replicas.len()].client.clone();
        let collection_id = stream(collection as u64).to_string();
        let records = (0..batch).map(record).collect();
        let request =
            PushLogsRequest { collection_id, records, database_name: "default".into(), ..Default::default() };
        clients.spawn(async move {
            let mut count = 0;
            while count == 0 || start.elapsed() < duration {
                count += client.push_logs(request.clone()).await.unwrap().into_inner().record_count;
            }
            f64::from(count)
        });
    }
    clients.join_all().await.into_iter().sum::<f64>() / start.elapsed().as_secs_f64()
}

async fn run(location: &str, rounds: usize, duration: Duration) {
    let sysdb = start_sysdb().unwrap();
    let mut replicas = Vec::new();
    for _ in 0..4 {
        replicas.push(Replica::start(location, sysdb).await);
        // This opens its connections, and checks the collections.
        measure(&replicas[replicas.len() - 1..], CLIENTS, 1, duration / 2).await;
    }
    let mut rates = LAYOUTS.map(|_| BATCHES.map(|_| Vec::new()));
    let start = Instant::now();
    let cpu_seconds = |replicas: &mut [Replica]| replicas.iter_mut().map(Replica::cpu_seconds).sum::<f64>();
    let before = cpu_seconds(&mut replicas);
    for round in 1..=rounds {
        for (column, batch) in BATCHES.into_iter().enumerate() {
            for (row, (count, collections)) in LAYOUTS.into_iter().enumerate() {
                rates[row][column].push(measure(&replicas[..count], collections, batch, duration).await);
            }
        }
        let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
        eprintln!("round {round} of {rounds}, load average {}", load.split(' ').next().unwrap());
    }
    let cores = (cpu_seconds(&mut replicas) - before) / start.elapsed().as_secs_f64();
    eprintln!("the replicas used {cores:.2} cores");
    println!("| Replicas | Collections |{}", BATCHES.map(|batch| format!(" Batches of {batch} |")).concat());
    println!("|---|---|---|---|---|");
    for ((count, collections), rates) in LAYOUTS.into_iter().zip(rates) {
        println!(
            "| {count} | {collections} |{}",
            rates.map(|rates| format!(" {:.0} |", median(rates))).concat()
        );
    }
}

fn main() {
    support::serve_if_replica();
    let Some(location) = postgres_log(&format!("primary_{}", std::process::id())) else {
        return println!(
            "skipped: run `src/postgres/cluster cargo bench -p stratalog-service-bench --bench primary` to provide a server"
        );
    };
    open(&location).close().unwrap();
    let is_bench = std::env::args().any(|argument| argument == "--bench");
    let (rounds, duration) = if is_bench { (ROUNDS, Duration::from_secs(2)) } else { (1, Duration::ZERO) };
    tokio::runtime::Runtime::new().unwrap().block_on(run(&location, rounds, duration));
}
