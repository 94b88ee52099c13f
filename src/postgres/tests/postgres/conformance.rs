//! Runs the conformance suite directly and through the log service.

use std::sync::LazyLock;

use stratalog::ingest::{ConsumerOptions, Ingest, Result};
use stratalog_service::{Config, Server};
use testkit::conformance::Backend;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::support::{address, options, schema};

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
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // A callback that owns a handle would otherwise keep the log open.
        let _ = self.ingest.close();
    }
}

fn connect(address: String) -> Postgres {
    let schema = schema();
    Postgres { ingest: options(&schema).connect(&address).unwrap(), address, schema }
}

/// The runtime shared by all services.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// A log service and its client.
struct Service {
    client: Ingest,
    service: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    schema: String,
}

fn serve(schema: &str) -> (Ingest, (oneshot::Sender<()>, JoinHandle<()>)) {
    let ingest = options(schema).connect(&address()).unwrap();
    let mut config = Config::default();
    config.listen.set_port(0);
    (config.drain_ms, config.allow_reset, config.backend) = (0, true, Some(address().into()));
    let server = RUNTIME.block_on(Server::bind(ingest, config)).unwrap();
    let address = format!("http://{}", server.address());
    let (stop_tx, stop_rx) = oneshot::channel::<()>();
    let task = RUNTIME.spawn(async move { server.run(async { drop(stop_rx.await) }).await.unwrap() });
    (stratalog_client::connect(&address).unwrap(), (stop_tx, task))
}

impl Service {
    fn shut_down(&mut self) {
        let _ = self.client.close();
        if let Some((stop_tx, task)) = self.service.take() {
            drop(stop_tx);
            RUNTIME.block_on(task).unwrap();
        }
    }
}

impl Backend for Service {
    fn ingest(&self) -> Ingest {
        self.client.clone()
    }

    fn restart(&mut self) -> Result<Option<Ingest>> {
        self.shut_down();
        let (client, service) = serve(&self.schema);
        (self.client, self.service) = (client, Some(service));
        Ok(Some(self.ingest()))
    }

    fn has_global_order(&self) -> bool {
        false
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.shut_down();
    }
}

fn start_service() -> Service {
    let schema = schema();
    let (client, service) = serve(&schema);
    Service { client, service: Some(service), schema }
}

mod direct {
    testkit::conformance_tests!(super::connect(super::address()));
}

mod service {
    testkit::conformance_tests!(super::start_service());
}

#[test]
fn purge_on_advance() {
    let (address, schema) = (address(), schema());
    let ingest =
        options(&schema).consumers(ConsumerOptions::new().purge_on_advance(true)).connect(&address).unwrap();
    testkit::conformance::check_purge_on_advance(&Postgres { ingest, address, schema }).unwrap();
}
