//! Runs the conformance suite through the client and the service: over a flaky network to a local log, or
//! over a reliable one to PostgreSQL.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use stratalog::Result;
use stratalog::ingest::{Ingest, IngestOptions};
use stratalog::storage::MemoryStorage;
use testkit::TIMEOUT;
use testkit::conformance::Backend;
use tokio::runtime::Runtime;

use crate::chroma::Chroma;
use crate::proxy;
use crate::support::*;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

enum Service {
    InProcess(Box<TestServer>),
    /// A PostgreSQL backend shares its epochs with the clients in its process, so its retries would fence their calls.
    Daemon(Daemon),
}

struct Remote {
    client: Ingest,
    service: Option<Service>,
    log: TestLog,
    /// Replaces the log directory, whose syncs would dominate the run time.
    storage: MemoryStorage,
}

impl Remote {
    fn new() -> Self {
        Remote::start(TestLog::new(), MemoryStorage::with_system_clock())
    }

    fn start(log: TestLog, storage: MemoryStorage) -> Self {
        // None of these collections is Chroma's.
        let chroma = RUNTIME.block_on(async { Chroma::start() });
        if is_postgres() {
            let mut command = Daemon::command(&log);
            command.env("STRATALOG_CHROMA_SYSDB", chroma.address.to_string());
            command.env("STRATALOG_ALLOW_RESET", "true").env("STRATALOG_POSTGRES__POOL_SIZE", "8");
            // A batch with the most records that PostgreSQL allows must fit in a message.
            command.env("STRATALOG_LIMITS__MAX_MESSAGE_BYTES", (80 << 20).to_string());
            let (daemon, address) = Daemon::spawn(&mut command);
            return Remote { client: connect(address), service: Some(Service::Daemon(daemon)), log, storage };
        }
        // With small segments, purges also reclaim files.
        let options = IngestOptions::new().log(testkit::small_options().max_batch_records(MAX_BATCH_RECORDS));
        let ingest = options.open_storage(Arc::new(storage.clone())).unwrap();
        let service = RUNTIME.block_on(TestServer::with_ingest(ingest, |config| {
            log.configure(config);
            chroma.configure(config);
            config.allow_reset = true;
        }));
        let address = RUNTIME.block_on(proxy::flaky(service.address, fastrand::u64(..)));
        Remote {
            client: connect(address),
            service: Some(Service::InProcess(Box::new(service))),
            log,
            storage,
        }
    }

    fn shutdown(&mut self) {
        let _ = self.client.close();
        match self.service.take() {
            Some(Service::InProcess(service)) => RUNTIME.block_on(service.shutdown()),
            Some(Service::Daemon(daemon)) => daemon.terminate(),
            None => {}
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

    fn loses_responses(&self) -> bool {
        !is_postgres()
    }

    fn timeout(&self) -> Duration {
        3 * TIMEOUT
    }

    fn restart(&mut self) -> Result<Option<Ingest>> {
        self.shutdown();
        *self = Remote::start(self.log.clone(), self.storage.clone());
        Ok(Some(self.ingest()))
    }

    fn lose(&mut self, write: &mut dyn FnMut(&dyn Backend)) -> bool {
        let log = TestLog::new();
        let storage = self.storage.copy().unwrap();
        if is_postgres() {
            self.log.copy_to(&log);
        }
        write(self);
        *self = Remote::start(log, storage);
        true
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.shutdown();
    }
}

testkit::conformance_tests!(Remote::new());
