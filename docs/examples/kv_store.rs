//! A key-value store that is correct in every durability mode.
//!
//! The data lives in a *memtable*, and each write goes to the log first. From time to time the store saves a
//! copy of the memtable and purges the records that it covers. To recover, the store loads the saved state
//! and replays the records after it.
//!
//! ```sh
//! cargo run --example kv_store
//! ```

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use stratalog::storage::{Access, DiskStorage, Storage};
use stratalog::{Durability, Options, SeqId, Stream};

fn main() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let open = || {
        let log = Options::new().durability(Durability::BUFFERED).open(directory.path().join("log"))?;
        Store::open(log.stream("writes"), Arc::new(DiskStorage::create(directory.path().join("data"))?))
    };

    let mut store = open()?;
    store.write(&[("alice", Some("100")), ("bob", Some("20"))])?;
    store.save()?;
    store.write(&[("alice", Some("120")), ("bob", None)])?;
    drop(store);

    // The first write is recovered from the saved state, and the second from the log.
    println!("{:?}", open()?.memtable());
    Ok(())
}

/// A map of strings that survives crashes.
pub struct Store {
    writes: Stream,
    /// The saved state's directory. `std::fs` would do, but tests can replace a `Storage` with a simulated disk.
    files: Arc<dyn Storage>,
    memtable: BTreeMap<String, String>,
    /// The last record that the memtable reflects.
    applied: SeqId,
}

impl Store {
    /// Recovers the store, which is empty at first.
    pub fn open(writes: Stream, files: Arc<dyn Storage>) -> io::Result<Store> {
        let (applied, memtable) = match files.open("state", Access::Read) {
            Ok(file) => {
                let mut bytes = vec![0; file.size()? as usize];
                file.read_at(&mut bytes, 0)?;
                serde_json::from_slice(&bytes)?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => (0, BTreeMap::new()),
            Err(error) => return Err(error),
        };
        let mut store = Store { writes, files, memtable, applied: SeqId(applied) };
        // Unlike `read(..)`, this fails if the log does not continue where the saved state ends.
        for record in store.writes.read(store.applied.next()..)? {
            let record = record?;
            let (key, value) = serde_json::from_slice(&record.payload)?;
            store.apply(record.seq_id, key, value);
        }
        Ok(store)
    }

    /// Returns the store's contents.
    pub fn memtable(&self) -> &BTreeMap<String, String> {
        &self.memtable
    }

    /// Sets each key to its value, or deletes it if the value is `None`.
    ///
    /// The changes are one batch, so a crash keeps all of them or none. They are as durable as the log's
    /// `Durability` makes them.
    pub fn write(&mut self, changes: &[(&str, Option<&str>)]) -> io::Result<()> {
        let records = changes.iter().map(serde_json::to_vec).collect::<Result<Vec<_>, _>>()?;
        // If the append fails, the memtable must stay as it is.
        let appended = self.writes.append(records)?;
        for (seq_id, (key, value)) in appended.seq_ids().zip(changes) {
            self.apply(seq_id, key.to_string(), value.map(String::from));
        }
        Ok(())
    }

    fn apply(&mut self, seq_id: SeqId, key: String, value: Option<String>) {
        match value {
            Some(value) => self.memtable.insert(key, value),
            None => self.memtable.remove(&key),
        };
        self.applied = seq_id;
    }

    /// Saves the memtable and frees the log's space. A crash between any two steps loses nothing.
    pub fn save(&self) -> io::Result<()> {
        // 1. Sync the log. In a buffered mode, a power loss could otherwise leave it behind the saved state, and
        //    the store would fail to open with `Error::Diverged`.
        self.writes.log().sync()?;

        // 2. Replace the saved state atomically. The data and its position share a file, so they always agree.
        let bytes = serde_json::to_vec(&(self.applied.0, &self.memtable))?;
        let file = self.files.create("state.tmp", bytes.len() as u64)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
        self.files.rename("state.tmp", "state")?;
        self.files.sync_directory()?;

        // 3. Purge the records, now that the saved state is durable.
        self.writes.purge(self.applied)?;
        Ok(())
    }
}
