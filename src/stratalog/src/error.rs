//! What can go wrong, split where a caller would act differently.

use std::fmt;
use std::io;
use std::sync::Arc;

use crate::ids::{LogOffset, ProducerId, SeqId, StreamId};

/// The result of every fallible call of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// What a caller should do about an [`Error`]. See [`Error::kind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Change the call: an argument, an option, the directory or the build. The same call fails again.
    InvalidCall,
    /// Read what the log holds now, and decide again: the call no longer fits it. [`Error::Conflict`] is one of
    /// several such errors.
    Conflict,
    /// Try again later: the log goes on, and the cause may pass (a full queue, a full disk, another writer).
    Retry,
    /// Close the log and open it again: this one acknowledges nothing more.
    Reopen,
    /// Run [`check::verify`](crate::check::verify), then restore a copy or run
    /// [`check::repair`](crate::check::repair): committed bytes are damaged.
    Repair,
    /// Read on after what the error names: those records were dropped on purpose.
    Skip,
}

/// The operation that fails when only reserved space is left on the volume.
pub(crate) const ALLOCATE_SEGMENT: &str = "allocate a segment without the space reserved by";

/// An error of the log. Cheap to clone: every waiter gets the failed sync that it waited for.
///
/// The text names what was expected, what was found, and what to do. It includes the text of the cause, so
/// [`source`](std::error::Error::source) returns what lies below that cause: no text of a chain appears
/// twice.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Error {
    /// An argument is larger than a limit. Nothing was written.
    Limit {
        /// What is limited, in words: "record bytes".
        what: &'static str,
        /// What was asked for.
        size: u64,
        /// The most that is allowed.
        limit: u64,
    },
    /// An option or argument is outside its range. Nothing was written.
    OutOfRange {
        /// The option or argument.
        what: &'static str,
        /// The range, in words: "1 to 1024".
        expected: String,
        /// The value.
        found: String,
    },
    /// Options or arguments contradict each other. Nothing was written.
    Invalid(String),
    /// The log was opened for reading only. Nothing was written.
    ReadOnly,
    /// A subscription with this name exists.
    NameInUse {
        /// The name.
        name: String,
    },
    /// Another subscription of the hub advances the cursor.
    CursorInUse {
        /// The stream.
        stream: StreamId,
        /// The cursor.
        cursor: String,
        /// The name of the other subscription.
        subscription: String,
    },
    /// The SeqId is after the newest committed one. Nothing was written.
    NotCommitted {
        /// What was to go there: "purge", "start".
        what: &'static str,
        /// The SeqId.
        seq_id: SeqId,
        /// The newest committed SeqId.
        committed: SeqId,
    },
    /// An advance would move the cursor back, or a rollback would move it forward. Nothing was written.
    CursorDirection {
        /// The stream.
        stream: StreamId,
        /// The cursor.
        cursor: String,
        /// The SeqId of the cursor.
        at: SeqId,
        /// The SeqId that was asked for.
        asked: SeqId,
    },
    /// The queue of batches that wait for their commit is full, and the caller asked not to wait.
    QueueFull {
        /// Bytes that wait already.
        queued_bytes: u64,
        /// The most that may wait: [`Options::queue_bytes`](crate::Options::queue_bytes).
        limit: u64,
    },
    /// The batch was to get a certain SeqId, and another one is due. Nothing was written.
    OutOfTurn {
        /// The SeqId that was asked for.
        expected: SeqId,
        /// The SeqId that is due.
        next: SeqId,
    },
    /// The batch was to get a certain log_offset, and another one is due: another producer appended to the
    /// stream. Nothing was written.
    Conflict {
        /// The stream.
        stream: StreamId,
        /// The log_offset that was asked for.
        expected: LogOffset,
        /// The log_offset that is due.
        next: LogOffset,
    },
    /// A new stream was to be begun, and this one has records or cursors, or had some. Nothing was written.
    StreamExists {
        /// The stream.
        stream: StreamId,
    },
    /// The producer has appended later batches than this one. Nothing was written.
    OldSequence {
        /// The producer.
        producer: ProducerId,
        /// The number of its newest batch.
        last: u64,
        /// The number of the refused batch.
        found: u64,
    },
    /// The batch was to follow a certain batch of its producer, and the producer's newest one is another.
    /// Nothing was written.
    SequenceGap {
        /// The producer.
        producer: ProducerId,
        /// The sequence number that its newest batch was to have.
        expected: Option<u64>,
        /// The sequence number of its newest batch.
        last: Option<u64>,
    },
    /// The log knows as many producers as it may, and the batch is of a new one: a retry of it could not be
    /// recognized. Nothing was written.
    TooManyProducers {
        /// The new producer.
        producer: ProducerId,
        /// The most that are remembered: [`Options::max_producers`](crate::Options::max_producers).
        limit: u64,
    },
    /// A purge would have dropped records that a cursor has not passed. Nothing was purged.
    Held {
        /// The stream.
        stream: StreamId,
        /// The cursor with the smallest SeqId.
        cursor: String,
        /// The SeqId of that cursor.
        at: SeqId,
        /// The SeqId that was asked for.
        asked: SeqId,
    },
    /// The stream has no such cursor.
    NoCursor {
        /// The stream.
        stream: StreamId,
        /// The name that was asked for.
        name: String,
    },
    /// The last SeqId or log_offset is in use. Nothing was written.
    Exhausted,
    /// The log was closed.
    Closed,
    /// An earlier failure makes it impossible to say what is on the disk, so nothing more is
    /// acknowledged. Close the log and open it again: recovery finds out. A batch that gets
    /// this error may be in the log, and readers may have seen it.
    Poisoned(Arc<Error>),
    /// The state in memory broke a rule of this crate: a defect. The log stops before the disk is affected.
    Internal(&'static str),
    /// Another process, or another `Log` of this process, has this directory open for writing.
    Locked {
        /// The directory.
        directory: String,
        /// The process id in the lock file, if there is one.
        pid: Option<u32>,
    },
    /// This process was forked from the one that opened the log. A child must not write to it. Ask it for no figures
    /// either: what cannot return this error may wait for a thread that only the parent has.
    Forked {
        /// The process that opened the log.
        opened_by: u32,
    },
    /// The directory exists and holds something that is not a log.
    NotALog {
        /// The directory.
        directory: String,
        /// What was found in it.
        found: String,
    },
    /// A copy of a log was to go to a directory that holds something else. Nothing was changed.
    Occupied {
        /// The directory.
        directory: String,
        /// What may be there, in words.
        expected: &'static str,
        /// What is there.
        found: String,
    },
    /// A newer version of this crate wrote the file. Nothing was changed.
    Version {
        /// The file.
        file: String,
        /// The version in the file.
        found: u32,
        /// The newest version this build reads.
        supported: u32,
    },
    /// Committed bytes are damaged or missing.
    Corrupt(Box<Corruption>),
    /// The stream was purged, and what was asked for begins at or before the purge point.
    Purged {
        /// The stream.
        stream: StreamId,
        /// The SeqId up to which the stream is purged.
        seq_id: SeqId,
        /// The log_offset of the last purged record.
        log_offset: LogOffset,
        /// A cursor of the stream had not passed all of them: retention dropped them all the same. See
        /// [`Options::retention_past_cursors`](crate::Options::retention_past_cursors).
        past_cursor: bool,
    },
    /// A purge or a repair dropped the records on purpose.
    Gone {
        /// The first SeqId that is gone.
        first: SeqId,
        /// The SeqId after the last one that is gone.
        next: SeqId,
    },
    /// The log is elsewhere and could not be reached. Nothing was written.
    Unreachable {
        /// Where it was looked for.
        address: String,
        /// What happened instead, in words.
        why: String,
    },
    /// The call's [`Cancellation`](crate::ingest::Cancellation) was cancelled before it wrote anything.
    Cancelled,
    /// The log is elsewhere, and its answer did not come: what the call was to write may be there or not. Read what the
    /// log holds now. A batch with a producer and a sequence number may be submitted again.
    OutcomeUnknown {
        /// Where the call was sent.
        address: String,
        /// What happened instead of an answer, in words.
        why: String,
    },
    /// An error of a log elsewhere.
    Remote {
        /// What a caller should do about it.
        kind: ErrorKind,
        /// Its text there.
        text: String,
    },
    /// A call of the operating system failed.
    Io {
        /// The call: "write", "fdatasync".
        operation: &'static str,
        /// The file with its directory, or the directory.
        file: String,
        /// The error that the operating system reported.
        source: Arc<io::Error>,
    },
}

/// The place of damaged committed bytes, and the evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Corruption {
    /// The file.
    pub file: String,
    /// Bytes from the start of the file.
    pub position: u64,
    /// What valid bytes would say.
    pub expected: String,
    /// What the bytes say.
    pub found: String,
}

impl Error {
    pub(crate) fn io(operation: &'static str, file: impl Into<String>, source: io::Error) -> Self {
        Error::Io { operation, file: file.into(), source: Arc::new(source) }
    }

    /// Whether the volume is full or a disk quota is exhausted.
    pub(crate) fn is_out_of_space(&self) -> bool {
        matches!(self, Error::Io { source, .. }
            if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
    }

    pub(crate) fn corrupt(
        file: impl Into<String>,
        position: u64,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> Self {
        Error::Corrupt(Box::new(Corruption {
            file: file.into(),
            position,
            expected: expected.into(),
            found: found.into(),
        }))
    }

    pub(crate) fn out_of_range(
        what: &'static str,
        expected: impl fmt::Display,
        found: impl fmt::Display,
    ) -> Self {
        Error::OutOfRange { what, expected: expected.to_string(), found: found.to_string() }
    }

    pub(crate) fn cursor_direction(stream: StreamId, cursor: &str, at: SeqId, asked: SeqId) -> Self {
        Error::CursorDirection { stream, cursor: cursor.to_owned(), at, asked }
    }

    /// The same failure, for all calls after it.
    pub(crate) fn poisoned(&self) -> Error {
        match self {
            Error::Poisoned(_) => self.clone(),
            other => Error::Poisoned(Arc::new(other.clone())),
        }
    }

    /// Names the directory of a file that is named without one.
    pub(crate) fn in_directory(self, directory: impl Fn() -> String) -> Error {
        match self {
            Error::Io { operation, file, source } if !file.contains('/') => {
                Error::Io { operation, file: format!("{}/{file}", directory()), source }
            }
            Error::Poisoned(cause) => Error::Poisoned(Arc::new((*cause).clone().in_directory(directory))),
            other => other,
        }
    }

    /// What a caller should do about the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Limit { .. }
            | Error::OutOfRange { .. }
            | Error::Invalid(_)
            | Error::ReadOnly
            | Error::NameInUse { .. }
            | Error::CursorInUse { .. }
            | Error::NotCommitted { .. }
            | Error::CursorDirection { .. }
            | Error::NoCursor { .. }
            | Error::Exhausted
            | Error::TooManyProducers { .. }
            | Error::Forked { .. }
            | Error::NotALog { .. }
            | Error::Occupied { .. }
            | Error::Version { .. } => ErrorKind::InvalidCall,
            Error::OutOfTurn { .. }
            | Error::Conflict { .. }
            | Error::StreamExists { .. }
            | Error::OldSequence { .. }
            | Error::SequenceGap { .. }
            | Error::Held { .. }
            | Error::OutcomeUnknown { .. } => ErrorKind::Conflict,
            Error::QueueFull { .. } | Error::Locked { .. } | Error::Unreachable { .. } | Error::Io { .. } => {
                ErrorKind::Retry
            }
            Error::Cancelled => ErrorKind::Retry,
            Error::Remote { kind, .. } => *kind,
            Error::Closed | Error::Poisoned(_) | Error::Internal(_) => ErrorKind::Reopen,
            Error::Corrupt(_) => ErrorKind::Repair,
            Error::Purged { .. } | Error::Gone { .. } => ErrorKind::Skip,
        }
    }

    /// Returns `true` if a file could not be allocated because the volume is full or a quota is exhausted.
    ///
    /// An append that fails this way has written nothing, and can be repeated once space is freed. A write or sync
    /// that runs out of space does not count, because its outcome is unknown.
    #[must_use]
    pub fn is_volume_full(&self) -> bool {
        self.is_out_of_space() && matches!(self, Error::Io { operation: "create" | ALLOCATE_SEGMENT, .. })
    }

    /// True for damage to committed bytes.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        matches!(self, Error::Corrupt(_))
    }

    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Error::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    pub(crate) fn stream_offset(
        file: &str,
        position: u64,
        stream: StreamId,
        expected: LogOffset,
        found: LogOffset,
    ) -> Self {
        Error::corrupt(
            file,
            position,
            format!("log_offset {expected} of stream {stream}"),
            format!("log_offset {found}"),
        )
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} is damaged at position {}: expected {}, found {}",
            self.file, self.position, self.expected, self.found
        )
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Limit { what, size, limit } => {
                write!(f, "{what}: expected at most {limit}, found {size}; nothing was written")
            }
            Error::OutOfRange { what, expected, found } => {
                write!(f, "{what}: expected {expected}, found {found}")
            }
            Error::Invalid(why) => f.write_str(why),
            Error::ReadOnly => {
                f.write_str("expected a log that is open for writing, found one opened for reading only")
            }
            Error::NameInUse { name } => {
                write!(f, "id: expected one that is not in use, found {name:?}; unsubscribe that one first")
            }
            Error::CursorInUse { stream, cursor, subscription } => write!(
                f,
                "cursor {cursor:?} of stream {stream}: expected one that no subscription advances, found one that \
                 {subscription:?} advances; unsubscribe that one first, or use a cursor of its own"
            ),
            Error::NotCommitted { what, seq_id, committed } => write!(
                f,
                "{what}: expected at most SeqId {committed}, the newest committed one, found {seq_id}"
            ),
            Error::CursorDirection { stream, cursor, at, asked } => {
                let (verb, bound, other) = match asked < at {
                    true => ("advance", "at least", "rollback_cursor"),
                    false => ("rollback", "at most", "advance_cursor"),
                };
                write!(
                    f,
                    "{verb} of cursor {cursor:?} of stream {stream}: expected {bound} SeqId {at}, where it is \
                     now, found {asked}; use {other}"
                )
            }
            Error::QueueFull { queued_bytes, limit } => write!(
                f,
                "queue: expected at most {limit} bytes that wait for their commit, found {queued_bytes}; \
                 wait for some of them, or raise queue_bytes"
            ),
            Error::OutOfTurn { expected, next } => write!(
                f,
                "expected SeqId {expected} for the batch, found that {next} is due: another producer \
                 appended, or an earlier batch failed; nothing was written"
            ),
            Error::Conflict { stream, expected, next } => write!(
                f,
                "expected log_offset {expected} of stream {stream} for the batch, found that {next} is due: \
                 another producer appended; nothing was written, read up to there and decide again"
            ),
            Error::StreamExists { stream } => write!(
                f,
                "expected a stream that never had a record or a cursor, found stream {stream}; nothing was written, \
                 fork to another one"
            ),
            Error::OldSequence { producer, last, found } => write!(
                f,
                "batch {found} of producer {producer} is stale: batch {last} was already appended; \
                 nothing was written, only the newest batch can be retried"
            ),
            Error::SequenceGap { producer, expected, last } => {
                let shown = |sequence: &Option<u64>| {
                    sequence.map_or("none".to_owned(), |sequence| format!("batch {sequence}"))
                };
                write!(
                    f,
                    "expected {} as the newest batch of producer {producer}, found {}; nothing was written, \
                     read what the log holds and continue after it",
                    shown(expected),
                    shown(last)
                )
            }
            Error::TooManyProducers { producer, limit } => write!(
                f,
                "expected at most {limit} producers, found the new one {producer}: its retries could not be \
                 recognized; nothing was written, raise max_producers, or let forget_producers drop idle ones"
            ),
            Error::Held { stream, cursor, at, asked } => write!(
                f,
                "purge of stream {stream} up to SeqId {asked}: expected all cursors there or later, found \
                 cursor {cursor:?} at {at}; advance it, drop it, or purge less"
            ),
            Error::NoCursor { stream, name } => {
                write!(f, "stream {stream} has no cursor {name:?}; advance it once to make it")
            }
            Error::Purged { stream, seq_id, log_offset, past_cursor: true } => write!(
                f,
                "retention dropped the records of stream {stream} up to SeqId {seq_id} (log_offset {log_offset}), \
                 which a cursor had not passed: its consumer lost some; advance the cursor to SeqId {seq_id} to go on"
            ),
            Error::Purged { stream, seq_id, log_offset, past_cursor: false } => write!(
                f,
                "stream {stream} was purged up to SeqId {seq_id} (log_offset {log_offset}); read on after that"
            ),
            Error::Exhausted => f.write_str("the last SeqId or log_offset is in use; continue in a new log"),
            Error::Closed => f.write_str("the log is not running: it was closed; open it again"),
            Error::Poisoned(cause) => write!(
                f,
                "the log stopped after a failure and acknowledges nothing more ({cause}); \
                 close it and open it again to recover what is on the disk"
            ),
            Error::Internal(what) => {
                write!(f, "{what}: this is a defect of the log, please report it; close it and open it again")
            }
            Error::Locked { directory, pid: Some(pid) } if *pid == std::process::id() => write!(
                f,
                "{directory} is open for writing in this process; a log has one writer: use a clone of that Log, \
                 close it first, or open it read-only"
            ),
            Error::Locked { directory, pid } => {
                let holder = pid.map_or("another process".to_owned(), |pid| format!("process {pid}"));
                write!(
                    f,
                    "{directory} is open for writing in {holder}; a log has one writer: stop that process, or open \
                     it read-only"
                )
            }
            Error::Forked { opened_by } => write!(
                f,
                "expected the process that opened the log, {opened_by}, found a fork of it; \
                 open logs after the fork"
            ),
            Error::NotALog { directory, found } => write!(
                f,
                "{directory} is not a log: expected an empty directory or files of a log, found {found}; \
                 nothing was changed, choose another directory"
            ),
            Error::Occupied { directory, expected, found } => write!(
                f,
                "{directory}: expected {expected}, found {found}; nothing was changed, choose another directory, \
                 or move this one away"
            ),
            Error::Version { file, found, supported } => write!(
                f,
                "{file}: expected format version {supported} or lower, found {found}; \
                 nothing was changed, use a newer build"
            ),
            Error::Corrupt(corruption) => corruption.fmt(f),
            Error::Gone { first, next } if first.next() == *next => {
                write!(f, "a purge or a repair dropped SeqId {first}; read on from SeqId {next}")
            }
            Error::Gone { first, next } => write!(
                f,
                "a purge or a repair dropped SeqIds {first} to {}; read on from SeqId {next}",
                next.previous()
            ),
            Error::Cancelled => f.write_str("the call was cancelled; nothing was written"),
            Error::Unreachable { address, why } => write!(
                f,
                "expected a log at {address}, found none that answers: {why}; nothing was written, try again later"
            ),
            Error::OutcomeUnknown { address, why } => write!(
                f,
                "expected an answer from the log at {address}, found none: {why}; what was to be written may be there: \
                 read what the log holds, or submit again under the same producer and sequence number"
            ),
            Error::Remote { text, .. } => f.write_str(text),
            Error::Io { operation, file, source } => write!(f, "{operation} {file}: {source}"),
        }
    }
}

impl std::error::Error for Error {
    /// The text of an error includes its direct cause, so the chain goes on with what lies below that.
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Io { source, .. } => source.source(),
            Error::Poisoned(cause) => cause.source(),
            _ => None,
        }
    }
}
