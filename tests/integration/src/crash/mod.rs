//! Tests for recovery from crashes and power cuts.

mod bounds;
mod crash_points;
mod follower;
mod recovery;
mod simulated_disk;
mod snapshot;
mod unsynced;

use stratalog::{Durability, Maintenance, Options};

/// Returns options under which appends are not synced and no background threads run.
fn unsynced_options() -> Options {
    Options::new()
        .segment_bytes(64 << 10)
        .durability(Durability::Buffered(None))
        .maintenance(Maintenance::Caller)
}
