//! What is compacted.

use crate::error::{Error, Result};

/// What [`Log::compact`](crate::Log::compact) rewrites, or the log
/// [by itself](crate::Options::compact_in_background).
///
/// ```
/// use stratalog::{Batch, CompactOptions, Log, StreamId};
/// # let dir = tempfile::tempdir()?;
/// let log = Log::open(dir.path())?;
/// let stream = StreamId::from_u128(1);
/// log.append(stream, &Batch::one(b"to be forgotten"))?;
/// log.append(StreamId::from_u128(2), &Batch::one(b"to be kept"))?;
/// log.delete_stream(stream)?;
/// let report = log.compact(&CompactOptions::new())?;
/// assert_eq!(report.rewritten, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CompactOptions {
    pub(crate) dead_share: f64,
    pub(crate) dead_bytes: u64,
    pub(crate) remove_aside: bool,
}

impl Default for CompactOptions {
    fn default() -> Self {
        CompactOptions { dead_share: 0.0, dead_bytes: 0, remove_aside: false }
    }
}

impl CompactOptions {
    /// The defaults; each method names its own.
    #[must_use]
    pub fn new() -> Self {
        CompactOptions::default()
    }

    /// Leaves a segment as it is while a smaller share of its bytes is dead: purged records and the log's own.
    /// Default: 0, so that nothing of a purged record is left in the directory; at most 1.
    #[must_use]
    pub fn dead_share(mut self, share: f64) -> Self {
        self.dead_share = share;
        self
    }

    /// Leaves a segment as it is while fewer of its bytes are dead. Default: 0.
    #[must_use]
    pub fn dead_bytes(mut self, bytes: u64) -> Self {
        self.dead_bytes = bytes;
        self
    }

    /// Removes the files in which recoveries and repairs kept what they cut out or replaced. They may hold purged
    /// records too. Default: no.
    #[must_use]
    pub fn remove_aside(mut self, remove: bool) -> Self {
        self.remove_aside = remove;
        self
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if (0.0..=1.0).contains(&self.dead_share) {
            return Ok(());
        }
        Err(Error::out_of_range("dead_share", "0 to 1", self.dead_share))
    }

    /// As [`validate`](Self::validate), of what nobody asks for each time.
    pub(crate) fn validate_in_background(&self) -> Result<()> {
        if self.remove_aside {
            let found =
                "remove_aside: expected no, in the background; Log::compact removes such files when asked";
            return Err(Error::Invalid(found.to_owned()));
        }
        self.validate()
    }
}
