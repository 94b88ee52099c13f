//! In-memory storage that tracks durable writes, yields during syncs, and can fail a sync.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stratalog::Result;
use stratalog::storage::{
    Access, DirectoryEntry, Mapping, MemoryStorage, Space, Storage, StorageFile, StorageLock,
};

/// A handle to a shared disk. Its locks are invisible to shuttle and must not be held across a yield.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    memory: MemoryStorage,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The unsynced writes of each file. Entries follow renames.
    unsynced: HashMap<String, Arc<Mutex<Unsynced>>>,
    durable: Vec<Vec<u8>>,
    syncs: u64,
    fail_at: Option<u64>,
    failed: bool,
    has_pauses: bool,
    space: Option<Space>,
}

#[derive(Debug, Default)]
struct Unsynced {
    writes: Vec<Vec<u8>>,
    /// Syncs of temporary files are never failed, because the log would simply discard the file.
    temporary: bool,
}

impl Disk {
    /// Returns a disk that needs zero-filling, and whose clock makes the log see a pause before every batch.
    pub(crate) fn with_pauses() -> Disk {
        let disk = Disk::default();
        disk.state.lock().unwrap().has_pauses = true;
        disk
    }

    /// Returns a disk that reports its free space, so that a log can recover after [`fill`](Self::fill).
    pub(crate) fn with_space() -> Disk {
        let disk = Disk::default();
        disk.state.lock().unwrap().space = Some(Space::new(4 << 20, 4 << 20));
        disk
    }

    /// Reports from now on that there is no free space, which makes a log refuse to allocate segments for batches.
    pub(crate) fn fill(&self) {
        self.state.lock().unwrap().space.as_mut().unwrap().available_bytes = 0;
    }

    pub(crate) fn is_durable(&self, payload: &[u8]) -> bool {
        let state = self.state.lock().unwrap();
        state.durable.iter().any(|write| write.windows(payload.len()).any(|window| window == payload))
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.state.lock().unwrap().syncs
    }

    /// Lets `n` more syncs succeed, then fails one and discards its writes.
    pub(crate) fn fail_after(&self, n: u64) {
        let mut state = self.state.lock().unwrap();
        state.fail_at = Some(state.syncs + n + 1);
    }

    /// Returns whether the injected failure has occurred.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().unwrap().failed
    }

    /// Returns a copy of the disk as a process crash would leave it.
    pub(crate) fn after_crash(&self) -> Disk {
        Disk { memory: self.memory.copy().unwrap(), ..Disk::default() }
    }

    /// Corrupts the table of the frame that starts with `payload`, which must be in the first segment.
    pub(crate) fn corrupt_frame(&self, payload: &[u8]) {
        let file = self.memory.open("00000000000000000001.segment", Access::Write).unwrap();
        let mut bytes = vec![0; 8 << 10];
        file.read_at(&mut bytes, 0).unwrap();
        let position = bytes.windows(payload.len()).position(|window| window == payload).unwrap() - 1;
        file.write_at(&[!bytes[position]], position as u64).unwrap();
    }

    fn file(&self, name: &str, file: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        let unsynced = Arc::clone(self.state.lock().unwrap().unsynced.entry(name.to_owned()).or_default());
        unsynced.lock().unwrap().temporary = name.ends_with(".tmp");
        Arc::new(File { file, unsynced, state: Arc::clone(&self.state) })
    }
}

/// Gives the scheduler a chance to run another thread.
fn yield_point() {
    shuttle::thread::sleep(Duration::ZERO);
}

impl Storage for Disk {
    fn name(&self) -> String {
        self.memory.name()
    }

    fn lock(&self) -> Result<Box<dyn StorageLock>> {
        self.memory.lock()
    }

    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        self.memory.list()
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.memory.create(name, len)?;
        self.state.lock().unwrap().unsynced.remove(name);
        Ok(self.file(name, file))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.file(name, self.memory.open(name, access)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.memory.rename(from, to)?;
        let mut state = self.state.lock().unwrap();
        if let Some(unsynced) = state.unsynced.remove(from) {
            unsynced.lock().unwrap().temporary = false;
            state.unsynced.insert(to.to_owned(), unsynced);
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.memory.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        yield_point();
        self.memory.sync_directory()
    }

    fn space(&self) -> Option<Space> {
        self.state.lock().unwrap().space
    }

    fn unix_micros(&self) -> i64 {
        let tick = self.memory.unix_micros();
        if self.state.lock().unwrap().has_pauses { tick % 1_000_000 * 1_000_000_000 } else { tick }
    }

    fn uptime_micros(&self) -> i64 {
        self.memory.uptime_micros()
    }

    fn random(&self) -> u64 {
        self.memory.random()
    }
}

#[derive(Debug)]
struct File {
    file: Arc<dyn StorageFile>,
    unsynced: Arc<Mutex<Unsynced>>,
    state: Arc<Mutex<State>>,
}

impl StorageFile for File {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.read_at(buffer, position)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.file.write_at(bytes, position)?;
        self.unsynced.lock().unwrap().writes.push(bytes.to_vec());
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    /// Makes the writes that preceded the call durable. Writes made during the call are not covered.
    fn sync(&self) -> io::Result<()> {
        let (writes, temporary) = {
            let mut unsynced = self.unsynced.lock().unwrap();
            (std::mem::take(&mut unsynced.writes), unsynced.temporary)
        };
        yield_point();
        let fails = {
            let mut state = self.state.lock().unwrap();
            state.syncs += u64::from(!temporary);
            let fails = !temporary && state.fail_at == Some(state.syncs);
            if fails {
                state.failed = true;
            } else {
                state.durable.extend(writes);
            }
            fails
        };
        yield_point();
        if fails { Err(io::Error::other("injected sync failure")) } else { Ok(()) }
    }

    fn needs_zero_fill(&self) -> bool {
        self.state.lock().unwrap().has_pauses
    }

    fn map(&self, len: u64) -> io::Result<Option<Mapping>> {
        self.file.map(len)
    }
}
