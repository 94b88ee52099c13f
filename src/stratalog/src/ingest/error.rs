//! What can go wrong in an ingest.

use std::fmt;

use super::codec::EncodeError;
use super::delivery::NotARecord;
use crate::error::{self, ErrorKind};
use crate::ids::{LogOffset, SeqId, StreamId};

/// The result of the calls of an ingest.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of an ingest. Cheap to clone.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Error {
    /// More embeddings were submitted at once than a batch may have. Nothing was written.
    BatchSize {
        /// How many were submitted.
        size: u64,
        /// The most that may be.
        limit: u64,
    },
    /// The batch was to be written only if none of certain ids had been written since, and one was.
    /// Nothing was written. The newest record of that id is named.
    IdConflict {
        /// The collection.
        stream: StreamId,
        /// The id.
        id: String,
        /// The log_offset of its record.
        log_offset: LogOffset,
        /// The SeqId of its record.
        seq_id: SeqId,
    },
    /// A record can't be encoded. Nothing was written.
    Record {
        /// Its place in the batch, from 0.
        index: usize,
        /// The first 64 characters of its id.
        id: String,
        /// Why.
        error: EncodeError,
    },
    /// Something in the collection is not an operation record.
    NotARecord(NotARecord),
    /// An error of the log.
    Log(error::Error),
}

impl Error {
    /// What a caller should do about the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::BatchSize { .. } | Error::Record { .. } | Error::NotARecord(_) => ErrorKind::InvalidCall,
            Error::IdConflict { .. } => ErrorKind::Conflict,
            Error::Log(error) => error.kind(),
        }
    }
}

impl From<error::Error> for Error {
    fn from(error: error::Error) -> Self {
        Error::Log(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The first sentence is one that callers of Chroma's queue look for.
            Error::BatchSize { size, limit } => write!(
                f,
                "Cannot submit more than {} embeddings at once. Expected at most that many, found {}; \
                 nothing was written, submit them in several batches",
                Thousands(*limit),
                Thousands(*size)
            ),
            Error::IdConflict { stream, id, log_offset, seq_id } => write!(
                f,
                "id {id:?}: expected no record since the given log_offset, found one at log_offset \
                 {log_offset} (SeqId {seq_id}) of stream {stream}; nothing was written, read up to there \
                 and decide again"
            ),
            Error::Record { index, id, error } => {
                write!(f, "record {index} of the batch, id {id:?}: {error}; nothing was written")
            }
            Error::NotARecord(error) => error.fmt(f),
            Error::Log(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::NotARecord(error) => error.source(),
            Error::Log(error) => error.source(),
            _ => None,
        }
    }
}

/// A number with a comma before every three digits.
pub(super) struct Thousands(pub(super) u64);

impl fmt::Display for Thousands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = self.0.to_string();
        for (k, digit) in digits.chars().enumerate() {
            if k > 0 && (digits.len() - k).is_multiple_of(3) {
                f.write_str(",")?;
            }
            write!(f, "{digit}")?;
        }
        Ok(())
    }
}
