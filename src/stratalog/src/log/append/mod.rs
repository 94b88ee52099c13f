//! From a batch to its commit: staged, written, synced, published.

pub(crate) mod active;
mod admission;
pub(crate) mod appender;
pub(crate) mod commit;
mod direct;
pub(crate) mod election;
mod fork;
mod gap;
pub(crate) mod group;
pub(crate) mod numbers;
pub(crate) mod options;
pub(crate) mod outcome;
pub(crate) mod pending;
pub(crate) mod producers;
pub(crate) mod staging;
pub(crate) mod writer;
pub(crate) mod zeros;

pub use options::AppendOptions;
pub use pending::{Appended, PendingAppend};
