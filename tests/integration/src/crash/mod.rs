//! Tests for recovery from crashes and power cuts.

mod bounds;
mod control_records;
mod crash_points;
mod follower;
mod power_cut;
mod recovery;
mod simulated_disk;
mod snapshot;
mod unsynced;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use stratalog::storage::{SimulatedStorage, Survives};
use stratalog::{Durability, Log, Maintenance, Options};
use testkit::small_options;

/// Returns options under which appends are not synced and no background threads run.
fn unsynced_options() -> Options {
    Options::new().segment_bytes(64 << 10).durability(Durability::Buffered).maintenance(Maintenance::Caller)
}

/// Opens a log whose idle sync fires often enough to be hit by random power cuts.
fn try_open(storage: &SimulatedStorage, durability: Durability) -> stratalog::Result<Log> {
    let options = small_options().durability(durability).idle_sync_delay(Duration::from_millis(2));
    options.open_storage(Arc::new(storage.clone()))
}

/// Chooses how much unsynced data survives a power cut.
fn random_survival(rng: &mut Rng) -> Survives {
    match rng.u8(..6) {
        0 => Survives::Nothing,
        1 => Survives::Everything,
        _ => Survives::Chance(rng.u8(..)),
    }
}

/// Returns the seeds to test. Set `SEED` to run a single seed, or `ROUNDS` to override `rounds`.
fn seeds(rounds: u64) -> Range<u64> {
    let var = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    var("SEED").map_or(0..var("ROUNDS").unwrap_or(rounds), |seed| seed..seed + 1)
}
