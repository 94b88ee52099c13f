//! A gRPC service that lets many processes share one [`stratalog`] log.
//!
//! The service implements `stratalog.v1.Ingest` and Chroma's `LogService`, so Chroma's frontends, query nodes
//! and compactors work with it unchanged. Run it as the `stratalogd` binary, or embed a [`Server`] in your
//! own program. Diagnostics are emitted through `tracing`.
//!
//! ```no_run
//! use stratalog::ingest::Ingest;
//! use stratalog_service::{Config, Server};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
//! let ingest = Ingest::open("data")?;
//! let server = Server::bind(ingest, Config::default()).await?;
//! println!("listening on {}", server.address());
//! server.run(async { tokio::signal::ctrl_c().await.unwrap_or(()) }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Differences from Chroma's log service
//!
//! * The compactor's progress is the cursor [`COMPACTION_CURSOR`]. Compacted records are purged according to
//!   [`config::Retention`], but only in collections that Chroma uses. A second cursor keeps others from purging them.
//! * The service requires Chroma's system database, at [`Config::chroma_sysdb`], and refuses pushes to a collection
//!   that is not registered there. It asks how far a collection has been compacted, and raises its version whenever
//!   the log may have gone back.
//! * `ScoutLogFragments`, `SealLog` and `MigrateLog` are not supported, `PurgeFromCache` does nothing, and
//!   `ScrubLog` computes no setsum.
//! * Chroma's Python client sends no idempotency key. If it resends a collection's newest records within a
//!   minute, and their IDs are distinct, it gets the original response.
//! * Chroma reports a deletion only if the collection has uncompacted records. One without any records stays listed
//!   until it is deleted from the log.

mod auth;
mod cluster;
mod commits;
pub mod config;
mod epochs;
mod error;
mod ingest_service;
mod limits;
mod locks;
mod messages;
pub mod migrate;
pub mod secret;
mod server;
mod state;
mod telemetry;
mod throttle;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
mod tls;
mod transport;

pub use auth::Credentials;
pub use cluster::markers::COMPACTION_CURSOR;
pub use config::Config;
pub use server::Server;
pub use stratalog_proto::{chroma, v1};
pub use telemetry::metrics::install_metrics_recorder;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guide/service.md")]
mod guide {}
