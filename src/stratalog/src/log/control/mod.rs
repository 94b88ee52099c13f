//! Operations that change a log's [metadata](super::metadata) by committing control records.

pub(crate) mod attributes;
pub(crate) mod cursors;
pub(crate) mod fork;
pub(crate) mod gap;
pub(crate) mod producers;
pub(crate) mod purge;
