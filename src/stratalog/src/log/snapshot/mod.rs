//! Copies of a log that open as logs of their own: snapshots, and what is restored from them.
//!
//! Crash order: `ORIGIN.tmp` says that the directory is no log yet, durably so; segments and checkpoints, each synced;
//! their names; `ORIGIN.tmp` becomes `ORIGIN`, and the copy is whole; it gets its name. Cut off anywhere: what had the
//! name has it still, and the next snapshot goes on with the files that are there.

pub(crate) mod build;
mod options;
pub(crate) mod origin;
mod report;
pub(crate) mod target;
mod transfer;

pub use options::SnapshotOptions;
pub use origin::Origin;
pub use report::SnapshotReport;

use crate::log::Log;

impl Log {
    /// What the log is a copy of, if [`snapshot`](Log::snapshot) made it.
    #[must_use]
    pub fn origin(&self) -> Option<Origin> {
        self.state().origin.as_ref().map(Origin::of)
    }
}
