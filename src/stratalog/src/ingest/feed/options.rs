//! Options for a feed.

use std::time::Duration;

use super::rule::Rule;
use super::schedule::Intervals;
use crate::hub::ReportHook;
use crate::{Start, StreamName, SubscribeOptions};

/// Options for [`Ingest::feed`](crate::ingest::Ingest::feed).
///
/// # Examples
///
/// ```
/// use stratalog::ingest::FeedOptions;
///
/// let options = FeedOptions::new("index").dead_letters("letters").max_batch_records(64);
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct FeedOptions {
    pub(super) subscribe: SubscribeOptions,
    pub(super) rule: Rule,
    pub(super) dead_letters: Option<StreamName>,
    pub(super) intervals: Intervals,
}

impl FeedOptions {
    /// Returns the default options for a feed whose cursor has the given name.
    pub fn new(cursor: impl Into<String>) -> Self {
        FeedOptions {
            subscribe: SubscribeOptions::from(Start::cursor(cursor)).max_batch_records(256),
            rule: Rule::default(),
            dead_letters: None,
            intervals: Intervals::default(),
        }
    }

    /// Skips each record that the store rejects with a [`PermanentError`](crate::PermanentError), and appends a *dead letter*
    /// about it to this collection, which must hold nothing else. By default, such a record stops its collection before its batch.
    ///
    /// The letter's document is the error, and its metadata has the record's `id`, `collection` and `seq_id`. A crash or a repair
    /// can repeat a letter, with the same ID. Letters count as lag until you advance their cursor `review`. If the log refuses a
    /// letter, as when it is full, the letter is logged as an error instead.
    pub fn dead_letters(mut self, collection: impl Into<StreamName>) -> Self {
        self.dead_letters = Some(collection.into());
        self
    }

    /// Sets whether to [keep](super::Feed::keep) a collection without asking if the log has only lost its newest records, as in a
    /// failover to an asynchronous standby. Defaults to `false`.
    ///
    /// The log must show that this feed had consumed earlier records of the collection. One that the log lacks entirely, or has
    /// deleted since, still diverges, and so does one whose store was still being filled or repaired.
    pub fn keep_lost_records(mut self, keep: bool) -> Self {
        self.rule.keeps_lost_records = keep;
        self
    }

    /// Sets whether to continue without the purged records that the store lacks, whose rows may then be missing or stale. They are
    /// logged and [counted](super::Feed::skipped_records). Defaults to `false`, with which their collection stops.
    pub fn skip_purged(mut self, skip: bool) -> Self {
        self.rule.skips_purged = skip;
        self.subscribe = self.subscribe.skip_purged(skip);
        self
    }

    /// Sets whether to purge the records that all cursors have passed. Defaults to `false`.
    ///
    /// The log can then no longer repair the store, even if that only loses its last writes in a failover, so prefer a
    /// regular [`squash`](crate::ingest::Collection::squash). A store that
    /// [flushes later](super::Store#stores-that-flush-later) needs a second cursor.
    pub fn purge(mut self, purge: bool) -> Self {
        self.subscribe = self.subscribe.purge(purge);
        self
    }

    /// Sets the maximum number of records in one write, which must be at least 1. Defaults to 256. After a timeout, the feed tries fewer.
    pub fn max_batch_records(mut self, records: usize) -> Self {
        self.subscribe = self.subscribe.max_batch_records(records);
        self
    }

    /// See [`SubscribeOptions::max_batch_bytes`].
    pub fn max_batch_bytes(mut self, bytes: u64) -> Self {
        self.subscribe = self.subscribe.max_batch_bytes(bytes);
        self
    }

    /// See [`SubscribeOptions::linger`].
    pub fn linger(mut self, linger: Duration) -> Self {
        self.subscribe = self.subscribe.linger(linger);
        self
    }

    /// See [`SubscribeOptions::lease_timeout`].
    pub fn lease_timeout(mut self, timeout: Duration) -> Self {
        self.subscribe = self.subscribe.lease_timeout(timeout);
        self
    }

    /// See [`SubscribeOptions::on_report`].
    #[doc(hidden)]
    pub fn on_report(mut self, hook: ReportHook) -> Self {
        self.subscribe = self.subscribe.on_report(hook);
        self
    }

    /// Sets the usual and the shortest time between two comparisons, for tests.
    #[doc(hidden)]
    pub fn comparison_intervals(mut self, idle: Duration, min: Duration) -> Self {
        self.intervals = Intervals { idle, min };
        self
    }
}

impl From<&str> for FeedOptions {
    fn from(cursor: &str) -> Self {
        FeedOptions::new(cursor)
    }
}

impl From<String> for FeedOptions {
    fn from(cursor: String) -> Self {
        FeedOptions::new(cursor)
    }
}
