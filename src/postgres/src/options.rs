//! How a log in PostgreSQL is opened.

use std::time::Duration;

use stratalog::ingest::Result;
use stratalog::{Delivery, HubOptions};

use crate::backend::PostgresIngest;

/// Options of a [`PostgresIngest`].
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
    pub(crate) delivery: Delivery,
    pub(crate) hub: HubOptions,
    pub(crate) connections: usize,
    pub(crate) schema: String,
    pub(crate) one_node_is_enough: bool,
    pub(crate) purge_on_advance: bool,
    pub(crate) max_batch_records: usize,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        PostgresOptions {
            deadline: Duration::from_secs(30),
            delivery: Delivery::Threaded,
            hub: HubOptions::new(),
            connections: 32,
            schema: "stratalog".to_owned(),
            one_node_is_enough: false,
            purge_on_advance: false,
            max_batch_records: 1 << 20,
        }
    }
}

impl PostgresOptions {
    /// The defaults, named at each method.
    #[must_use]
    pub fn new() -> Self {
        PostgresOptions::default()
    }

    /// How long a call may take, with all its tries: 30 s by default. A failover takes about 20.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline.min(Duration::from_secs(24 * 3_600));
        self
    }

    /// How subscriptions are delivered that do not say it.
    #[must_use]
    pub fn delivery(mut self, delivery: Delivery) -> Self {
        self.delivery = delivery;
        self
    }

    /// Options of the subscriptions' threads.
    #[must_use]
    pub fn hub(mut self, options: HubOptions) -> Self {
        self.hub = options;
        self
    }

    /// Connections to each database, at most: 32 by default. Other calls wait for one.
    #[must_use]
    pub fn connections(mut self, connections: usize) -> Self {
        self.connections = connections.clamp(2, 10_000);
        self
    }

    /// The schema that the tables are in, made if it isn't there: `stratalog` by default. Each has a log of its own. One that
    /// the address names counts instead: `?schema=second`.
    #[must_use]
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.schema = schema.into();
        self
    }

    /// Accepts a server without a synchronous standby, whose acknowledged records are lost if its storage is. Intended for
    /// development and for replicated storage. Commits still wait for a standby whenever `synchronous_standby_names` is
    /// set. Default: false.
    #[must_use]
    pub fn one_node_is_enough(mut self, is_enough: bool) -> Self {
        self.one_node_is_enough = is_enough;
        self
    }

    /// Whether an advance of a cursor also purges what every cursor of the collection has passed. Default: false.
    #[must_use]
    pub fn purge_on_advance(mut self, purge: bool) -> Self {
        self.purge_on_advance = purge;
        self
    }

    /// The most records of a batch: 1,048,576 by default, and no more.
    #[must_use]
    pub fn max_batch_records(mut self, records: usize) -> Self {
        self.max_batch_records = records.clamp(1, 1 << 20);
        self
    }

    /// Connects to a log: `postgres://USER@HOST,HOST,HOST/DATABASE`, with all hosts that may become the leader. For a
    /// log that is spread over several databases: `NAME=postgres://... NAME=postgres://...`, always with the same names.
    ///
    /// # Errors
    /// [`Error::Unreachable`](stratalog::Error::Unreachable) if no leader answers within the deadline;
    /// [`Error::Invalid`](stratalog::Error::Invalid) for an address that can't be one, for servers that could lose what
    /// they have acknowledged, for a connection pooler, and for a list of databases that is not the log's.
    pub fn connect(&self, address: &str) -> Result<PostgresIngest> {
        PostgresIngest::open(address, self)
    }
}
