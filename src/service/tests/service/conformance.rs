//! Runs the conformance suite through the client and the service, on a reliable and on a flaky network.

use std::sync::LazyLock;
use std::time::Duration;

use stratalog::ingest::{ConsumerOptions, Ingest, Result};
use stratalog_client::ClientOptions;
use testkit::TIMEOUT;
use testkit::conformance::Backend;
use tokio::runtime::Runtime;

use crate::proxy;
use crate::support::*;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

#[derive(Debug, Clone, Copy)]
enum Network {
    Reliable,
    Flaky,
}

struct Remote {
    client: Ingest,
    service: Option<TestServer>,
    log: TestLog,
    network: Network,
}

impl Remote {
    fn start(log: TestLog, network: Network) -> Self {
        // With small segments, purges also reclaim files.
        let ingest = log.open_with(testkit::small_options());
        let service = RUNTIME.block_on(TestServer::with_ingest(ingest, |config| {
            log.configure(config);
            config.allow_reset = true;
        }));
        let address = match network {
            Network::Reliable => service.address,
            Network::Flaky => RUNTIME.block_on(proxy::flaky(service.address, fastrand::u64(..))),
        };
        Remote { client: connect(address), service: Some(service), log, network }
    }

    fn shutdown(&mut self) {
        let _ = self.client.close();
        if let Some(service) = self.service.take() {
            RUNTIME.block_on(service.shutdown());
        }
    }
}

impl Backend for Remote {
    fn ingest(&self) -> Ingest {
        self.client.clone()
    }

    fn has_global_order(&self) -> bool {
        !is_postgres()
    }

    fn timeout(&self) -> Duration {
        3 * TIMEOUT
    }

    fn restart(&mut self) -> Result<Option<Ingest>> {
        self.shutdown();
        *self = Remote::start(self.log.clone(), self.network);
        Ok(Some(self.ingest()))
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.shutdown();
    }
}

mod reliable_network {
    use super::*;
    testkit::conformance_tests!(Remote::start(TestLog::new(), Network::Reliable));
}

mod flaky_network {
    use super::*;
    testkit::conformance_tests!(Remote::start(TestLog::new(), Network::Flaky));
}

#[test]
fn purge_on_advance() {
    let mut remote = Remote::start(TestLog::new(), Network::Reliable);
    let options = ClientOptions::new().consumers(ConsumerOptions::new().purge_on_advance(true));
    remote.client = options.connect(remote.client.address()).unwrap();
    testkit::conformance::check_purge_on_advance(&remote).unwrap();
}
