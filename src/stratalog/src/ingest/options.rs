//! How an ingest is opened.

use crate::hub::{Delivery, HubOptions};
use crate::options::Options;

/// How an ingest is opened.
///
/// ```
/// use stratalog::ingest::IngestOptions;
/// use stratalog::{Delivery, Options};
///
/// let ingest = IngestOptions::new()
///     .log(Options::new().segment_bytes(16 << 20))
///     .delivery(Delivery::Inline)
///     .purge_on_advance(true)
///     .ephemeral()?;
/// # ingest.log();
/// # Ok::<(), stratalog::Error>(())
/// ```
#[derive(Debug, Clone)]
pub struct IngestOptions {
    pub(super) log: Options,
    pub(super) hub: HubOptions,
    pub(super) delivery: Delivery,
    pub(super) purge_on_advance: bool,
}

impl Default for IngestOptions {
    fn default() -> Self {
        IngestOptions {
            log: Options::new(),
            hub: HubOptions::new(),
            delivery: Delivery::Threaded,
            purge_on_advance: false,
        }
    }
}

impl IngestOptions {
    /// The defaults, named at each method.
    #[must_use]
    pub fn new() -> Self {
        IngestOptions::default()
    }

    /// The log's own options: durability, sizes, limits. Default: [`Options::new`].
    #[must_use]
    pub fn log(mut self, options: Options) -> Self {
        self.log = options;
        self
    }

    /// The options of the hub that serves subscriptions: threads, what is remembered of subscriptions that
    /// are over. Default: [`HubOptions::new`].
    #[must_use]
    pub fn hub(mut self, options: HubOptions) -> Self {
        self.hub = options;
        self
    }

    /// Which thread calls a consumer that does not choose. Default: [`Delivery::Threaded`].
    #[must_use]
    pub fn delivery(mut self, delivery: Delivery) -> Self {
        self.delivery = delivery;
        self
    }

    /// Whether an advance of a cursor also purges what every cursor of the collection has passed, when
    /// that may free a segment. Default: false.
    #[must_use]
    pub fn purge_on_advance(mut self, purge: bool) -> Self {
        self.purge_on_advance = purge;
        self
    }
}
