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
mod inspect;
mod producer_tracker;
mod repair;
mod salvage;
mod scan;
mod segment_order;
mod stream_tracker;

pub(crate) use copy::verify_copy;
pub use finding::{Finding, Progress, Severity, VerifyReport};
#[doc(hidden)]
pub use inspect::{Frame, InspectItem, inspect};
pub use repair::{repair, repair_storage};
pub use salvage::{RepairReport, ResetCursor, StreamLoss};

use crate::error::{Error, Result};
#[doc(hidden)]
pub use crate::format::{control::Control, frame::Kind as FrameKind, segment_header::SegmentHeader};
use crate::storage::Storage;

/// Reads every file of the log in `storage` and reports all corruption, with its position and the affected
/// records. Calls `progress` periodically.
///
/// This writes nothing and takes no lock, so it can run concurrently with a writer.
///
/// # Examples
/// ```
/// # use stratalog::{Options, StreamId, check, storage::MemoryStorage};
/// # use std::sync::Arc;
/// let storage = MemoryStorage::new();
/// let log = Options::new().open_storage(Arc::new(storage.clone()))?;
/// log.stream(StreamId::from_u128(1)).append(["hello"])?;
/// let report = check::verify(&storage, &mut |_| {})?;
/// assert!(report.is_clean());
/// assert_eq!(report.records, 1);
/// # Ok::<(), stratalog::Error>(())
/// ```
///
/// # Errors
/// Returns [`Error::NotALog`] if `storage` holds no log, [`Error::UnsupportedVersion`] if a file has a newer format,
/// and an I/O error if the directory cannot be listed. Corrupt and unreadable files are reported as findings.
pub fn verify(storage: &dyn Storage, progress: &mut dyn FnMut(Progress)) -> Result<VerifyReport> {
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
