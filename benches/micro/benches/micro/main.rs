//! Criterion benchmarks of the library's code paths.
//!
//! Fixtures are built lazily, so a filter such as `cargo bench -- append/` skips all unrelated setup.
//! Under `cargo test --benches`, each benchmark runs once on a small fixture.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod append;
mod codec;
mod fixture;
mod hub;
mod maintenance;
mod read;

use std::time::Duration;

use criterion::Criterion;

fn main() {
    let mut criterion = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2))
        .configure_from_args();
    for benches in [append::benches, read::benches, hub::benches, maintenance::benches, codec::benches] {
        benches(&mut criterion);
    }
    criterion.final_summary();
}
