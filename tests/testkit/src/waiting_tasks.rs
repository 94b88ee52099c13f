//! Many tasks that read their own writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use stratalog::ingest::{Collection, Feed, Ingest, OperationRecord};

use crate::store::MemoryStore;
use crate::wrapped::Gate;
use crate::{TIMEOUT, thread_count};

pub const TASKS: usize = 10_000;

/// A feed whose store is stuck until all tasks have appended.
pub struct WaitingTasks {
    collection: Collection,
    store: Arc<MemoryStore>,
    feed: Feed,
    gate: Gate,
    appended: AtomicUsize,
}

impl WaitingTasks {
    pub fn new(ingest: &Ingest) -> WaitingTasks {
        let (collection, store, gate) = (ingest.collection("acme"), MemoryStore::new(true), Gate::default());
        let (id, stuck) = (collection.id(), gate.clone());
        store.set_hook(move |_, _, collection| {
            if collection == id {
                stuck.pass();
            }
            Ok(())
        });
        gate.close();
        let feed = ingest.feed(Arc::clone(&store), "feed").unwrap();
        WaitingTasks { collection, store, feed, gate, appended: AtomicUsize::new(0) }
    }

    /// Runs one of the tasks, and checks the number of the process's threads.
    pub async fn run(&self, number: usize) {
        let record = OperationRecord::upsert(number.to_string());
        let seq_id = self.collection.append_async([record]).await.unwrap().first_seq_id;
        if self.appended.fetch_add(1, Ordering::SeqCst) == TASKS - 1 {
            self.gate.open();
        }
        self.feed.wait_for_async("acme", seq_id, 3 * TIMEOUT).await.unwrap();
        if number.is_multiple_of(1000) {
            assert!(thread_count() < 20, "{} threads", thread_count());
            assert!(self.store.table("acme").rows.contains_key(&number.to_string()));
        }
    }
}
