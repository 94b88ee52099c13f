//! Compares append throughput through [`Ingest`] with direct calls to the same stored function.
//!
//! Run it with `src/postgres/cluster cargo bench --bench rate`. Each round measures both clients,
//! and the table shows medians.
#![allow(clippy::unwrap_used, missing_docs)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{Batch, StreamId};
use stratalog_postgres::PostgresOptions;
use tokio::runtime::Runtime;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, NoTls, Statement};
use uuid::Uuid;

const ROUNDS: usize = 14;
const APPEND: &str = "select append_batches($1, $2, $3, $4, $5, $6, $7, $8, $9, '{}', $10, $11, null, 0)";

/// Pairs of client count and batch size. Each batch must fit in one row.
const WORKLOADS: [(usize, usize); 4] = [(1, 1), (64, 1), (1, 100), (16, 100)];

fn main() -> anyhow::Result<()> {
    // The baseline uses prepared statements, so it cannot run through a pooler.
    let Ok(address) = std::env::var("TEST_POSTGRES_DIRECT").or_else(|_| std::env::var("TEST_POSTGRES"))
    else {
        println!("skipped: run `src/postgres/cluster cargo bench --bench rate` to provide a server");
        return Ok(());
    };
    // Under `cargo test`, run one short round as a smoke test.
    let has_flag = |flag| std::env::args().any(|argument| argument == flag);
    let is_test = has_flag("--test") || !has_flag("--bench");
    let (rounds, duration) =
        if is_test { (1, Duration::from_millis(50)) } else { (ROUNDS, Duration::from_millis(700)) };
    let single_node = !address.contains(',');
    let options = PostgresOptions::new().connections(65).schema("bench").allow_single_node(single_node);
    let (ingest, runtime) = (options.connect(&address)?, Runtime::new()?);
    println!("Records per second (2 KiB records, one collection per client)");
    println!("{:>8} {:>8} {:>10} {:>10} {:>6}", "clients", "batch", "stratalog", "direct SQL", "ratio");
    for (clients, records) in WORKLOADS {
        let batch = batch(records);
        let mut rates = [Vec::new(), Vec::new(), Vec::new()];
        let connections = runtime.block_on(connect(&address, clients));
        let run_ingest = || measure_ingest(&ingest, clients, &batch, duration);
        let run_sql = || runtime.block_on(measure_sql(&connections, records as i32, duration));
        // The warm-up fills the connection pool and the server's caches.
        let _ = (run_ingest(), run_sql());
        for round in 0..rounds {
            // A measurement leaves work for the standbys and the checkpointer, so the order alternates.
            let (ingest_rate, sql_rate) = if round % 2 == 0 {
                (run_ingest(), run_sql())
            } else {
                let sql_rate = run_sql();
                (run_ingest(), sql_rate)
            };
            for (samples, rate) in rates.iter_mut().zip([ingest_rate, sql_rate, ingest_rate / sql_rate]) {
                samples.push(rate);
            }
        }
        let [ingest_rate, sql_rate, ratio] = rates.map(|mut samples| {
            samples.sort_by(f64::total_cmp);
            samples[samples.len() / 2]
        });
        println!("{clients:>8} {records:>8} {ingest_rate:>10.0} {sql_rate:>10.0} {ratio:>6.2}");
    }
    Ok(())
}

fn batch(records: usize) -> Batch {
    let mut batch = Batch::new();
    for n in 0..records {
        let record = OperationRecord::upsert(format!("{n:08}")).embedding(vec![0.5; 500]);
        batch.try_push_with(|bytes| record.encode_into(bytes)).unwrap();
    }
    batch
}

fn collection(client: usize) -> StreamId {
    StreamId::from_u128(client as u128 + 1)
}

fn measure_ingest(ingest: &Ingest, clients: usize, batch: &Batch, duration: Duration) -> f64 {
    let start = Instant::now();
    let run = |client| {
        let mut count = 0;
        while start.elapsed() < duration {
            count += ingest.collection(collection(client)).append(batch).unwrap().count as usize;
        }
        count
    };
    let total: usize = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..clients).map(|client| scope.spawn(move || run(client))).collect();
        threads.into_iter().map(|handle| handle.join().unwrap()).sum()
    });
    total as f64 / start.elapsed().as_secs_f64()
}

async fn connect(address: &str, clients: usize) -> Vec<(Statement, Arc<Client>)> {
    let mut connections = Vec::new();
    for _ in 0..clients {
        let mut config: tokio_postgres::Config = address.parse().unwrap();
        config.target_session_attrs(tokio_postgres::config::TargetSessionAttrs::ReadWrite);
        let (client, connection) = config.connect(NoTls).await.unwrap();
        tokio::spawn(connection);
        client.batch_execute("set search_path to bench; set synchronous_commit to on").await.unwrap();
        connections.push((client.prepare(APPEND).await.unwrap(), Arc::new(client)));
    }
    connections
}

/// Measures the baseline, in which each client has its own connection and one request in flight.
async fn measure_sql(connections: &[(Statement, Arc<Client>)], batch_size: i32, duration: Duration) -> f64 {
    // Reuse a batch that `measure_ingest` has encoded, so that both clients write identical bytes.
    let sample = "select records from batches where record_count = $1 limit 1";
    let records: Vec<u8> = connections[0].1.query_one(sample, &[&batch_size]).await.unwrap().get(0);
    let start = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for (index, (append, client)) in connections.iter().cloned().enumerate() {
        let records = records.clone();
        tasks.spawn(async move {
            let (id, caller) = (Uuid::from_bytes(*collection(index).as_bytes()), Uuid::new_v4());
            let (sizes, counts) = (vec![records.len() as i32], vec![batch_size]);
            let (producers, nulls) = (vec![None::<Uuid>], vec![None::<i64>]);
            let mut requests = 0i64;
            while start.elapsed() < duration {
                requests += 1;
                let params: [&(dyn ToSql + Sync); 11] = [
                    &id, &caller, &requests, &records, &sizes, &counts, &producers, &nulls, &nulls, &sizes,
                    &counts,
                ];
                client.query_one(&append, &params).await.unwrap();
            }
            requests
        });
    }
    let requests: i64 = tasks.join_all().await.into_iter().sum();
    requests as f64 * f64::from(batch_size) / start.elapsed().as_secs_f64()
}
