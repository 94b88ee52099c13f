//! Measures what a compactor's poll and an idle minute cost a replica, against the number of idle collections.
//!
//! Run it with `src/postgres/cluster --one cargo bench -p stratalog-service-bench --bench growth -- idle`.
//! Nine in ten idle collections are purged, and the others hold compacted records. Ten more have a backlog.
//! The minute includes four scrapes.

use std::io::{Read as _, Write as _};
use std::time::{Duration, Instant};

use stratalog::LogOffset;
use stratalog::ingest::OperationRecord;
use stratalog::internal::{CHROMA_OWNER, CollectionStart};
use stratalog_bench::log::stream;
use stratalog_proto::chroma::{self, GetAllCollectionInfoToCompactRequest, PushLogsRequest};
use stratalog_service::COMPACTION_CURSOR;
use tokio::time::sleep;

use crate::support::{Replica, median, open, postgres_log, start_sysdb};

const BUSY: u64 = 10;

struct Case {
    name: String,
    schema: Option<String>,
    replica: Replica,
    poll_seconds: Vec<f64>,
}

fn fill(location: &str, count: u64) {
    let log = open(location);
    let ids = Vec::from_iter((BUSY..BUSY + count).map(stream));
    let (retained, purged) = ids.split_at(ids.len() / 10);
    let start = CollectionStart { next: LogOffset(100), cursor: Some(COMPACTION_CURSOR.to_owned()) };
    log.admin().continue_logs(purged.iter().map(|id| (*id, start.clone())).collect()).unwrap();
    // These are the marks that the service would have left.
    let timer = format!("stratalog.chroma.compacted.{:020}", log.admin().clock_micros().unwrap());
    let prepare = |id: &_| {
        let collection = log.collection(*id);
        if retained.last() >= Some(id) {
            let seq_id = log.submit_embedding(*id, &OperationRecord::delete("id")).unwrap();
            collection.cursor(COMPACTION_CURSOR).advance(seq_id).unwrap();
            collection.set_attribute(&timer, "1").unwrap();
        }
        collection.set_attribute(CHROMA_OWNER, "").unwrap();
    };
    std::thread::scope(|scope| {
        for ids in ids.chunks(ids.len().div_ceil(16)) {
            scope.spawn(|| ids.iter().for_each(prepare));
        }
    });
    log.close().unwrap();
}

impl Case {
    async fn poll(&mut self) {
        let start = Instant::now();
        let request = GetAllCollectionInfoToCompactRequest { min_compaction_size: 1 };
        let reply = self.replica.client.get_all_collection_info_to_compact(request).await.unwrap();
        self.poll_seconds.push(start.elapsed().as_secs_f64());
        assert_eq!(reply.into_inner().all_collection_info.len() as u64, BUSY);
    }

    /// Returns whether the metrics are current.
    fn scrape(&self) -> bool {
        let mut connection = std::net::TcpStream::connect(self.replica.status).unwrap();
        let mut page = String::new();
        connection.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
        connection.read_to_string(&mut page).unwrap();
        page.contains("stratalog_backend{name=\"ready\"} 1")
    }

    /// Returns the replica's CPU time in milliseconds, and the rows that the database has read.
    async fn usage(&mut self) -> [f64; 2] {
        let cpu_millis = self.replica.cpu_seconds() * 1e3;
        let Some(schema) = &self.schema else { return [cpu_millis, 0.0] };
        let address = std::env::var("TEST_POSTGRES").unwrap();
        let (client, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        let sql = "select sum(seq_tup_read + coalesce(idx_tup_fetch, 0))::float8 from pg_stat_user_tables where schemaname = $1";
        [cpu_millis, client.query_one(sql, &[schema]).await.unwrap().get(0)]
    }
}

/// Returns the anonymous resident memory of a process.
pub(crate) fn resident_mib(pid: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib =
        status.split_once("RssAnon:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
    kib.unwrap_or(f64::NAN) / 1_024.0
}

async fn usage(cases: &mut [Case], delay: Duration) -> Vec<[f64; 2]> {
    sleep(delay).await;
    let mut all = Vec::new();
    for case in cases {
        all.push(case.usage().await);
    }
    all
}

pub(crate) async fn run(is_bench: bool) {
    let (sizes, polls, second) = if is_bench {
        (&[1_000, 100_000][..], 500, Duration::from_secs(1))
    } else {
        (&[10][..], 1, Duration::ZERO)
    };
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let sysdb = start_sysdb().unwrap();
    let mut cases = Vec::new();
    for (backend, size) in
        ["Directory", "PostgreSQL"].into_iter().flat_map(|name| sizes.iter().map(move |size| (name, *size)))
    {
        let schema = (backend == "PostgreSQL").then(|| format!("idle_{size}_{}", std::process::id()));
        let directory = Some(format!("{}/{size}", dir.path().display()));
        let Some(location) = schema.as_deref().map_or(directory, postgres_log) else { continue };
        eprintln!("creating {size} collections ({backend})");
        tokio::task::block_in_place(|| fill(&location, size));
        let name = format!("{backend} | {size}");
        let replica = Replica::start(&location, sysdb).await;
        let mut case = Case { name, schema, replica, poll_seconds: Vec::new() };
        for id in (0..BUSY).map(stream) {
            let records = vec![chroma::OperationRecord { id: "id".into(), ..Default::default() }];
            let collection_id = id.to_string();
            let database_name = "default".into();
            let request = PushLogsRequest { collection_id, records, database_name, ..Default::default() };
            case.replica.client.push_logs(request).await.unwrap();
        }
        // The first poll and the first scrape visit every collection.
        case.poll().await;
        assert!((0..60).any(|_| case.scrape()));
        cases.push(case);
    }
    // An idle process of PostgreSQL reports its statistics within ten seconds.
    let start = usage(&mut cases, 11 * second).await;
    for _ in 0..polls {
        for case in &mut cases {
            case.poll().await;
        }
    }
    let polled = usage(&mut cases, 11 * second).await;
    for _ in 0..4 {
        cases.iter().for_each(|case| _ = case.scrape());
        sleep(15 * second).await;
    }
    let idled = usage(&mut cases, Duration::ZERO).await;
    println!(
        "| Backend | Idle collections | Poll, ms | Poll, CPU ms | Poll, rows | Minute, CPU ms | Minute, rows | MiB |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for (n, case) in cases.iter().enumerate() {
        let [poll_cpu, poll_rows] = [0, 1].map(|k| (polled[n][k] - start[n][k]) / f64::from(polls));
        let [idle_cpu, idle_rows] = [0, 1].map(|k| idled[n][k] - polled[n][k]);
        let name = &case.name;
        let poll = median(case.poll_seconds.clone()) * 1e3;
        let memory = resident_mib(case.replica.process.id());
        println!(
            "| {name} | {poll:.2} | {poll_cpu:.2} | {poll_rows:.0} | {idle_cpu:.0} | {idle_rows:.0} | {memory:.0} |"
        );
    }
}
