//! What the calls of [`Ingest`](crate::ingest::Ingest) and of its [`Backend`](crate::backend::Backend) return.

mod error;
mod pending;
mod status;

pub use error::{Error, Result};
pub use pending::PendingSubmit;
pub use status::{CollectionInfo, CollectionStatus, IngestStatus};
