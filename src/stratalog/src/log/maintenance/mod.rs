//! Work in the background: nothing here holds up a commit.

pub(crate) mod checkpoint;
pub(crate) mod chunked_sync;
pub(crate) mod compact;
pub(crate) mod preallocate;
pub(crate) mod reclaim;
pub(crate) mod recycle;
pub(crate) mod reserve;
pub(crate) mod retention;
pub(crate) mod spare;
pub(crate) mod threads;
pub(crate) mod trigger;
pub(crate) mod unsynced;
