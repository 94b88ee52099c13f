//! Compares `stratalogd` with Redis Streams and an empty gRPC service over loopback.
//!
//! ```text
//! cargo bench -p stratalog-service-bench --bench service -- --help
//! ```
//!
//! `docs/benchmarks/method.md` describes the workloads and the configuration of each server.

mod chroma;
mod empty;
mod native;
#[path = "../../../../src/service/src/process.rs"]
mod process;
mod redis;
mod server;
#[path = "../support/sysdb.rs"]
mod sysdb;

use std::fs;
use std::io::{Write as _, stdout};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;
use stratalog_bench::{Dataset, Machine, Report, Runner, Settings, Workload, write_csv};

use crate::server::{Clients, engine};

const RECORD_BYTES: usize = 2_048;
/// The number of records that the read workload stores and reads.
const READ_RECORDS: usize = 1_000;

const WORKLOADS: [(&str, Workload, Clients); 5] = [
    ("one-producer", Workload::Durable { producers: 1 }, Clients::PerProducer),
    ("shared-client", Workload::Durable { producers: 64 }, Clients::Shared),
    ("separate-clients", Workload::Durable { producers: 64 }, Clients::PerProducer),
    ("batches", Workload::DurableBatches, Clients::PerProducer),
    ("read", Workload::SequentialRead, Clients::PerProducer),
];

/// Compare stratalogd with other servers.
#[derive(Debug, Parser)]
struct Args {
    /// Directory for temporary data, on the disk to measure
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    dir: PathBuf,
    /// Directory for rounds.csv
    #[arg(long, default_value = concat!(env!("CARGO_TARGET_TMPDIR"), "/service"))]
    out: PathBuf,
    /// Number of rounds per workload
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of one measurement
    #[arg(long, default_value_t = 1_000)]
    milliseconds: u64,
    /// Include only these workloads
    #[arg(long, value_delimiter = ',', value_parser = WORKLOADS.map(|(name, ..)| name))]
    only: Vec<String>,
    /// Include only these engines [default: all that are installed]
    #[arg(long, value_delimiter = ',', value_parser = ["stratalog", "stratalog-chroma", "redis", "empty"])]
    engines: Vec<String>,
    /// Passed by `cargo bench`. `cargo test` omits it, and gets a smoke test of this workspace's servers.
    #[arg(long, hide = true)]
    bench: bool,
    /// Run as the service, on this log directory
    #[arg(long, hide = true)]
    serve: Option<PathBuf>,
    /// Run as the empty service
    #[arg(long, hide = true)]
    serve_empty: bool,
}

fn main() -> Result<()> {
    let mut args = Args::parse();
    if let Some(dir) = &args.serve {
        return native::serve(dir);
    }
    if args.serve_empty {
        return empty::serve();
    }
    if !args.bench {
        (args.rounds, args.milliseconds) = (1, 10);
    }
    if args.engines.is_empty() {
        args.engines = ["stratalog", "stratalog-chroma", "empty"].map(String::from).into();
        match Command::new("redis-server").arg("--version").output() {
            Ok(_) if args.bench => args.engines.push("redis".to_owned()),
            Err(error) if args.bench => eprintln!("warning: skipping redis-server: {error}"),
            _ => {}
        }
    }
    fs::create_dir_all(&args.dir)?;
    fs::create_dir_all(&args.out)?;
    let machine = Machine::detect(&args.dir);
    ensure!(!(args.bench && machine.in_memory), "{} is in memory; choose a disk", args.dir.display());
    let dir = tempfile::TempDir::with_prefix_in("stratalog-bench-", &args.dir)?;
    let measurement_time = Duration::from_millis(args.milliseconds);
    let settings = Settings {
        rounds: args.rounds.into(),
        measurement_time,
        warm_up_time: measurement_time / 2,
        append_bytes: 1 << 30,
        read_bytes: (READ_RECORDS * RECORD_BYTES) as u64,
        sync_file_system: args.bench,
    };
    let runner = Runner { dir: dir.path(), data: Dataset::new(RECORD_BYTES), settings };

    let mut samples = Vec::new();
    for (name, workload, clients) in WORKLOADS {
        if !args.only.is_empty() && !args.only.iter().any(|only| only == name) {
            continue;
        }
        let mut engines = vec![
            engine::<native::Native>("stratalog", clients),
            engine::<chroma::Chroma>("stratalog-chroma", clients),
            // Its producers share a pool of connections. Redis is slower with all producers pipelined on one.
            engine::<redis::Redis>("redis", Clients::PerProducer),
            engine::<native::Native<true>>("empty", clients),
        ];
        engines.retain(|engine| args.engines.iter().any(|name| name == engine.name));
        eprintln!("Running {name}");
        for mut sample in runner.run(workload, &engines)? {
            name.clone_into(&mut sample.workload);
            samples.push(sample);
        }
        write_csv(&args.out.join("rounds.csv"), &samples)?;
    }
    let report = Report::new(Some(machine), &samples);
    Ok(write!(stdout(), "{report}")?)
}
