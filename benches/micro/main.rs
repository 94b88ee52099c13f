//! Criterion benchmarks of the library's code paths.
//!
//! Fixtures are built lazily, so a filter such as `cargo bench -- append` skips all unrelated setup.
//! Under `cargo test --benches`, each benchmark runs once on a small fixture.
//!
//! To measure the overhead of the library's `metrics` and `tracing` features, compare two runs:
//!
//! ```text
//! cargo bench -p stratalog-micro -- append/sync/producers --save-baseline off
//! cargo bench -p stratalog-micro --features telemetry -- append/sync/producers --baseline off
//! ```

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
    #[cfg(feature = "telemetry")]
    install_recorder();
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

/// Installs a Prometheus recorder and scrapes it every second.
#[cfg(feature = "telemetry")]
fn install_recorder() {
    let prometheus = metrics_exporter_prometheus::PrometheusBuilder::new().install_recorder().unwrap();
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(Duration::from_secs(1));
            std::hint::black_box(prometheus.render());
        }
    });
}
