//! Options for opening an [`Ingest`] and submitting to it.

use std::path::Path;
use std::sync::Arc;

use super::{Condition, Ingest};
use crate::storage::{MemoryStorage, Storage};
use crate::{Delivery, Log, Options, ProducerId, Result};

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
    /// Returns [`Forked`](crate::Error::Forked) if the log belongs to the parent process.
    pub fn wrap(&self, log: Log) -> Result<Ingest> {
        Ingest::local(log, self.delivery)
    }
}

/// Options for a single submit.
///
/// ```
/// use stratalog::ingest::{Condition, SubmitOptions};
/// use stratalog::{LogOffset, ProducerId};
///
/// let options = SubmitOptions::new()
///     .producer(ProducerId::from_u128(0x5eed), 17)
///     .condition(Condition::NextOffset(LogOffset(40)));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubmitOptions {
    /// The producer ID and sequence number that make the submit idempotent.
    pub producer: Option<(ProducerId, u64)>,
    /// How far the producer has read its input at the end of this batch, in its own units. It is stored with the
    /// sequence number, and [`Admin::last_batch`](super::Admin::last_batch) returns both.
    pub input_position: u64,
    /// The precondition for the write.
    pub condition: Option<Condition>,
    /// Whether to fail instead of blocking when the queue is full.
    pub fail_if_full: bool,
}

impl SubmitOptions {
    /// Creates options with no producer and no condition.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the submit idempotent. See [`AppendOptions::producer`](crate::AppendOptions::producer).
    ///
    /// The service's client sends a producer's batches one at a time; use several producers for more throughput.
    #[must_use]
    pub fn producer(mut self, producer: ProducerId, sequence: u64) -> Self {
        self.producer = Some((producer, sequence));
        self
    }

    /// Writes the batch only if `condition` holds.
    #[must_use]
    pub fn condition(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Fails with [`QueueFull`](crate::Error::QueueFull), writing nothing, instead of blocking on a full
    /// queue or behind async appends that have yet to enter it. In the latter case, the error's sizes are 0.
    #[must_use]
    pub fn fail_if_full(mut self) -> Self {
        self.fail_if_full = true;
        self
    }
}
