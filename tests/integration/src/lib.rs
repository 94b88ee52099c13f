//! Doctests for the Markdown documentation. The integration tests start at `main.rs`.

// Cargo.toml says why this crate has these dependencies, which Cargo would otherwise report as unused.
#[cfg(target_os = "linux")]
use metrics_exporter_prometheus as _;
use pulldown_cmark as _;
use stratalog as _;

/// Runs the Rust code in the README and the guides.
#[cfg(doctest)]
mod guides {
    #[doc = include_str!("../../../README.md")]
    mod readme {}
    #[doc = include_str!("../../../docs/guide/rust.md")]
    mod rust {}
    #[doc = include_str!("../../../docs/guide/ingest.md")]
    mod ingest {}
    #[doc = include_str!("../../../docs/guide/disk-space.md")]
    mod disk_space {}
    #[doc = include_str!("../../../docs/guide/vector-database.md")]
    mod vector_database {}
    #[doc = include_str!("../../../docs/guide/backup-and-recovery.md")]
    mod backup_and_recovery {}
}
