//! Runs the service inside the CLI's tests.
#![cfg(feature = "enabled")]
#![allow(missing_docs, clippy::unwrap_used)]

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use stratalog::ingest::Ingest;
use stratalog_service::Server;
pub use stratalog_service::{Config, migrate};
use tokio::runtime::Runtime;

/// A service that runs until it is dropped.
pub struct Service {
    pub url: String,
    status: Option<SocketAddr>,
    _runtime: Runtime,
}

impl Service {
    pub fn start(dir: &Path) -> Service {
        let mut config = Config::default();
        dir.clone_into(&mut config.directory);
        Service::with(Ingest::open(dir).unwrap(), config)
    }

    pub fn with(log: Ingest, mut config: Config) -> Service {
        config.listen.set_port(0);
        Service::bind(log, config)
    }

    pub fn bind(log: Ingest, config: Config) -> Service {
        let scheme = if config.tls.is_some() { "https" } else { "http" };
        let runtime = Runtime::new().unwrap();
        let server = runtime.block_on(Server::bind(log, config)).unwrap();
        let url = format!("{scheme}://{}", server.address());
        let status = server.status_address();
        runtime.spawn(async { server.run(std::future::pending()).await.unwrap() });
        Service { url, status, _runtime: runtime }
    }

    pub fn in_memory() -> Service {
        Service::with(Ingest::ephemeral().unwrap(), Config::default())
    }

    /// Returns the number of requests so far. This needs `status_listen`.
    pub fn requests(&self) -> u64 {
        let mut connection = TcpStream::connect(self.status.unwrap()).unwrap();
        connection.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        let counters = response.lines().filter(|line| line.starts_with("stratalog_requests_total"));
        counters.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
    }
}
