//! The benchmark harness behind `stratalog-compare` and the service's benchmark.
//!
//! A [`Runner`] measures a [`Workload`] on several [engines](engine::Engine) in interleaved rounds, so
//! that drift in disk speed affects all of them alike. A [`Report`] reduces the resulting [`Sample`]s to
//! medians and to ratios with confidence intervals, and renders them as text or SVG. [`results`] generates the
//! published page from recorded samples.

pub mod baseline;
mod chart;
mod dataset;
pub mod engine;
pub mod group_commit;
pub mod ingest;
pub mod log;
mod machine;
mod measurement;
mod metric;
mod page_cache;
mod queue_recovery;
mod recovery;
mod render;
mod report;
pub mod results;
mod runner;
mod server;
mod workload;

pub use dataset::Dataset;
pub use machine::Machine;
pub use metric::Metric;
pub use queue_recovery::fill_queue;
pub use report::{Report, Sample, read_csv, write_csv};
pub use runner::{Runner, Settings};
pub use workload::{CrashFn, CrashQueueFn, RECOVERY_MEBIBYTES, Workload};
