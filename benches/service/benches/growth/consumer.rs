//! Measures what idle collections cost a consumer of all collections.
//!
//! Run it with `src/postgres/cluster --one cargo bench -p stratalog-service-bench --bench growth -- consumer`.
//! Each collection has one record. The first start consumes and purges them all, and the restart finds nothing to do.
//! Each runs in a new process.

use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{Start, SubscribeOptions};

use crate::idle::resident_mib;
use crate::support::{Replica, median, open, postgres_log, start_sysdb};

const FLAG: &str = "--consume";

fn append(log: &Ingest, name: &str) {
    log.submit_embedding(name, &OperationRecord::delete("id")).unwrap();
}

fn fill(location: &str, count: usize) {
    let log = open(location);
    let names = Vec::from_iter((0..count).map(|n| format!("tenant {n}")));
    thread::scope(|scope| {
        for names in names.chunks(count.div_ceil(16)) {
            scope.spawn(|| names.iter().for_each(|name| append(&log, name)));
        }
    });
    log.close().unwrap();
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap()
}

/// In a process that [`run`] has started, measures one consumer, prints the columns of its row and exits.
pub(crate) fn measure_if_consumer() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [flag, location, idle_seconds] = &arguments[..] else { return };
    if flag != FLAG {
        return;
    }
    let is_service = location.starts_with("http");
    let connect = || if is_service { stratalog_client::connect(location).unwrap() } else { open(location) };
    let log = connect();
    // A remote consumer has to find the collections of other clients.
    let producer = if log.log().is_some() { log.clone() } else { connect() };
    let backlogs = log.backlogs("indexer", 1).unwrap().len();
    let memory = resident_mib(std::process::id());

    let start = Instant::now();
    let (tx, rx) = mpsc::channel();
    let options = SubscribeOptions::from(Start::cursor("indexer")).purge(true);
    let all = log.subscribe_all(options, move |_, _| Ok(tx.send(())?)).unwrap();
    let returned = start.elapsed().as_secs_f64() * 1e3;
    (0..backlogs).for_each(|_| rx.recv().unwrap());
    while !all.status().unwrap().is_empty() {
        thread::sleep(Duration::from_millis(10));
    }
    let caught_up = start.elapsed().as_secs_f64();

    let idle = Duration::from_secs(idle_seconds.parse().unwrap());
    thread::sleep(idle / 2);
    let before = cpu_time();
    thread::sleep(idle);
    let cpu = (cpu_time() - before).div_duration_f64(idle) * 100.0;
    let memory = resident_mib(std::process::id()) - memory;

    let delay = |n: u32| {
        // The pause varies, so that the appends fall anywhere between two searches.
        thread::sleep(idle / 1_000 * (7 * n % 23));
        append(&producer, &format!("new {} {n}", std::process::id()));
        let appended = Instant::now();
        rx.recv().unwrap();
        appended.elapsed().as_secs_f64() * 1e3
    };
    let delay = median((0..21).map(delay).collect());
    println!("{returned:.1} | {caught_up:.2} | {memory:.1} | {cpu:.2} | {delay:.1} |");
    drop(all);
    log.close().unwrap();
    std::process::exit(0);
}

pub(crate) async fn run(is_bench: bool) {
    let (count, idle_seconds) = if is_bench { (10_000, "20") } else { (10, "0") };
    let sysdb = start_sysdb().unwrap();
    let [direct, served] = [(); 2].map(|()| tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
    let path = |directory: &tempfile::TempDir| directory.path().to_str().map(str::to_owned);
    let schema = format!("consumer_{}", std::process::id());
    println!("| Backend | Run | Call, ms | Caught up, s | MiB | Idle CPU, % | New collection, ms |");
    println!("|---|---|--:|--:|--:|--:|--:|");
    for (backend, location) in
        [("Directory", path(&direct)), ("Service", path(&served)), ("PostgreSQL", postgres_log(&schema))]
    {
        let Some(mut location) = location else { continue };
        tokio::task::block_in_place(|| fill(&location, count));
        let replica = if backend == "Service" { Some(Replica::start(&location, sysdb).await) } else { None };
        if let Some(replica) = &replica {
            location = format!("http://{}", replica.address);
        }
        for run in ["First start", "Restart"] {
            let mut command = Command::new(std::env::current_exe().unwrap());
            let output = command.args([FLAG, &location, idle_seconds]).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            print!("| {backend} | {run} | {}", String::from_utf8_lossy(&output.stdout));
        }
    }
}
