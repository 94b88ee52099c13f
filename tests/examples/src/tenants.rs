//! The service must stop even on a runtime with one thread, which waits while the subscription is dropped.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use stratalog::StreamId;
use stratalog::ingest::{Ingest, OperationRecord};

use crate::examples::tenants::{SearchIndex, Service};

#[test]
fn drop_on_a_current_thread_runtime_outlasts_a_hung_index() {
    let backlog = on_current_thread(async || {
        let ingest = Ingest::ephemeral().unwrap();
        let index = Arc::new(SearchIndex::default());
        let _hung = index.tenants.lock().await;
        let service = start_indexing(&ingest, &index).await;
        drop(service);
        ingest.collection("acme").cursor("indexer").backlog().unwrap()
    });
    assert_eq!(backlog, 1);
}

#[test]
fn shutdown_finishes_the_running_batch() {
    let rows = on_current_thread(async || {
        let index = Arc::new(SearchIndex::default());
        let service = start_indexing(&Ingest::ephemeral().unwrap(), &index).await;
        service.shut_down().await.unwrap();
        index.tenants.lock().await.values().map(|rows| rows.len()).sum::<usize>()
    });
    assert_eq!(rows, 1);
}

/// Returns a service whose indexer has passed a document to the index.
async fn start_indexing(ingest: &Ingest, index: &Arc<SearchIndex>) -> Service {
    let service = Service::start(ingest.clone(), Arc::clone(index)).unwrap();
    let (status, message) =
        service.handle_upload(StreamId::named("acme"), &[OperationRecord::add("a")]).await;
    assert_eq!(status, 202, "{message}");
    testkit::wait_until("the index has the batch", || index.batches.load(Ordering::SeqCst) > 0);
    service
}

/// Runs `test` on a runtime with one thread, and fails if it hangs.
fn on_current_thread<T: Send + 'static>(test: impl AsyncFnOnce() -> T + Send + 'static) -> T {
    testkit::with_timeout(|| {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test())
    })
}
