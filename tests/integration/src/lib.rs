//! Integration tests of the library, linked into one binary.
//!
//! Tests that need a process of their own are in this crate's `tests/` directory.
#![cfg(any(test, doctest))]

#[cfg(test)]
mod corruption;
#[cfg(test)]
mod crash;
#[cfg(test)]
mod docs;
#[cfg(test)]
mod golden;
#[cfg(test)]
mod hub;
#[cfg(test)]
mod ingest;
#[cfg(test)]
mod layering;
#[cfg(test)]
mod log;

/// Runs the Rust code in the README and the guides.
#[cfg(doctest)]
mod guides {
    #[doc = include_str!("../../../README.md")]
    mod readme {}
    #[doc = include_str!("../../../docs/ingest.md")]
    mod ingest {}
}
