//! Implements a custom `Storage` that counts syncs and bytes written.
//!
//! A log performs all I/O through the `Storage` trait, so an implementation can observe, modify or reject any
//! call. This one forwards to `DiskStorage`. Its output shows the effect of group commit: concurrent
//! producers share a sync.
//!
//! It keeps the defaults of the optional methods for snapshots, read-only logs and faster I/O. A wrapper for
//! production should forward those too.
//!
//! ```sh
//! cargo run --release --example counting_storage
//! ```

use std::error::Error;
use std::io;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use stratalog::StreamId;
use stratalog::ingest::{IngestOptions, OperationRecord};
use stratalog::storage::{
    Access, DirectoryEntry, DiskStorage, Mapping, Space, Storage, StorageFile, StorageLock,
};

fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    println!(
        "{:>9} {:>8} {:>7} {:>12} {:>14} {:>9}",
        "producers", "batches", "syncs", "batches/sync", "bytes written", "time"
    );
    for producers in [1, 4, 16, 64] {
        let directory = tempfile::tempdir()?;
        let counts = Arc::new(Counts::default());
        let storage =
            CountingStorage { inner: DiskStorage::create(directory.path())?, counts: Arc::clone(&counts) };
        let ingest = IngestOptions::new().open_storage(Arc::new(storage))?;
        let before = counts.load();
        let started = Instant::now();
        let batches_per_producer = 640 / producers;
        thread::scope(|scope| {
            let produce = |producer: u128| {
                let collection = StreamId::from_u128(producer);
                let record = OperationRecord::upsert("a").embedding(vec![0.5f32; 384]);
                (0..batches_per_producer)
                    .try_for_each(|_| ingest.submit_embedding(collection, &record).map(drop))
            };
            let threads: Vec<_> =
                (0..producers).map(|producer| scope.spawn(move || produce(producer as u128))).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })?;
        let syncs = counts.load().0 - before.0;
        let bytes = counts.load().1 - before.1;
        let batches = batches_per_producer * producers;
        println!(
            "{producers:>9} {batches:>8} {syncs:>7} {:>12.1} {bytes:>14} {:>9.1?}",
            batches as f64 / syncs as f64,
            started.elapsed()
        );
        ingest.close()?;
    }
    Ok(())
}

#[derive(Debug, Default)]
struct Counts {
    syncs: AtomicU64,
    bytes: AtomicU64,
}

impl Counts {
    fn load(&self) -> (u64, u64) {
        (self.syncs.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}

#[derive(Debug)]
struct CountingStorage {
    inner: DiskStorage,
    counts: Arc<Counts>,
}

impl CountingStorage {
    fn wrap(&self, inner: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        Arc::new(CountingFile { inner, counts: Arc::clone(&self.counts) })
    }
}

impl Storage for CountingStorage {
    fn name(&self) -> String {
        self.inner.name()
    }

    fn lock(&self) -> stratalog::Result<Box<dyn StorageLock>> {
        self.inner.lock()
    }

    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        self.inner.list()
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.inner.create(name, len).map(|file| self.wrap(file))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>> {
        self.inner.open(name, access).map(|file| self.wrap(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.inner.sync_directory()
    }

    // The default would let the log open an incomplete copy of a directory.
    fn check_takeover(&self) -> io::Result<()> {
        self.inner.check_takeover()
    }

    fn has_lock_file(&self) -> bool {
        self.inner.has_lock_file()
    }

    fn space(&self) -> Option<Space> {
        self.inner.space()
    }

    fn unix_micros(&self) -> i64 {
        self.inner.unix_micros()
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

#[derive(Debug)]
struct CountingFile {
    inner: Arc<dyn StorageFile>,
    counts: Arc<Counts>,
}

impl StorageFile for CountingFile {
    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.inner.read_at(buffer, position)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.counts.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.inner.write_at(bytes, position)
    }

    fn store_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.counts.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.inner.store_at(bytes, position)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.counts.syncs.fetch_add(1, Ordering::Relaxed);
        self.inner.sync()
    }

    fn map(&self, len: u64) -> io::Result<Option<Mapping>> {
        self.inner.map(len)
    }
}
