//! Replicas of the service in their own processes, and a stand-in for Chroma's system database.

mod sysdb;

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use stratalog::ingest::Ingest;
use stratalog_postgres::PostgresOptions;
use stratalog_proto::chroma::log_service_client::LogServiceClient;
use stratalog_service::{Config, Server};
use tonic::transport::Channel;

pub(crate) use self::sysdb::start_sysdb;

/// Returns the address of a log in the database that `src/postgres/cluster` provides.
pub(crate) fn postgres_log(schema: &str) -> Option<String> {
    let address = std::env::var("TEST_POSTGRES").ok()?;
    Some(format!("{address}{}schema={schema}", if address.contains('?') { '&' } else { '?' }))
}

pub(crate) fn open(location: &str) -> Ingest {
    if !location.starts_with("postgres") {
        return Ingest::open(location).unwrap();
    }
    PostgresOptions::new()
        .allow_single_node(!location.contains(','))
        .connections(16)
        .connect(location)
        .unwrap()
}

pub(crate) fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

/// In a process that [`Replica::start`] has started, serves the log until standard input is closed, and exits.
pub(crate) fn serve_if_replica() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [flag, location, sysdb @ ..] = &arguments[..] else { return };
    if flag != "--replica" {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut config = Config::default();
    config.listen.set_port(0);
    (config.status_listen, config.chroma_sysdb) = (Some(config.listen), sysdb.first().cloned());
    config.directory = location.into();
    config.backend = location.starts_with("postgres").then(|| location.clone().into());
    let server = runtime.block_on(Server::bind(open(location), config)).unwrap();
    println!("{}\n{}", server.address(), server.status_address().unwrap());
    runtime.spawn(server.run(std::future::pending()));
    // The times in /proc are too coarse for an idle process.
    for _ in std::io::stdin().lines() {
        println!("{}", Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap().as_secs_f64());
    }
    std::process::exit(0);
}

pub(crate) struct Replica {
    pub(crate) client: LogServiceClient<Channel>,
    #[allow(dead_code, reason = "not every benchmark uses it")]
    pub(crate) address: SocketAddr,
    #[allow(dead_code, reason = "not every benchmark uses it")]
    pub(crate) status: SocketAddr,
    pub(crate) process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Replica {
    pub(crate) async fn start(location: &str, sysdb: impl Into<Option<SocketAddr>>) -> Replica {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--replica", location])
            .args(sysdb.into().map(|address| address.to_string()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let mut output = BufReader::new(process.stdout.take().unwrap()).lines();
        let [address, status] = [(); 2].map(|()| output.next().unwrap().unwrap());
        let client = LogServiceClient::connect(format!("http://{address}")).await.unwrap();
        Replica {
            client,
            address: address.parse().unwrap(),
            status: status.parse().unwrap(),
            process,
            output,
        }
    }

    pub(crate) fn cpu_seconds(&mut self) -> f64 {
        writeln!(self.process.stdin.as_mut().unwrap()).unwrap();
        self.output.next().unwrap().unwrap().parse().unwrap()
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.process.wait();
    }
}
