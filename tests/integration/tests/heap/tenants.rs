//! The memory of consumers that read a little from each of many places.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use stratalog::ingest::{IngestOptions, OperationRecord};
use stratalog::{Durability, LogOffset, Options, ReadMode, Start, SubscribeOptions};
use testkit::TIMEOUT;

use crate::allocator::{heap_bytes, serialize};

#[test]
fn queued_subscription_holds_no_records() {
    const TENANTS: usize = 40;
    let _guard = serialize();
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().durability(Durability::Buffered(None)).read_mode(ReadMode::Positioned);
    let ingest = IngestOptions::new().log(options.max_callback_threads(1)).open(dir.path()).unwrap();
    let records = vec![OperationRecord::add("a").embedding([0.5; 32]); 4_000];
    for n in 0..TENANTS {
        ingest.submit_embeddings(format!("tenant-{n}"), &records).unwrap();
    }

    let before = heap_bytes();
    let (tx, rx) = mpsc::channel();
    let options = SubscribeOptions::from(Start::cursor("c")).advance_cursor(false);
    let _all = ingest.subscribe_all(options, move |_, _| {
        // This outlasts a time slice.
        thread::sleep(Duration::from_millis(11));
        Ok(tx.send(heap_bytes())?)
    });
    let peak = (0..2 * TENANTS).map(|_| rx.recv_timeout(TIMEOUT).unwrap()).max().unwrap();
    assert!(peak < before + (3 << 20), "the consumer took {} bytes", peak - before);
}

/// The service counts only the payloads of a page against its budget.
#[test]
fn page_holds_only_its_own_records() {
    let _guard = serialize();
    let dir = tempfile::tempdir().unwrap();
    let ingest =
        IngestOptions::new().log(Options::new().read_mode(ReadMode::Positioned)).open(dir.path()).unwrap();
    ingest.submit_embeddings("a", &vec![OperationRecord::add("a").embedding([0.5; 32]); 4_000]).unwrap();

    let before = heap_bytes();
    let _pages = [(); 100].map(|()| ingest.collection("a").read_page(LogOffset(1), 1, 1 << 20).unwrap());
    assert!(heap_bytes() < before + (3 << 20), "the pages take {} bytes", heap_bytes() - before);
}
