//! What the calls of [`Ingest`](crate::ingest::Ingest) and of its [`Backend`](crate::backend::Backend) return.

mod error;
mod pending;
mod status;

pub use error::{Error, Result};
pub use pending::PendingAppend;
pub use status::{CollectionInfo, CollectionStatus, IngestStatus};
