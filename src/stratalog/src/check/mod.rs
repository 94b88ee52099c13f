//! Looking into the files of a log, and repairing them.
//!
//! * [`verify`] reads every byte of every file and lists all damage. It writes nothing, takes no
//!   lock and may run beside a writer.
//! * [`inspect`] shows what one file holds, for people.
//! * [`repair`] makes a damaged log whole again: without the records that the damage hit, with all
//!   others, under the numbers they had. Nothing else in this crate repairs anything.
//!
//! What is damage, and what a crash may leave, the rule of recovery decides: see `docs/design.md`.

mod control_records;
mod copy;
mod finding;
mod freed_ranges;
mod repair;
mod scan;
mod segment_order;
mod stream_numbers;

pub use crate::inspect::{
    CheckpointFacts, ControlFacts, DamagedRecord, FrameFacts, FrameKind, IndexFacts, Inspected, NoteFacts,
    SegmentFacts, inspect,
};
pub(crate) use copy::verify_copy;
pub use finding::{Finding, Progress, Severity, VerifyReport};
pub use repair::{RepairAction, RepairReport, plan_repair, repair};

use crate::error::Result;
use crate::storage::Storage;

/// Reads every byte of every file of the log in `storage` and lists all damage: with file and
/// position, what was expected there and what was found, and which records it hits. Writes nothing
/// and takes no lock; a writer may be at work meanwhile.
///
/// ```
/// # use stratalog::{Batch, Options, StreamId, check, storage::MemoryStorage};
/// # use std::sync::Arc;
/// let storage = MemoryStorage::new();
/// let log = Options::new().open_storage(Arc::new(storage.clone()))?;
/// log.append(StreamId::from_u128(1), &Batch::one(b"hello"))?;
/// let report = check::verify(&storage, &mut |_| {})?;
/// assert!(report.is_clean());
/// assert_eq!(report.records, 1);
/// # Ok::<(), stratalog::Error>(())
/// ```
///
/// # Errors
/// Returns [`Error::NotALog`](crate::Error::NotALog), and the I/O error reported by the operating system where
/// the directory cannot be read. Damage and files that cannot be read are findings and no errors.
pub fn verify(storage: &dyn Storage, progress: &mut dyn FnMut(Progress)) -> Result<VerifyReport> {
    scan::scan(storage, progress).map(|result| result.report)
}
