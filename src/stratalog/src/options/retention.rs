//! What a log drops by itself.

use std::time::Duration;

use crate::error::{Error, Result};

/// How much of a log stays: what is older than an age, or beyond a number of bytes, is purged, the oldest records
/// first. Without a limit everything stays.
///
/// ```
/// use std::time::Duration;
/// use stratalog::{Options, Retention};
///
/// let month = Retention::new().max_age(Duration::from_secs(30 * 24 * 3600));
/// let options = Options::new()
///     .retention_up_to_cursors(month) // ... of what every cursor has passed
///     .retention_past_cursors(Retention::new().max_log_bytes(100 << 30)); // whatever cursors say
/// # drop(options);
/// ```
///
/// Sizes are those of batches on disk, excluding purged and deleted records. Records shared with forks count
/// towards each stream's limit, but only once towards the limit of the log. A size limit never removes the newest
/// batch it covers, and the limit per stream is accurate to about 1/32.
///
/// Sizes are checked about once a second, and ages 64 times per `max_age`. Files are removed after a sync, so a log
/// that is written faster than the disk can keep up may exceed its limits by ten seconds' worth of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Retention {
    pub(crate) max_age: Option<Duration>,
    pub(crate) max_stream_bytes: Option<u64>,
    pub(crate) max_log_bytes: Option<u64>,
}

impl Retention {
    /// Everything stays.
    #[must_use]
    pub fn new() -> Self {
        Retention::default()
    }

    /// Drops records that were appended longer ago than this.
    #[must_use]
    pub fn max_age(mut self, age: impl Into<Option<Duration>>) -> Self {
        self.max_age = age.into();
        self
    }

    /// The most bytes of each stream.
    #[must_use]
    pub fn max_stream_bytes(mut self, bytes: impl Into<Option<u64>>) -> Self {
        self.max_stream_bytes = bytes.into();
        self
    }

    /// The most bytes of all streams together: the newest ones of the log stay, of whatever stream.
    #[must_use]
    pub fn max_log_bytes(mut self, bytes: impl Into<Option<u64>>) -> Self {
        self.max_log_bytes = bytes.into();
        self
    }

    /// The smaller one of its limits in bytes.
    pub(crate) fn max_bytes(&self) -> Option<u64> {
        self.max_stream_bytes.into_iter().chain(self.max_log_bytes).min()
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if self.max_age == Some(Duration::ZERO) {
            return Err(Error::out_of_range("max_age", "an age above 0", 0));
        }
        for (what, bytes) in
            [("max_stream_bytes", self.max_stream_bytes), ("max_log_bytes", self.max_log_bytes)]
        {
            if bytes == Some(0) {
                return Err(Error::out_of_range(what, "1 byte or more", 0));
            }
        }
        Ok(())
    }
}
