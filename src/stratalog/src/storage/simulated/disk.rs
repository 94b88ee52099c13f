//! The state of a simulated disk and its scheduled faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fastrand::Rng;

use super::content::Content;
use crate::storage::os::{DISK_ERRORS, no_space};

#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    pub(super) files: Vec<Content>,
    pub(super) names: BTreeMap<String, usize>,
    pub(super) durable_names: BTreeMap<String, usize>,
    /// Unsynced directory updates, oldest first.
    pub(super) name_changes: VecDeque<NameChange>,
    pub(super) locked: bool,
    /// The number of open handles to each file.
    pub(super) open: BTreeMap<usize, usize>,
    pub(super) clock: i64,
    /// The highest value of the clock before it was last set.
    pub(super) uptime: i64,
    pub(super) rng: Rng,
    pub(super) calls: u64,
    pub(super) syncs: u64,
    pub(super) injected: u64,
    pub(super) faults: Faults,
    /// Drives fault injection. It is separate from `rng` so that faults do not change the log's salts.
    pub(super) fault_rng: Rng,
    /// The probability of a background writeback on each call, out of 256.
    pub(super) write_back: u8,
    pub(super) capacity: Option<u64>,
}

impl Disk {
    /// Counts a storage call and triggers any fault scheduled for it.
    pub(super) fn count_call(&mut self) -> io::Result<()> {
        if self.faults.crashed.is_some() {
            return Err(io::Error::other("simulated crash"));
        }
        self.calls += 1;
        if self.write_back > 0 && self.fault_rng.u8(..) < self.write_back {
            self.write_back_one();
        }
        let now = self.calls;
        if let Some((_, progress)) = self.faults.capture_at.take_if(|(call, _)| *call == now) {
            self.faults.capture = Some((Box::new(self.duplicate()), progress.load(Ordering::SeqCst)));
        }
        if self.faults.crash_at == Some(now) {
            self.faults.crashed = Some(Box::new(self.duplicate()));
            return Err(io::Error::other("simulated crash"));
        }
        if self.faults.full_from.take_if(|call| *call <= now).is_some() {
            self.capacity = Some(self.used());
        }
        if self.faults.calls.remove(&now) {
            self.injected += 1;
            return Err(io::Error::from_raw_os_error(
                self.fault_rng.choice(DISK_ERRORS).unwrap_or(DISK_ERRORS[0]),
            ));
        }
        Ok(())
    }

    /// Counts a file sync and triggers any fault scheduled for it.
    pub(super) fn count_sync(&mut self) -> io::Result<()> {
        self.count_call()?;
        self.syncs += 1;
        let now = self.syncs;
        if self.faults.syncs.remove(&now) {
            self.injected += 1;
            return Err(io::Error::from_raw_os_error(DISK_ERRORS[0]));
        }
        Ok(())
    }

    /// Returns `false` after a crash, when failed calls no longer have partial effects.
    pub(super) fn is_running(&self) -> bool {
        self.faults.crashed.is_none()
    }

    pub(super) fn used(&self) -> u64 {
        let reachable: BTreeSet<usize> = self.names.values().copied().collect();
        reachable
            .into_iter()
            .filter_map(|file| self.files.get(file))
            .map(|content| content.len() as u64)
            .sum()
    }

    /// Fails if allocating `additional` bytes would exceed the capacity.
    pub(super) fn reserve(&mut self, additional: u64) -> io::Result<()> {
        match self.capacity {
            Some(capacity) if additional > 0 && self.used() + additional > capacity => {
                self.injected += 1;
                Err(no_space())
            }
            _ => Ok(()),
        }
    }

    fn write_back_one(&mut self) {
        if self.fault_rng.u8(..8) == 0 {
            // A journaling file system persists directory updates in order.
            if let Some(change) = self.name_changes.pop_front() {
                apply(&mut self.durable_names, change);
            }
            return;
        }
        let file = self.fault_rng.choice(self.names.values()).copied();
        if let Some(content) = file.and_then(|file| self.files.get_mut(file)) {
            content.write_back(&mut self.fault_rng);
        }
    }

    pub(super) fn find(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, name.to_owned()))
    }

    pub(super) fn change(&mut self, change: NameChange) {
        apply(&mut self.names, change.clone());
        self.name_changes.push_back(change);
    }

    pub(super) fn sync_names(&mut self) {
        self.name_changes.clear();
        self.durable_names = self.names.clone();
    }

    /// Returns a copy of the disk as a new process would see it, with the page cache intact.
    pub(super) fn duplicate(&self) -> Disk {
        let mut disk = Disk {
            files: self.files.clone(),
            names: self.names.clone(),
            durable_names: self.durable_names.clone(),
            name_changes: self.name_changes.clone(),
            clock: self.clock,
            uptime: self.uptime,
            rng: self.rng.clone().fork(),
            fault_rng: self.fault_rng.clone().fork(),
            write_back: self.write_back,
            capacity: self.capacity,
            ..Disk::default()
        };
        disk.free_unreachable();
        disk
    }

    /// Frees the files that no current, durable or pending directory entry refers to.
    fn free_unreachable(&mut self) {
        let pending = self.name_changes.iter().filter_map(|change| match change {
            NameChange::Set(_, file) | NameChange::Rename(_, _, file) => Some(file),
            NameChange::Remove(_) => None,
        });
        let reachable: BTreeSet<usize> =
            self.names.values().chain(self.durable_names.values()).chain(pending).copied().collect();
        for (index, content) in self.files.iter_mut().enumerate() {
            if !reachable.contains(&index) {
                *content = Content::default();
            }
        }
    }

    /// Simulates a power cut, calling `survives` to decide whether each unsynced change persists.
    pub(super) fn power_cut(&mut self, survives: &mut impl FnMut() -> bool) {
        for change in std::mem::take(&mut self.name_changes).into_iter().filter(|_| survives()) {
            apply(&mut self.durable_names, change);
        }
        self.names = self.durable_names.clone();
        self.free_unreachable();
        self.files.iter_mut().for_each(|file| file.power_cut(survives));
    }

    /// Lists the unsynced changes. Call this on a [`duplicate`](Self::duplicate), which excludes unreachable files.
    pub(super) fn unsynced(&self) -> Vec<Unsynced> {
        let mut items: Vec<Unsynced> = (0..self.name_changes.len()).map(Unsynced::Name).collect();
        for (i, file) in self.files.iter().enumerate() {
            items.extend(file.has_unsynced_length().then_some(Unsynced::Length(i)));
            items.extend(file.unsynced_sectors().into_iter().map(|sector| Unsynced::Sector(i, sector)));
        }
        items
    }
}

/// Faults scheduled by call number, and the disk states that they captured.
#[derive(Debug, Clone, Default)]
pub(super) struct Faults {
    pub(super) calls: BTreeSet<u64>,
    pub(super) syncs: BTreeSet<u64>,
    pub(super) full_from: Option<u64>,
    pub(super) capture_at: Option<(u64, Arc<AtomicU64>)>,
    pub(super) capture: Option<(Box<Disk>, u64)>,
    pub(super) crash_at: Option<u64>,
    pub(super) crashed: Option<Box<Disk>>,
}

#[derive(Debug, Clone)]
pub(super) enum NameChange {
    Set(String, usize),
    Rename(String, String, usize),
    Remove(String),
}

pub(super) fn apply(names: &mut BTreeMap<String, usize>, change: NameChange) {
    match change {
        NameChange::Set(name, file) => {
            names.insert(name, file);
        }
        NameChange::Rename(from, to, file) => {
            names.remove(&from);
            names.insert(to, file);
        }
        NameChange::Remove(name) => {
            names.remove(&name);
        }
    }
}

/// A change that a power cut can independently keep or lose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unsynced {
    Name(usize),
    Length(usize),
    Sector(usize, usize),
}
