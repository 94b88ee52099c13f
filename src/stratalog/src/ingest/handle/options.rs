//! Options for opening an [`Ingest`].

use std::path::Path;
use std::sync::Arc;

use super::Ingest;
use crate::storage::{MemoryStorage, Storage};
use crate::{Delivery, Log, Options, Result};

/// Options for opening a local [`Ingest`].
///
/// ```
/// use stratalog::Options;
/// use stratalog::ingest::IngestOptions;
///
/// let ingest = IngestOptions::new().log(Options::new().segment_bytes(16 << 20)).ephemeral()?;
/// # Ok::<(), stratalog::Error>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct IngestOptions {
    log: Options,
    delivery: Delivery,
}

impl IngestOptions {
    /// Creates the default options.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the options of the underlying log.
    #[must_use]
    pub fn log(mut self, options: Options) -> Self {
        self.log = options;
        self
    }

    /// Sets the delivery mode of subscriptions that do not specify one. Defaults to [`Delivery::Threaded`].
    #[must_use]
    pub fn delivery(mut self, delivery: Delivery) -> Self {
        self.delivery = delivery;
        self
    }

    /// Opens or creates a log in `directory`.
    ///
    /// # Errors
    /// See [`Options::open`].
    pub fn open(&self, directory: impl AsRef<Path>) -> Result<Ingest> {
        self.wrap(self.log.open(directory)?)
    }

    /// Creates an in-memory log, whose contents are lost when it is closed.
    ///
    /// # Errors
    /// Returns [`OutOfRange`](crate::Error::OutOfRange) if an option is invalid.
    pub fn ephemeral(&self) -> Result<Ingest> {
        self.open_storage(Arc::new(MemoryStorage::with_system_clock()))
    }

    /// Opens or creates a log on custom storage.
    ///
    /// # Errors
    /// See [`Options::open_storage`].
    pub fn open_storage(&self, storage: Arc<dyn Storage>) -> Result<Ingest> {
        self.wrap(self.log.open_storage(storage)?)
    }

    /// Wraps an open log, which keeps its own options and may be read-only.
    ///
    /// # Errors
    /// Returns [`WrongProcess`](crate::Error::WrongProcess) if the log belongs to the parent process.
    pub fn wrap(&self, log: Log) -> Result<Ingest> {
        Ingest::local(log, self.delivery)
    }
}
