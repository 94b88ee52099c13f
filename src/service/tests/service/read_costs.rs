//! How much a consumer makes the service read and send, beyond the records that it receives.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use stratalog::ingest::{IngestOptions, OperationRecord};
use stratalog::internal::MAX_TURN;
use stratalog::storage::MemoryStorage;
use stratalog::{LogOffset, Options, ReadMode, Start, SubscribeOptions};
use stratalog_client::ClientOptions;
use testkit::TIMEOUT;
use testkit::wrapped::{ReadCounter, WrappedStorage};
use tokio::runtime::Runtime;

use crate::proxy;
use crate::support::*;

fn records(count: usize, bytes: usize) -> Vec<OperationRecord> {
    vec![OperationRecord::add("a").document("x".repeat(bytes)); count]
}

#[test]
fn lagging_tenants_that_share_a_thread_fetch_each_record_once() {
    const RECORD_BYTES: usize = 6_144;
    let runtime = Runtime::new().unwrap();
    let service = runtime.block_on(TestServer::start());
    for tenant in ["a", "b", "c"] {
        service.ingest.submit_embeddings(tenant, &records(100, RECORD_BYTES)).unwrap();
    }
    let received = Arc::new(AtomicUsize::new(0));
    let address = runtime.block_on(proxy::counting(service.address, Arc::clone(&received)));
    let consumer =
        ClientOptions::new().max_callback_threads(1).connect(&format!("http://{address}")).unwrap();

    let (tx, rx) = mpsc::channel();
    let options = SubscribeOptions::from(Start::cursor("c")).max_batch_bytes(256 << 10);
    let all = consumer.subscribe_all(options, move |_, entries| {
        thread::sleep(MAX_TURN);
        Ok(entries.iter().try_for_each(|_| tx.send(()))?)
    });
    (0..300).for_each(|_| rx.recv_timeout(TIMEOUT).unwrap());
    drop(all.unwrap());
    let ratio = received.load(Ordering::SeqCst) as f64 / (300 * RECORD_BYTES) as f64;
    assert!(ratio <= 1.1, "the consumer received {ratio} times the data");
    runtime.block_on(service.shutdown());
}

#[test]
fn small_page_reads_little_of_a_large_append() {
    let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), ReadCounter::default());
    let log = testkit::open(&Options::new().read_mode(ReadMode::Positioned), &storage);
    let ingest = IngestOptions::new().wrap(log).unwrap();
    ingest.submit_embeddings("a", &records(5_000, 1_536)).unwrap();
    let runtime = Runtime::new().unwrap();
    let service = runtime.block_on(TestServer::with_ingest(ingest, |_| {}));
    let collection = connect(service.address).collection("a");
    for count in [32, 100] {
        let bytes = storage.count(|| {
            let page = collection.read_page(LogOffset(2_000), count, u64::MAX).unwrap();
            collection.cursor("c").advance(page[count - 1].seq_id).unwrap();
        });
        assert!(bytes < 512 << 10, "{count} records took {bytes} bytes");
    }
    runtime.block_on(service.shutdown());
}
