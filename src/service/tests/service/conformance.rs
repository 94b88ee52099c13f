//! A log that is served keeps every promise of the contract, as one in this process does: also where the network
//! between them delays, and cuts connections.

use std::sync::LazyLock;
use std::time::Duration;

use stratalog::Options;
use stratalog::ingest::{ConsumerOptions, Ingest, Result};
use stratalog_client::ClientOptions;
use stratalog_service::{Config, Server};
use testkit::conformance::Backend;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::backend::{TestLog, is_postgres};
use crate::bad_network;

/// The services of all tests.
static SERVICES: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

struct Remote {
    client: Ingest,
    service: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    log: TestLog,
    network: Network,
}

/// What is between client and service.
#[derive(Debug, Clone, Copy)]
enum Network {
    Good,
    Bad,
}

fn serve(log: &TestLog, network: Network) -> (Ingest, (oneshot::Sender<()>, JoinHandle<()>)) {
    // Small segments, so that purges free some.
    let options = Options::new().segment_bytes(64 << 10).checkpoint_bytes(64 << 10);
    let ingest = log.open_with(options);
    let mut config = Config::default();
    log.configure(&mut config);
    config.listen.set_port(0);
    config.drain_ms = 0;
    config.allow_reset = true;
    let server = SERVICES.block_on(Server::bind(ingest, config)).unwrap();
    let address = match network {
        Network::Good => server.address(),
        Network::Bad => SERVICES.block_on(bad_network::before(server.address(), 1)),
    };
    let address = format!("http://{address}");
    let (stop, stopped) = oneshot::channel::<()>();
    let running = SERVICES.spawn(async move { server.run(async { drop(stopped.await) }).await.unwrap() });
    (ClientOptions::new().deadline(Duration::from_secs(120)).connect(&address).unwrap(), (stop, running))
}

impl Remote {
    fn end(&mut self) {
        let _ = self.client.close();
        if let Some((stop, running)) = self.service.take() {
            drop(stop);
            SERVICES.block_on(running).unwrap();
        }
    }
}

impl Backend for Remote {
    fn ingest(&self) -> Ingest {
        self.client.clone()
    }

    fn has_one_order(&self) -> bool {
        !is_postgres()
    }

    fn longest_wait(&self) -> Duration {
        Duration::from_secs(120)
    }

    fn restart(&mut self) -> Result<Option<Ingest>> {
        self.end();
        let (client, service) = serve(&self.log, self.network);
        (self.client, self.service) = (client, Some(service));
        Ok(Some(self.ingest()))
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.end();
    }
}

fn remote(network: Network) -> Remote {
    let log = TestLog::new();
    let (client, service) = serve(&log, network);
    Remote { client, service: Some(service), log, network }
}

mod good_network {
    testkit::conformance_tests!(super::remote(super::Network::Good));
}

mod bad_network_between {
    testkit::conformance_tests!(super::remote(super::Network::Bad));
}

#[test]
fn purge_on_advance() {
    let mut remote = remote(Network::Good);
    let options = ClientOptions::new().consumers(ConsumerOptions::new().purge_on_advance(true));
    remote.client = options.connect(remote.client.address()).unwrap();
    testkit::conformance::check_purge_on_advance(&remote).unwrap();
}
