//! Tests the databases in `docs/examples` against models, under kills and simulated power cuts.
//!
//! `ROUNDS` scales the number of crashes, and `SEED` selects them.
#![allow(clippy::expect_used, clippy::unwrap_used)]

#[cfg(feature = "raft")]
mod cluster;
mod crashes;
mod kv;
#[cfg(feature = "raft")]
mod raft;
mod tenants;
#[cfg(feature = "vectors")]
mod vectors;

#[path = "../../../docs/examples"]
#[allow(dead_code, unreachable_pub, reason = "each example is also a program")]
mod examples {
    pub mod kv_store;
    #[cfg(feature = "raft")]
    pub mod raft_log;
    pub mod tenants;
    #[cfg(feature = "vectors")]
    pub mod vector_index;
}
