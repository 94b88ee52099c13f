//! Doctests for the Markdown documentation. The integration tests start at `main.rs`.

/// Runs the Rust code in the README and the guides.
#[cfg(doctest)]
mod guides {
    #[doc = include_str!("../../../README.md")]
    mod readme {}
    #[doc = include_str!("../../../docs/ingest.md")]
    mod ingest {}
}
