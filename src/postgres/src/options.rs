//! Connection options.

use std::time::Duration;

use stratalog::{Result, Retention};
use stratalog_runtime::NO_DEADLINE;

const MAX_CONNECTIONS: usize = 10_000;
const MAX_BATCH_RECORDS: usize = 1 << 20;

/// Options for connecting to a log in PostgreSQL.
///
/// ```
/// use std::time::Duration;
/// use stratalog_postgres::PostgresOptions;
///
/// let options = PostgresOptions::new().deadline(Duration::from_secs(10)).schema("second_log");
/// ```
#[derive(Debug, Clone)]
pub struct PostgresOptions {
    pub(crate) deadline: Duration,
    pub(crate) max_callback_threads: Option<usize>,
    pub(crate) connections: usize,
    pub(crate) schema: String,
    pub(crate) allow_single_node: bool,
    pub(crate) max_batch_records: usize,
    pub(crate) create: bool,
    pub(crate) retention_up_to_cursors: Retention,
    pub(crate) retention_past_cursors: Retention,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        PostgresOptions {
            deadline: Duration::from_secs(30),
            max_callback_threads: None,
            connections: 32,
            schema: "stratalog".to_owned(),
            allow_single_node: false,
            max_batch_records: MAX_BATCH_RECORDS,
            create: true,
            retention_up_to_cursors: Retention::new(),
            retention_past_cursors: Retention::new(),
        }
    }
}

impl PostgresOptions {
    /// Creates the default options.
    #[must_use]
    pub fn new() -> Self {
        PostgresOptions::default()
    }

    /// Sets the time limit for each request, including retries.
    ///
    /// The default of 30 seconds covers a typical failover, which takes about 20 seconds.
    ///
    /// With `None`, every call waits out an outage, including `connect` and `close`. Batches are then stored once
    /// each, and in their order within a collection. A write that was sent but never answered fails with
    /// [`OutcomeUnknown`](stratalog::Error::OutcomeUnknown) as soon as the database refuses its retry, as on a full
    /// disk. It also does so after a day, because the log may then forget it.
    #[must_use]
    pub fn deadline(mut self, deadline: impl Into<Option<Duration>>) -> Self {
        self.deadline = deadline.into().unwrap_or(NO_DEADLINE).min(NO_DEADLINE);
        self
    }

    /// Limits the threads that run callbacks, as [`stratalog::Options::max_callback_threads`] does.
    #[must_use]
    pub fn max_callback_threads(mut self, threads: usize) -> Self {
        self.max_callback_threads = Some(threads);
        self
    }

    /// Sets the maximum number of connections, from 2 to 10,000. Defaults to 32.
    ///
    /// The connection of a timed-out request counts toward the limit until its server process finishes. One
    /// connection is reserved for monitoring such processes. A connection is closed once it has been unused for 30 seconds.
    ///
    /// A handle that purges many records also vacuums their table, unless it has fewer than four connections.
    #[must_use]
    pub fn connections(mut self, connections: usize) -> Self {
        self.connections = connections;
        self
    }

    /// Sets the schema that holds the log, which is created if necessary. Defaults to `stratalog`.
    ///
    /// A `?schema=` parameter in the address takes precedence. The name must be 1 to 63 bytes long.
    #[must_use]
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.schema = schema.into();
        self
    }

    /// Sets whether to accept a server without a synchronous standby or data checksums. Defaults to `false`.
    ///
    /// Losing such a server's storage loses acknowledged records, so this is intended for development and for
    /// replicated storage. Commits still wait for a standby whenever `synchronous_standby_names` is set.
    #[must_use]
    pub fn allow_single_node(mut self, allow: bool) -> Self {
        self.allow_single_node = allow;
        self
    }

    /// Sets whether to create a missing log, instead of failing with [`NoLog`](stratalog::Error::NoLog).
    /// Defaults to `true`.
    #[must_use]
    pub fn create(mut self, create: bool) -> Self {
        self.create = create;
        self
    }

    /// Sets a retention policy that spares unconsumed records. By default, all records are kept.
    ///
    /// The handle enforces it on the whole log while it is open. A record's size is its payload plus 8 bytes,
    /// and each fork's copy counts separately. Batches that were committed together are purged together, so the
    /// log can exceed a size limit by 1/32, or by 1 MiB if the writer had no such limit. See
    /// [`stratalog::Options::retention_up_to_cursors`].
    #[must_use]
    pub fn retention_up_to_cursors(mut self, retention: Retention) -> Self {
        self.retention_up_to_cursors = retention;
        self
    }

    /// Sets a retention policy that ignores cursors, so slow consumers lose records. By default, there is
    /// none. See [`stratalog::Options::retention_past_cursors`].
    #[must_use]
    pub fn retention_past_cursors(mut self, retention: Retention) -> Self {
        self.retention_past_cursors = retention;
        self
    }

    /// Sets the maximum number of records in a batch. The default and upper limit is 1,048,576.
    #[must_use]
    pub fn max_batch_records(mut self, records: usize) -> Self {
        self.max_batch_records = records;
        self
    }

    /// Checks that the numeric options are in range.
    pub(crate) fn validate(&self) -> Result<()> {
        for (name, value, min, max) in [
            ("connections", self.connections, 2, MAX_CONNECTIONS),
            ("max_batch_records", self.max_batch_records, 1, MAX_BATCH_RECORDS),
        ] {
            if !(min..=max).contains(&value) {
                return Err(stratalog::Error::out_of_range(name, format_args!("{min} to {max}"), value));
            }
        }
        Ok(())
    }
}
