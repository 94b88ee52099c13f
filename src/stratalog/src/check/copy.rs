//! Verification of a snapshot, restored log or repaired log that is still marked as incomplete.

use crate::check::Severity;
use crate::check::scan::{self, OnProgress};
use crate::error::{Error, Result};
use crate::segment::names;
use crate::storage::{Storage, file_ops};

/// Runs the checks of [`verify`](super::verify) on an incomplete copy. Corrupt indexes are removed, since
/// they can be rebuilt from their segments.
///
/// # Errors
/// Returns `Corrupt` for any other corruption, and `Io` if a file cannot be read.
pub(crate) fn verify_copy(storage: &dyn Storage, progress: OnProgress<'_>) -> Result<()> {
    let result = scan::scan_copy(storage, progress)?;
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
