//! The error type shared by all ingest backends.

use std::io;
use std::sync::Arc;

use crate::error::{Error as LogError, ErrorKind};
use crate::ids::{LogOffset, SeqId, StreamName};
use crate::record::{EncodeError, NotARecord};

/// A `Result` whose error type defaults to the ingest [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error returned by an ingest backend. Use [`kind`](Error::kind) to decide how to recover.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The batch has too many records. Nothing was written.
    // Chroma's callers match on the first sentence.
    #[error(
        "Cannot submit more than {} embeddings at once. Split this batch of {} into smaller batches.",
        group_digits(*limit),
        group_digits(*size)
    )]
    BatchSize {
        /// The number of records submitted.
        size: u64,
        /// The maximum number of records per batch.
        limit: u64,
    },
    /// A conditional write failed because one of its IDs was modified concurrently. Nothing was written.
    #[error(
        "conditional write to collection {stream} failed: ID \"{id:.64}\" was modified at log offset \
         {log_offset} (SeqId {seq_id}); read the latest records before retrying"
    )]
    IdConflict {
        /// The target collection.
        stream: StreamName,
        /// The conflicting record ID.
        id: String,
        /// The offset of the newest record with that ID.
        log_offset: LogOffset,
        /// The SeqId of that record.
        seq_id: SeqId,
    },
    /// A record could not be encoded. Nothing was written.
    #[error("failed to encode record {index} of the batch, id {id:?}: {error}; nothing was written")]
    Record {
        /// The record's zero-based index in the batch.
        index: usize,
        /// The first 64 characters of the record's ID.
        id: String,
        /// The encoding error.
        error: EncodeError,
    },
    /// A stored payload is not a valid operation record.
    #[error(transparent)]
    NotARecord(NotARecord),
    /// The server could not be reached. Nothing was written.
    #[error("cannot reach the log at {address}: {reason}; nothing was written, try again later")]
    Unreachable {
        /// The server's address.
        address: String,
        /// A description of the last failure.
        reason: String,
    },
    /// A request was sent but no response arrived, so the write may or may not have been applied.
    ///
    /// A batch that has a producer and a sequence number can be retried safely.
    #[error(
        "no response from the log at {address}: {reason}; the write may have been applied, so check the log \
         or retry with the same producer and sequence number"
    )]
    OutcomeUnknown {
        /// The server's address.
        address: String,
        /// A description of the last failure.
        reason: String,
    },
    /// The database rolled back a write for lack of space. Nothing was written.
    #[error("the database's disk is full: {reason}")]
    DatabaseFull {
        /// The database's message.
        reason: String,
    },
    /// The database holds no log, and the options do not allow creating one.
    #[error("{address}: no log in schema {schema}; check the address")]
    NoLog {
        /// The database's address.
        address: String,
        /// The schema in which the log was expected.
        schema: String,
    },
    /// An error from a remote log that has no more specific variant.
    #[error("{message}")]
    Remote {
        /// The error's category.
        kind: ErrorKind,
        /// A description of the error, which is usually the server's.
        message: String,
    },
    /// An error from the underlying log.
    #[error(transparent)]
    Log(LogError),
}

impl Error {
    /// Returns the error's category, which determines how to recover from it.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::BatchSize { .. } | Error::Record { .. } | Error::NotARecord(_) | Error::NoLog { .. } => {
                ErrorKind::InvalidArgument
            }
            Error::IdConflict { .. } | Error::OutcomeUnknown { .. } => ErrorKind::Conflict,
            Error::Unreachable { .. } | Error::DatabaseFull { .. } => ErrorKind::Retry,
            Error::Remote { kind, .. } => *kind,
            Error::Log(error) => error.kind(),
        }
    }

    /// Makes an error about the collection `name` identify it as the caller did.
    #[cold]
    pub(crate) fn named(mut self, name: &StreamName) -> Error {
        match self {
            Error::Log(error) => return Error::Log(error.named(name)),
            Error::IdConflict { ref mut stream, .. } if stream.id() == name.id() => stream.clone_from(name),
            Error::Remote { ref mut message, .. } => name.replace_id_in(message),
            _ => {}
        }
        self
    }
}

impl From<LogError> for Error {
    fn from(error: LogError) -> Self {
        if let LogError::Backend { error, .. } = &error
            && let Some(original) = error.downcast_ref::<Error>()
        {
            return original.clone();
        }
        Error::Log(error)
    }
}

/// Lets a backend report its errors through the hub. Converting back restores the original error.
impl From<Error> for LogError {
    fn from(error: Error) -> Self {
        let unavailable = matches!(error, Error::Unreachable { .. } | Error::OutcomeUnknown { .. });
        match error {
            Error::Log(error) => error,
            error => LogError::Backend { kind: error.kind(), unavailable, error: Arc::new(error) },
        }
    }
}

/// Keeps the kind of a failed system call. The original error is available through [`io::Error::downcast`].
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        io::Error::new(LogError::from(error.clone()).io_kind(), error)
    }
}

/// Formats a number with thousands separators.
fn group_digits(n: u64) -> String {
    if n < 1000 { n.to_string() } else { format!("{},{:03}", group_digits(n / 1000), n % 1000) }
}
