//! A log in PostgreSQL keeps every promise of the contract: in one database, spread over two, and through the log service.

use std::sync::LazyLock;
use std::time::Duration;

use stratalog::ingest::{ConsumerOptions, Ingest, Result};
use stratalog_service::{Config, Server};
use testkit::conformance::Backend;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::support::{address, options, schema, sql};

fn timeout() -> Duration {
    Duration::from_secs(std::env::var("WAIT").map_or(20, |wait| wait.parse().unwrap()))
}

struct Postgres {
    ingest: Ingest,
    address: String,
    schema: String,
}

impl Backend for Postgres {
    fn ingest(&self) -> Ingest {
        self.ingest.clone()
    }

    fn restart(&mut self) -> Result<Option<Ingest>> {
        self.ingest.close()?;
        self.ingest = options(&self.schema).connect(&self.address)?;
        Ok(Some(self.ingest()))
    }

    fn has_global_order(&self) -> bool {
        false
    }

    fn timeout(&self) -> Duration {
        timeout()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // Callbacks that hold the ingest would keep it for ever.
        let _ = self.ingest.close();
    }
}

fn at(address: String) -> Postgres {
    let schema = schema();
    Postgres { ingest: options(&schema).connect(&address).unwrap(), address, schema }
}

/// Two databases of the same server.
fn spread() -> String {
    static SECOND: LazyLock<String> = LazyLock::new(|| {
        let name = format!("second_{}", std::process::id());
        sql(&address(), &format!("create database {name}"));
        name
    });
    let first = address();
    let (server, _) = first.rsplit_once('/').unwrap();
    format!("north={first} south={server}/{}", *SECOND)
}

/// The services of all tests.
static SERVICES: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// A client of a service whose log is spread over two databases.
struct Served {
    client: Ingest,
    service: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    schema: String,
}

fn serve(schema: &str) -> (Ingest, (oneshot::Sender<()>, JoinHandle<()>)) {
    let ingest = options(schema).connect(&spread()).unwrap();
    let mut config = Config::default();
    config.listen.set_port(0);
    (config.drain_ms, config.allow_reset, config.backend) = (0, true, Some(spread().into()));
    let server = SERVICES.block_on(Server::bind(ingest, config)).unwrap();
    let address = format!("http://{}", server.address());
    let (stop, stopped) = oneshot::channel::<()>();
    let running = SERVICES.spawn(async move { server.run(async { drop(stopped.await) }).await.unwrap() });
    (stratalog_client::connect(&address).unwrap(), (stop, running))
}

impl Served {
    fn end(&mut self) {
        let _ = self.client.close();
        if let Some((stop, running)) = self.service.take() {
            drop(stop);
            SERVICES.block_on(running).unwrap();
        }
    }
}

impl Backend for Served {
    fn ingest(&self) -> Ingest {
        self.client.clone()
    }

    fn restart(&mut self) -> Result<Option<Ingest>> {
        self.end();
        let (client, service) = serve(&self.schema);
        (self.client, self.service) = (client, Some(service));
        Ok(Some(self.ingest()))
    }

    fn has_global_order(&self) -> bool {
        false
    }

    fn timeout(&self) -> Duration {
        timeout()
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.end();
    }
}

fn served() -> Served {
    let schema = schema();
    let (client, service) = serve(&schema);
    Served { client, service: Some(service), schema }
}

mod direct {
    testkit::conformance_tests!(super::at(super::address()));
}

mod two_databases {
    testkit::conformance_tests!(super::at(super::spread()));
}

mod through_the_service_over_two {
    testkit::conformance_tests!(super::served());
}

#[test]
fn purge_on_advance() {
    let (address, schema) = (address(), schema());
    let ingest =
        options(&schema).consumers(ConsumerOptions::new().purge_on_advance(true)).connect(&address).unwrap();
    testkit::conformance::check_purge_on_advance(&Postgres { ingest, address, schema }).unwrap();
}
