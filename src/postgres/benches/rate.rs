//! Appends through [`Ingest`] beside the same SQL function, called by a client that does nothing else.
//!
//! `src/postgres/cluster cargo bench -p stratalog-postgres`. Both take turns in each round. A row gives the medians.
#![allow(clippy::unwrap_used, missing_docs)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{Batch, StreamId};
use stratalog_postgres::PostgresOptions;
use tokio::runtime::Runtime;
use tokio_postgres::NoTls;
use uuid::Uuid;

#[allow(dead_code)]
#[path = "../src/payload.rs"]
mod payload;

const ROUNDS: usize = 5;
const APPEND: &str = "select append($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";

/// Clients, and records of a batch.
const ROWS: [(usize, usize); 4] = [(1, 1), (64, 1), (1, 100), (16, 100)];

fn main() {
    let Ok(address) = std::env::var("TEST_POSTGRES") else {
        println!("expected a server; run this with `src/postgres/cluster cargo bench -p stratalog-postgres`");
        return;
    };
    // As a test, once and with little work.
    let is_test =
        std::env::args().any(|argument| argument == "--test") || !std::env::args().any(|a| a == "--bench");
    let (rounds, time) =
        if is_test { (1, Duration::from_millis(50)) } else { (ROUNDS, Duration::from_secs(2)) };
    let one_node = !address.contains(',');
    let options = PostgresOptions::new().connections(64).schema("bench").allow_single_node(one_node);
    let (ingest, runtime) = (options.connect(&address).unwrap(), Runtime::new().unwrap());
    println!("records of 2 KiB, each client with a collection of its own; records per second");
    println!("{:>8} {:>8} {:>10} {:>10} {:>6}", "clients", "batch", "stratalog", "bare SQL", "ratio");
    for (clients, records) in ROWS {
        let batch = batch(records);
        let mut rates = [Vec::new(), Vec::new(), Vec::new()];
        for _ in 0..rounds {
            let ours = through_the_log(&ingest, clients, &batch, time);
            let bare = runtime.block_on(bare(&address, clients, &batch, time));
            for (all, rate) in rates.iter_mut().zip([ours, bare, ours / bare]) {
                all.push(rate);
            }
        }
        let [ours, bare, ratio] = rates.map(|mut all| {
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        });
        println!("{clients:>8} {records:>8} {ours:>10.0} {bare:>10.0} {ratio:>6.2}");
    }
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

fn through_the_log(ingest: &Ingest, clients: usize, batch: &Batch, time: Duration) -> f64 {
    let started = Instant::now();
    let run = |client| {
        let mut count = 0;
        while started.elapsed() < time {
            count +=
                ingest.submit_batch(collection(client), batch, &Default::default()).unwrap().count as usize;
        }
        count
    };
    let total: usize = std::thread::scope(|scope| {
        let running: Vec<_> = (0..clients).map(|client| scope.spawn(move || run(client))).collect();
        running.into_iter().map(|one| one.join().unwrap()).sum()
    });
    total as f64 / started.elapsed().as_secs_f64()
}

/// Each client has a connection, and waits for each answer.
async fn bare(address: &str, clients: usize, batch: &Batch, time: Duration) -> f64 {
    let (records, size) = (Arc::new(payload::encode(batch)), batch.len() as i32);
    let mut connections = Vec::new();
    for _ in 0..clients {
        let mut config: tokio_postgres::Config = address.parse().unwrap();
        config.target_session_attrs(tokio_postgres::config::TargetSessionAttrs::ReadWrite);
        let (client, connection) = config.connect(NoTls).await.unwrap();
        tokio::spawn(connection);
        client.batch_execute("set search_path to bench; set synchronous_commit to on").await.unwrap();
        connections.push((client.prepare(APPEND).await.unwrap(), client));
    }
    let started = Instant::now();
    let running: Vec<_> = connections
        .into_iter()
        .enumerate()
        .map(|(n, (append, client))| {
            let records = Arc::clone(&records);
            tokio::spawn(async move {
                let (id, caller) = (Uuid::from_bytes(*collection(n).as_bytes()), Uuid::new_v4());
                let (mut count, mut call) = (0, 0i64);
                let (bytes, rows) = (vec![records.len() as i32], payload::split_rows(&records, 256 << 10));
                let none = (vec![None::<Uuid>], vec![None::<i64>], vec![None::<i64>]);
                while started.elapsed() < time {
                    call += 1;
                    client
                        .query_one(
                            &append,
                            &[
                                &id,
                                &caller,
                                &call,
                                &*records,
                                &bytes,
                                &vec![size],
                                &none.0,
                                &none.1,
                                &none.2,
                                &rows.0,
                                &rows.1,
                            ],
                        )
                        .await
                        .unwrap();
                    count += size as usize;
                }
                count
            })
        })
        .collect();
    let mut total = 0;
    for one in running {
        total += one.await.unwrap();
    }
    total as f64 / started.elapsed().as_secs_f64()
}
