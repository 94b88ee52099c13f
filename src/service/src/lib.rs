//! Chroma's log service over a [`stratalog`] log: many processes, one log, over gRPC.
//!
//! Chroma's frontends, query nodes and compactors work against it unchanged. The program is `stratalogd`; this crate
//! puts the same service into a program of yours:
//!
//! ```no_run
//! use std::sync::Arc;
//! use stratalog::ingest::LocalIngest;
//! use stratalog_service::{Config, Server};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
//! let ingest = Arc::new(LocalIngest::open("data")?);
//! let server = Server::bind(ingest, Config::default()).await?;
//! println!("listening on {}", server.address());
//! server.run(async { tokio::signal::ctrl_c().await.unwrap_or(()) }).await?;
//! # Ok(())
//! # }
//! ```

mod access;
pub mod advance;
mod blocking;
mod commits;
pub mod config;
mod ingest_service;
mod locks;
mod log_service;
mod markers;
pub mod moving;
mod output;
mod purger;
mod refusal;
pub mod secret;
mod server;
mod status;
mod traces;

pub use config::Config;
pub use log_service::COMPACTION;
pub use output::Output;
pub use server::Server;

/// Chroma's interface, and this log's own, as they are on the wire.
pub use stratalog_proto::{chroma, v1};
