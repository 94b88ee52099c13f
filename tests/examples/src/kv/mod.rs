//! The key-value store must always hold the result of a prefix of its writes.
//!
//! Most scenarios also run on a [`control`], which shows that they detect the mistakes that the example avoids.

mod concurrency;
mod control;
mod recovery;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt;
use stratalog::Stream;
use stratalog::storage::Storage;

use crate::examples::kv_store::Store;

type Entries = BTreeMap<String, String>;
type Changes = Vec<(String, Option<String>)>;

/// What the example and its control have in common.
trait Database: Sized + Send + Sync + 'static {
    fn open(writes: Stream, files: Arc<dyn Storage>) -> io::Result<Self>;
    fn entries(&self) -> io::Result<Entries>;
    async fn write(&self, changes: Changes) -> io::Result<()>;
    fn save(&self) -> io::Result<()>;
    fn back_up(&self, directory: &Path) -> io::Result<()>;

    fn write_blocking(&self, changes: Changes) -> io::Result<()> {
        pollster::block_on(self.write(changes))
    }

    /// Queues a write, whose writer wakes only when the caller awaits it. Dropping the result cancels it.
    fn start_write(&self, changes: Changes) -> Pin<Box<dyn Future<Output = io::Result<()>> + '_>> {
        let mut write = Box::pin(self.write(changes));
        match write.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => std::future::ready(result).boxed_local(),
            Poll::Pending => write,
        }
    }
}

impl Database for Store {
    fn open(writes: Stream, files: Arc<dyn Storage>) -> io::Result<Self> {
        Store::open(writes, files)
    }

    fn entries(&self) -> io::Result<Entries> {
        self.read(Entries::clone)
    }

    async fn write(&self, changes: Changes) -> io::Result<()> {
        let changes: Vec<_> = changes.iter().map(|(key, value)| (key.as_str(), value.as_deref())).collect();
        Store::write(self, &changes).await
    }

    fn save(&self) -> io::Result<()> {
        Store::save(self)
    }

    fn back_up(&self, directory: &Path) -> io::Result<()> {
        Store::back_up(self, directory)
    }
}

/// Applies changes to a model.
fn apply(model: &mut Entries, changes: &Changes) {
    for (key, value) in changes {
        match value {
            Some(value) => model.insert(key.clone(), value.clone()),
            None => model.remove(key),
        };
    }
}
