//! A deterministic simulated disk for crash and fault injection tests.
//!
//! Each file has a cached and a durable image, divided into blocks of eight sectors. Writes modify the cached
//! image, and a sync or [background writeback](SimulatedStorage::write_back) copies it to the durable one.
//!
//! * A power cut independently keeps, loses or tears each dirty block. It also keeps or loses each unsynced
//!   file length and directory update.
//! * A failed sync or writeback marks its blocks clean, so a later sync does not write them.
//! * A failed write may be partially applied.

mod content;
mod disk;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use fastrand::Rng;

use super::{Access, DirectoryEntry, Mapping, Space, Storage, StorageFile, StorageLock};
use crate::error::{Error, Result};
use crate::sync::Mutex;
use content::Content;
use disk::{Disk, NameChange, Unsynced, apply};

/// A [`Storage`] that simulates power cuts, I/O errors and a full disk. Clones share the same disk.
#[derive(Debug, Clone)]
pub struct SimulatedStorage {
    disk: Arc<Mutex<Disk>>,
}

impl SimulatedStorage {
    /// Creates an empty disk whose random behavior is determined by `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        Self::from_disk(Disk { fault_rng: rng.fork(), rng, ..Disk::default() })
    }

    fn from_disk(disk: Disk) -> Self {
        SimulatedStorage { disk: Arc::new(Mutex::new(disk)) }
    }

    /// Returns the number of storage calls so far.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.disk.lock().calls
    }

    /// Returns the number of injected failures, including those caused by a full disk. Reports of limited
    /// [space](Storage::space) count too, because a log may reject an append on that basis alone. A capacity of
    /// `u64::MAX` is no limit.
    #[must_use]
    pub fn injected(&self) -> u64 {
        self.disk.lock().injected
    }

    /// Makes storage call number `call` fail with a random error. Calls are numbered from 1.
    pub fn fail_call(&self, call: u64) {
        self.disk.lock().faults.calls.insert(call);
    }

    /// Makes file sync number `sync` fail. Syncs are numbered from 1.
    pub fn fail_sync(&self, sync: u64) {
        self.disk.lock().faults.syncs.insert(sync);
    }

    /// Limits the capacity to the space in use at storage call number `call`.
    pub fn full_from_call(&self, call: u64) {
        self.disk.lock().faults.full_from = Some(call);
    }

    /// Limits the total size of all files, or removes the limit. Existing data is not affected.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.disk.lock().capacity = bytes;
    }

    /// Sets the probability, out of 256, that a storage call also persists one unsynced change.
    pub fn write_back(&self, chance: u8) {
        self.disk.lock().write_back = chance;
    }

    /// Sets the clock, which may move backwards. Moving it beyond its highest value simulates the passage of time.
    pub fn set_clock(&self, unix_micros: i64) {
        let mut disk = self.disk.lock();
        disk.uptime = disk.uptime.max(disk.clock);
        disk.clock = unix_micros;
    }

    /// Captures the disk and the value of `progress` just before storage call number `call`.
    pub fn capture_at_call(&self, call: u64, progress: Arc<AtomicU64>) {
        self.disk.lock().faults.capture_at = Some((call, progress));
    }

    /// Takes the disk, with its page cache intact, and the value captured by
    /// [`capture_at_call`](Self::capture_at_call).
    #[must_use]
    pub fn take_capture(&self) -> Option<(SimulatedStorage, u64)> {
        self.disk.lock().faults.capture.take().map(|(disk, progress)| (Self::from_disk(*disk), progress))
    }

    /// Schedules a crash: storage call number `call` and all later calls fail without any effect.
    pub fn crash_at_call(&self, call: u64) {
        self.disk.lock().faults.crash_at = Some(call);
    }

    /// Returns the disk at the time of the scheduled crash, with its page cache intact, if that has occurred.
    #[must_use]
    pub fn crashed(&self) -> Option<SimulatedStorage> {
        self.disk.lock().faults.crashed.as_ref().map(|disk| Self::from_disk(disk.duplicate()))
    }

    /// Returns a copy of the disk as killing the process would leave it, with its page cache intact.
    #[must_use]
    pub fn after_kill(&self) -> SimulatedStorage {
        Self::from_disk(self.disk.lock().duplicate())
    }

    /// Returns a copy of the disk as a power cut would leave it.
    #[must_use]
    pub fn after_power_cut(&self, survives: Survives, seed: u64) -> SimulatedStorage {
        let mut disk = self.disk.lock().duplicate();
        let mut rng = Rng::with_seed(seed);
        disk.power_cut(&mut || match survives {
            Survives::Nothing => false,
            Survives::Everything => true,
            Survives::Chance(chance) => rng.u8(..) < chance,
        });
        Self::from_disk(disk)
    }

    fn call<T>(&self, f: impl FnOnce(&mut Disk) -> io::Result<T>) -> io::Result<T> {
        let mut disk = self.disk.lock();
        disk.count_call()?;
        f(&mut disk)
    }

    /// Returns the number of changes that a power cut could independently lose: directory updates, file
    /// lengths and modified sectors. Files that would be unreachable in every outcome are excluded.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        self.disk.lock().duplicate().unsynced().len()
    }

    /// Returns the disk after a power cut that keeps exactly the [`unsynced`](Self::unsynced) changes whose
    /// index satisfies `survives`. This lets tests enumerate every outcome.
    #[must_use]
    pub fn after_power_cut_keeping(&self, survives: impl Fn(usize) -> bool) -> SimulatedStorage {
        let mut disk = self.disk.lock().duplicate();
        let survivors = disk.unsynced().into_iter().enumerate().filter(|(i, _)| survives(*i));
        let survivors: BTreeSet<Unsynced> = survivors.map(|(_, item)| item).collect();
        for (i, change) in std::mem::take(&mut disk.name_changes).into_iter().enumerate() {
            if survivors.contains(&Unsynced::Name(i)) {
                apply(&mut disk.durable_names, change);
            }
        }
        disk.names = disk.durable_names.clone();
        for (i, file) in disk.files.iter_mut().enumerate() {
            file.power_cut_keeping(survivors.contains(&Unsynced::Length(i)), |sector| {
                survivors.contains(&Unsynced::Sector(i, sector))
            });
        }
        Self::from_disk(disk)
    }
}

/// Selects the unsynced changes that survive a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Survives {
    /// All unsynced changes are lost.
    Nothing,
    /// All unsynced changes survive.
    Everything,
    /// Each change survives with this probability, out of 256.
    Chance(u8),
}

impl Storage for SimulatedStorage {
    fn name(&self) -> String {
        "simulated".into()
    }

    fn lock(&self) -> Result<Box<dyn StorageLock>> {
        let mut disk = self.disk.lock();
        if std::mem::replace(&mut disk.locked, true) {
            return Err(Error::Locked { directory: "simulated".into(), pid: None });
        }
        Ok(Box::new(SimulatedLock(self.clone())))
    }

    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        self.call(|disk| {
            Ok(disk.names.keys().map(|name| DirectoryEntry { name: name.clone(), is_file: true }).collect())
        })
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        let mut disk = self.disk.lock();
        let result = disk.count_call().and_then(|()| disk.reserve(len));
        // A failed creation may leave an empty file behind.
        let size = match result {
            Ok(()) => len,
            Err(_) if disk.is_running() && disk.fault_rng.bool() => 0,
            Err(error) => return Err(error),
        };
        let file = disk.files.len();
        disk.files.push(Content::zeros(size as usize));
        disk.change(NameChange::Set(name.to_owned(), file));
        result.map(|()| SimulatedFile::open(self, &mut disk, file))
    }

    fn open(&self, name: &str, _access: Access) -> io::Result<Arc<dyn StorageFile>> {
        self.call(|disk| {
            let file = disk.find(name)?;
            Ok(SimulatedFile::open(self, disk, file))
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.call(|disk| {
            let file = disk.find(from)?;
            disk.change(NameChange::Rename(from.to_owned(), to.to_owned(), file));
            Ok(())
        })
    }

    fn reuse(&self, from: &str, to: &str) -> io::Result<Option<Arc<dyn StorageFile>>> {
        let mut disk = self.disk.lock();
        disk.count_call()?;
        let file = disk.find(from)?;
        if disk.open.get(&file).is_some_and(|open| *open > 0) {
            return Ok(None);
        }
        if from != to {
            disk.change(NameChange::Rename(from.to_owned(), to.to_owned(), file));
        }
        Ok(Some(SimulatedFile::open(self, &mut disk, file)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.call(|disk| {
            disk.find(name)?;
            disk.change(NameChange::Remove(name.to_owned()));
            Ok(())
        })
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.call(|disk| {
            disk.sync_names();
            Ok(())
        })
    }

    fn space(&self) -> Option<Space> {
        let mut disk = self.disk.lock();
        let total_bytes = disk.capacity?;
        disk.injected += u64::from(total_bytes < u64::MAX);
        Some(Space { total_bytes, available_bytes: total_bytes.saturating_sub(disk.used()) })
    }

    fn unix_micros(&self) -> i64 {
        let mut disk = self.disk.lock();
        disk.clock += 1;
        disk.clock
    }

    fn uptime_micros(&self) -> i64 {
        let disk = self.disk.lock();
        disk.uptime.max(disk.clock)
    }

    fn random(&self) -> u64 {
        self.disk.lock().rng.u64(..)
    }
}

#[derive(Debug)]
struct SimulatedLock(SimulatedStorage);

impl StorageLock for SimulatedLock {}

impl Drop for SimulatedLock {
    fn drop(&mut self) {
        self.0.disk.lock().locked = false;
    }
}

#[derive(Debug)]
struct SimulatedFile {
    storage: SimulatedStorage,
    file: usize,
}

impl SimulatedFile {
    fn open(storage: &SimulatedStorage, disk: &mut Disk, file: usize) -> Arc<dyn StorageFile> {
        *disk.open.entry(file).or_default() += 1;
        Arc::new(SimulatedFile { storage: storage.clone(), file })
    }

    fn with_content<T>(&self, f: impl FnOnce(&mut Content) -> T) -> io::Result<T> {
        self.storage.call(|disk| self.content_mut(disk).map(f))
    }

    fn lose_blocks_on_error(&self, disk: &mut Disk, result: io::Result<()>) -> io::Result<()> {
        if result.is_err() && disk.is_running() {
            let mut fault_rng = disk.fault_rng.fork();
            self.content_mut(disk)?.fail_sync(&mut fault_rng);
        }
        result
    }

    fn content_mut<'a>(&self, disk: &'a mut Disk) -> io::Result<&'a mut Content> {
        disk.files.get_mut(self.file).ok_or_else(|| io::Error::other("no such file"))
    }
}

impl Drop for SimulatedFile {
    fn drop(&mut self) {
        if let Some(open) = self.storage.disk.lock().open.get_mut(&self.file) {
            *open -= 1;
        }
    }
}

impl StorageFile for SimulatedFile {
    fn size(&self) -> io::Result<u64> {
        self.with_content(|content| content.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.with_content(|content| content.read(buffer, position as usize))
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let mut disk = self.storage.disk.lock();
        let start = position as usize;
        let end = position as usize + bytes.len();
        let growth = end.saturating_sub(self.content_mut(&mut disk)?.len());
        let result = disk.count_call().and_then(|()| disk.reserve(growth as u64));
        let part = match result {
            Ok(()) => bytes,
            Err(error) if !disk.is_running() => return Err(error),
            Err(_) => {
                // Write a random prefix, without growing the file.
                let len = disk.fault_rng.usize(..=bytes.len()).min(bytes.len().saturating_sub(growth));
                bytes.get(..len).unwrap_or_default()
            }
        };
        self.content_mut(&mut disk)?.write(part, start);
        result
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.storage.call(|disk| {
            let growth = len.saturating_sub(self.content_mut(disk)?.len() as u64);
            disk.reserve(growth)?;
            self.content_mut(disk).map(|content| content.set_len(len as usize))
        })
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.storage.disk.lock();
        let result = disk.count_sync();
        if result.is_ok() {
            self.content_mut(&mut disk)?.sync();
            if !disk.names.values().any(|file| *file == self.file) {
                return Err(io::Error::other("the file was removed or replaced"));
            }
        }
        self.lose_blocks_on_error(&mut disk, result)
    }

    fn start_writeback(&self, _start: u64, _end: u64) -> io::Result<()> {
        let mut disk = self.storage.disk.lock();
        let result = disk.count_call();
        self.lose_blocks_on_error(&mut disk, result)
    }

    fn zeros_from(&self) -> Option<u64> {
        self.content_mut(&mut self.storage.disk.lock()).ok().map(|content| content.data_end() as u64)
    }

    /// Enables zero-filling so that crash tests cover it.
    fn needs_zero_fill(&self) -> bool {
        true
    }

    fn map(&self, _len: u64) -> io::Result<Option<Mapping>> {
        Ok(None)
    }
}
