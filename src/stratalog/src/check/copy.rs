//! Verification of a snapshot, restored log or repaired log that is still marked as incomplete.

use std::io;
use std::sync::Arc;

use crate::check::Severity;
use crate::check::scan::{self, OnProgress};
use crate::error::{Error, Result};
use crate::segment::names;
use crate::storage::atomic_file::temporary;
use crate::storage::{Access, DirectoryEntry, Storage, StorageFile, StorageLock, file_ops};

/// Runs the checks of [`verify`](super::verify) on an incomplete copy. Corrupt indexes are removed, since
/// they can be rebuilt from their segments.
///
/// # Errors
/// Returns `Corrupt` for any other corruption, and `Io` if a file cannot be read.
pub(crate) fn verify_copy(storage: &dyn Storage, progress: OnProgress<'_>) -> Result<()> {
    let result = scan::scan_stopped(&WithoutMarker(storage), progress)?;
    if let Some(error) = result.fatal_error {
        return Err(error);
    }
    let bad_indexes: Vec<String> = result.bad_indexes.into_iter().map(names::index).collect();
    let mut findings = result.report.findings.into_iter();
    match findings.find(|finding| finding.severity > Severity::Note && !bad_indexes.contains(&finding.file)) {
        Some(finding) => {
            Err(Error::corrupt(finding.file, finding.position.unwrap_or(0), finding.expected, finding.found))
        }
        None => bad_indexes.iter().try_for_each(|name| file_ops::remove(storage, name)),
    }
}

/// Hides `ORIGIN.tmp`, the marker that makes every reader reject an incomplete copy.
#[derive(Debug)]
struct WithoutMarker<'a>(&'a dyn Storage);

impl Storage for WithoutMarker<'_> {
    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        let marker = temporary(names::ORIGIN);
        Ok(self.0.list()?.into_iter().filter(|entry| entry.name != marker).collect())
    }

    fn name(&self) -> String {
        self.0.name()
    }

    fn lock(&self) -> Result<Box<dyn StorageLock>> {
        self.0.lock()
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.0.create(name, len)
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>> {
        self.0.open(name, access)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.0.sync_directory()
    }

    fn unix_micros(&self) -> i64 {
        self.0.unix_micros()
    }

    fn random(&self) -> u64 {
        self.0.random()
    }
}
