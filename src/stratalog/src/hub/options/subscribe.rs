//! What a subscription delivers, and how.

use std::time::Duration;

use super::{BatchLimits, Delivery, RetryPolicy, Start};
use crate::error::{Error, Result};
use crate::hub::SubscriptionId;
use crate::ids::SeqId;

/// What a subscription delivers, and how.
///
/// ```
/// use stratalog::{SeqId, Start, SubscribeOptions};
///
/// let first_thousand = SubscribeOptions::new().id("indexer").start(SeqId(0)).end(SeqId(1_000));
/// let where_it_stopped = SubscribeOptions::new().start(Start::cursor("indexer")).advance_cursor(true);
/// # drop((first_thousand, where_it_stopped));
/// ```
#[derive(Debug, Clone)]
pub struct SubscribeOptions {
    pub(in crate::hub) start: Start,
    pub(in crate::hub) end: Option<SeqId>,
    pub(in crate::hub) id: Option<SubscriptionId>,
    pub(in crate::hub) delivery: Option<Delivery>,
    pub(in crate::hub) limits: BatchLimits,
    pub(in crate::hub) retry: RetryPolicy,
    pub(in crate::hub) advance_cursor: bool,
    pub(in crate::hub) purge: bool,
}

impl Default for SubscribeOptions {
    fn default() -> Self {
        SubscribeOptions {
            start: Start::Now,
            end: None,
            id: None,
            delivery: None,
            limits: BatchLimits::default(),
            retry: RetryPolicy {
                max_attempts: Some(10),
                initial_backoff: Duration::from_millis(10),
                max_backoff: Duration::from_secs(5),
            },
            advance_cursor: false,
            purge: false,
        }
    }
}

impl SubscribeOptions {
    /// The defaults, named at each method.
    #[must_use]
    pub fn new() -> Self {
        SubscribeOptions::default()
    }

    /// Where it starts: a [`Start`], or the SeqId before the first record. It must not be beyond the
    /// newest SeqId. Default: [`Start::Now`].
    #[must_use]
    pub fn start(mut self, start: impl Into<Start>) -> Self {
        self.start = start.into();
        self
    }

    /// The last SeqId it delivers, if its stream has it. The subscription ends by itself when the log has
    /// reached that SeqId, with records of any stream, and all records up to there were taken.
    /// Default: none, it never ends.
    #[must_use]
    pub fn end(mut self, end: impl Into<Option<SeqId>>) -> Self {
        self.end = end.into();
        self
    }

    /// Its name, which must not be in use. Default: a random name.
    #[must_use]
    pub fn id(mut self, id: impl Into<SubscriptionId>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Which thread calls back. Default: [`Delivery::Threaded`], unless an ingest was opened with another
    /// default.
    #[must_use]
    pub fn delivery(mut self, delivery: Delivery) -> Self {
        self.delivery = Some(delivery);
        self
    }

    /// The most records of one call. Default: 1,024; at least 1.
    #[must_use]
    pub fn max_batch_records(mut self, records: usize) -> Self {
        self.limits.records = records;
        self
    }

    /// The most bytes of payload of one call. A record that is larger comes alone. Default: 4 MiB; at least 1.
    #[must_use]
    pub fn max_batch_bytes(mut self, bytes: u64) -> Self {
        self.limits.bytes = bytes;
        self
    }

    /// How often the same records are offered before the subscription stops; `None`: without a limit.
    /// Default: 10; at least 1.
    #[must_use]
    pub fn max_attempts(mut self, tries: impl Into<Option<u32>>) -> Self {
        self.retry.max_attempts = tries.into();
        self
    }

    /// The pause after a first failure. Each further one in a row doubles it. Default: 10 ms; at least
    /// 1 ms is waited.
    #[must_use]
    pub fn initial_backoff(mut self, pause: Duration) -> Self {
        self.retry.initial_backoff = pause;
        self
    }

    /// The longest pause after a failure; not shorter than the first. Default: 5 s.
    #[must_use]
    pub fn max_backoff(mut self, pause: Duration) -> Self {
        self.retry.max_backoff = pause;
        self
    }

    /// Advances the cursor of [`Start::Cursor`] after each success, so that a restart continues after it.
    /// Each batch then costs a commit. A cursor that can't be advanced counts as a failure; the records
    /// are not offered again for it. Default: no, the consumer advances it.
    #[must_use]
    pub fn advance_cursor(mut self, advance: bool) -> Self {
        self.advance_cursor = advance;
        self
    }

    /// Purges what every cursor of the stream has passed, when that may free a segment. Needs
    /// [`advance_cursor`](SubscribeOptions::advance_cursor). A purge that fails counts as a failure and
    /// is tried again after the next batch. Default: no.
    #[must_use]
    pub fn purge(mut self, purge: bool) -> Self {
        self.purge = purge;
        self
    }

    pub(in crate::hub) fn validate(&self) -> Result<()> {
        self.limits.validate()?;
        if self.id.as_ref().is_some_and(|id| id.as_str().is_empty()) {
            return Err(Error::out_of_range("id", "a name", "an empty one"));
        }
        if self.advance_cursor && !matches!(self.start, Start::Cursor(_)) {
            return Err(Error::Invalid(format!(
                "advance_cursor: expected a start at a cursor, found {:?}",
                self.start
            )));
        }
        if self.purge && !self.advance_cursor {
            return Err(Error::Invalid("purge: expected advance_cursor as well, found none".into()));
        }
        self.retry.validate()
    }
}

/// What was chosen: for a backend that you write.
impl SubscribeOptions {
    /// Where it starts.
    #[must_use]
    pub fn get_start(&self) -> &Start {
        &self.start
    }

    /// The last SeqId it delivers.
    #[must_use]
    pub fn get_end(&self) -> Option<SeqId> {
        self.end
    }

    /// Its name.
    #[must_use]
    pub fn get_id(&self) -> Option<&SubscriptionId> {
        self.id.as_ref()
    }

    /// Which thread calls back; `None`: the backend's default.
    #[must_use]
    pub fn get_delivery(&self) -> Option<Delivery> {
        self.delivery
    }

    /// The most records and bytes of one call.
    #[must_use]
    pub fn chosen_batch_limits(&self) -> (usize, u64) {
        (self.limits.records, self.limits.bytes)
    }

    /// The pause after so many failures in a row; `None`: the subscription stops.
    #[must_use]
    pub fn pause_after(&self, failures: u32) -> Option<Duration> {
        self.retry.pause_after(failures)
    }

    /// Whether its cursor is advanced after each success.
    #[must_use]
    pub fn get_advance_cursor(&self) -> bool {
        self.advance_cursor
    }

    /// Whether it then purges what every cursor has passed.
    #[must_use]
    pub fn purges(&self) -> bool {
        self.purge
    }
}
