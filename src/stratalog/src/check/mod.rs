//! Verification and repair of a log's files.
//!
//! * [`verify`] reads every file and reports all corruption. It can run while the log is open.
//! * [`repair`] copies everything that is intact to a new log, and reports what is not. It never changes the
//!   damaged log.
//!
//! These functions use the same rule as recovery to tell corruption from the torn tail left by a crash.

mod control_tracker;
mod copy;
mod finding;
pub(crate) mod inspect;
mod producer_tracker;
mod repair;
mod salvage;
mod scan;
mod segment_order;
mod stream_tracker;

use std::path::Path;

pub(crate) use copy::verify_copy;
pub use finding::{Finding, Progress, Severity, VerifyReport};
pub use repair::{repair, repair_storage};
pub use salvage::{RepairReport, ResetCursor, StreamLoss};

use crate::error::{Error, Result};
use crate::storage::{DiskStorage, Storage};

/// Reads every file of the log in `directory` and reports all corruption, with its position and the affected
/// records. Calls `progress` periodically.
///
/// This writes nothing and takes no lock, so it can run concurrently with a writer.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// let log = stratalog::Log::open(dir.path())?;
/// log.stream("orders").append(["created"])?;
/// let report = stratalog::check::verify(dir.path(), &mut |_| {})?;
/// assert!(report.is_clean());
/// assert_eq!(report.records, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// Returns [`Error::NotALog`] if `directory` holds no log, [`Error::UnsupportedVersion`] if a file has a newer format,
/// and an I/O error if the directory cannot be listed. Corrupt and unreadable files are reported as findings.
pub fn verify(directory: impl AsRef<Path>, progress: &mut dyn FnMut(Progress)) -> Result<VerifyReport> {
    verify_storage(&DiskStorage::existing(directory)?, progress)
}

/// Like [`verify`], for a log on custom storage.
///
/// # Errors
/// Returns the same errors as [`verify`].
pub fn verify_storage(storage: &dyn Storage, progress: &mut dyn FnMut(Progress)) -> Result<VerifyReport> {
    let mut report_progress = |current| {
        progress(current);
        Ok(())
    };
    let result = scan::scan_log(storage, &mut report_progress)?;
    match result.fatal_error {
        Some(error @ Error::UnsupportedVersion { .. }) => Err(error),
        _ => Ok(result.report),
    }
}
