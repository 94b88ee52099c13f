//! An async service with a collection for each tenant, and one indexer for all of them. Needs the `async` feature.
//!
//! Tenants appear by writing. The indexer finds them, retries for each on its own while the search index is down,
//! and purges what it has indexed. A tenant that writes faster than it can be indexed has to wait. The same code
//! works with an `Ingest` that is connected to the service or to PostgreSQL.
//!
//! ```sh
//! cargo run --example tenants
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog::ingest::{Ingest, LogRecord, OperationRecord, Subscriptions};
use stratalog::{Start, StreamName, SubscribeOptions};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::{JoinSet, spawn_blocking};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const CURSOR: &str = "indexer";
/// The number of records that a tenant may have waiting for the indexer.
const MAX_BACKLOG: u64 = 100;
/// How long a request waits for the indexer before it is refused.
const MAX_WAIT: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<()> {
    // This reports each tenant whose indexing fails or stops.
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let directory = tempfile::tempdir()?;
    let index = Arc::new(SearchIndex::default());
    let service = Service::start(Ingest::open(directory.path())?, Arc::clone(&index))?;

    index.is_down.store(true, Ordering::SeqCst);
    let mut clients = JoinSet::new();
    for tenant in ["acme", "globex", "initech"] {
        clients.spawn(run_client(service.clone(), tenant));
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    service.print_status().await?;
    index.is_down.store(false, Ordering::SeqCst);
    clients.join_all().await.into_iter().collect::<Result<()>>()?;

    service.shut_down().await?;
    for (tenant, documents) in index.tenants.lock().await.iter() {
        println!("{tenant} has {} documents in the index", documents.len());
    }
    Ok(())
}

/// Uploads 500 documents, and waits until they can be searched.
async fn run_client(service: Service, tenant: &'static str) -> Result<()> {
    for request in 0..50 {
        let documents: Vec<_> = (0..10)
            .map(|n| OperationRecord::upsert(format!("{request}/{n}")).embedding([0.5, 1.0]))
            .collect();
        service.upload(tenant, &documents).await?;
    }
    service.limit_backlog(tenant, 0).await
}

#[derive(Clone)]
struct Service {
    ingest: Ingest,
    indexer: Arc<Subscriptions>,
}

impl Service {
    fn start(ingest: Ingest, index: Arc<SearchIndex>) -> Result<Self> {
        let runtime = Handle::current();
        let options = SubscribeOptions::new().start(Start::cursor(CURSOR)).purge(true);
        // Callbacks run on the log's own threads, where they may block. Returning acknowledges the records.
        let indexer = ingest
            .subscribe_all(options, move |tenant, entries| runtime.block_on(index.apply(tenant, entries)))?;
        Ok(Service { ingest, indexer: Arc::new(indexer) })
    }

    /// Handles a request. The documents are durable when this returns, and are indexed in the background.
    async fn upload(&self, tenant: &str, documents: &[OperationRecord]) -> Result<()> {
        self.limit_backlog(tenant, MAX_BACKLOG).await?;
        self.ingest.collection(tenant).append_async(documents).await?;
        Ok(())
    }

    /// Waits for the indexer to catch up if more than `limit` of the tenant's records are waiting for it.
    async fn limit_backlog(&self, tenant: &str, limit: u64) -> Result<()> {
        let collection = self.ingest.collection(tenant);
        let indexer = Arc::clone(&self.indexer);
        let wait = move || {
            if collection.cursor(CURSOR).backlog()? <= limit {
                return Ok(true);
            }
            indexer.wait_for(collection.id(), collection.stats()?.newest_seq_id, MAX_WAIT)
        };
        if spawn_blocking(wait).await?? { Ok(()) } else { Err("too many requests".into()) }
    }

    async fn print_status(&self) -> Result<()> {
        let indexer = Arc::clone(&self.indexer);
        for progress in spawn_blocking(move || indexer.status()).await?? {
            println!(
                "{}: {:?}, {} records behind",
                progress.collection, progress.state, progress.lag_records
            );
        }
        Ok(())
    }

    /// Lets running callbacks finish while the runtime can still serve them. The next start indexes the rest.
    async fn shut_down(self) -> Result<()> {
        spawn_blocking(move || self.indexer.unsubscribe()).await?;
        Ok(self.ingest.close_async().await?)
    }
}

/// Stands in for the async client of a search engine.
#[derive(Default)]
struct SearchIndex {
    tenants: Mutex<BTreeMap<String, BTreeMap<String, OperationRecord>>>,
    is_down: AtomicBool,
}

impl SearchIndex {
    async fn apply(&self, tenant: &StreamName, entries: &[LogRecord]) -> Result<()> {
        tokio::time::sleep(Duration::from_millis(2)).await;
        if self.is_down.load(Ordering::SeqCst) {
            return Err("the search index is down".into());
        }
        let mut tenants = self.tenants.lock().await;
        let documents = tenants.entry(tenant.to_string()).or_default();
        // A batch may be delivered again, which an upsert tolerates. The index keeps copies, because an entry would
        // keep its whole segment on the disk.
        documents.extend(entries.iter().map(|entry| (entry.record.id().to_owned(), entry.to_record())));
        Ok(())
    }
}
