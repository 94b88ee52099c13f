//! Errors of an ingest as statuses, and back.

use prost::Message as _;
use stratalog::ingest::Error;
use stratalog::{Error as LogError, ErrorKind, LogOffset, ProducerId, SeqId, StreamId};
use tonic::{Code, Status};

use super::v1::Failure;
use super::v1::failure::{Remedy, What};

/// The start of the message of a status that reports a full volume.
pub const VOLUME_FULL: &str = "the log's volume is full";

/// Names that an error can have: it holds them without a copy.
const NAMES: [&str; 14] = [
    "batch bytes",
    "bytes of a cursor's name",
    "cursor",
    "cursors",
    "cursors of the stream",
    "end",
    "forks of forks",
    "from",
    "log_offset",
    "none written since",
    "purge",
    "record bytes",
    "records in a batch",
    "start",
];

fn named(name: &str) -> &'static str {
    NAMES.into_iter().find(|known| *known == name).unwrap_or("argument")
}

/// The error with a code for its kind, its text, and a [`Failure`] for programs.
#[must_use]
pub fn to_status(error: &Error) -> Status {
    let failure = to_failure(error);
    if matches!(error, Error::Log(error) if error.is_volume_full()) {
        let message = format!("{VOLUME_FULL}; purge or delete records, or enlarge the volume: {error}");
        return Status::with_details(Code::ResourceExhausted, message, failure.encode_to_vec().into());
    }
    let code = match (failure.what(), error.kind()) {
        (What::QueueFull, _) => Code::ResourceExhausted,
        (What::NoCursor, _) | (_, ErrorKind::Skip) => Code::NotFound,
        (_, ErrorKind::InvalidCall) => Code::InvalidArgument,
        (_, ErrorKind::Conflict) => Code::FailedPrecondition,
        (_, ErrorKind::Repair) => Code::DataLoss,
        _ if matches!(error, Error::Log(LogError::Unreachable { .. })) => Code::Unavailable,
        _ if matches!(error, Error::Log(LogError::Cancelled)) => Code::Cancelled,
        // Not Unavailable: something may be written.
        _ => Code::Internal,
    };
    Status::with_details(code, error.to_string(), failure.encode_to_vec().into())
}

fn to_failure(error: &Error) -> Failure {
    let remedy = match error.kind() {
        ErrorKind::InvalidCall => Remedy::ChangeCall,
        ErrorKind::Conflict => Remedy::DecideAgain,
        ErrorKind::Retry => Remedy::TryLater,
        ErrorKind::Reopen => Remedy::Reopen,
        ErrorKind::Repair => Remedy::Repair,
        ErrorKind::Skip => Remedy::Skip,
        _ => Remedy::Unspecified,
    };
    let mut failure = Failure { remedy: remedy.into(), ..Failure::default() };
    let mut say = |what: What, collection: Option<&StreamId>, name: &str, asked: u64, found: u64| {
        failure.what = what.into();
        failure.collection = collection.map(ToString::to_string).unwrap_or_default();
        (failure.name, failure.asked, failure.found) = (name.to_owned(), asked, found);
    };
    match error {
        Error::BatchSize { size, limit } => say(What::BatchSize, None, "", *size, *limit),
        Error::IdConflict { stream, id, log_offset, seq_id } => {
            say(What::IdConflict, Some(stream), id, 0, seq_id.0);
            failure.log_offset = log_offset.0;
        }
        Error::Log(LogError::Limit { what, size, limit }) => say(What::Limit, None, what, *size, *limit),
        Error::Log(LogError::OutOfRange { what, expected, found }) => {
            say(What::OutOfRange, None, what, 0, 0);
            (failure.expected, failure.value) = (expected.clone(), found.clone());
        }
        Error::Log(LogError::NotCommitted { what, seq_id, committed }) => {
            say(What::NotCommitted, None, what, seq_id.0, committed.0);
        }
        Error::Log(LogError::CursorDirection { stream, cursor, at, asked }) => {
            say(What::CursorDirection, Some(stream), cursor, asked.0, at.0);
        }
        Error::Log(LogError::QueueFull { queued_bytes, limit }) => {
            say(What::QueueFull, None, "", *queued_bytes, *limit);
        }
        Error::Log(LogError::Conflict { stream, expected, next }) => {
            say(What::Conflict, Some(stream), "", expected.0, next.0);
        }
        Error::Log(LogError::StreamExists { stream }) => say(What::StreamExists, Some(stream), "", 0, 0),
        Error::Log(LogError::OldSequence { producer, last, found }) => {
            let producer = StreamId::from_bytes(*producer.as_bytes());
            say(What::OldSequence, Some(&producer), "", *found, *last);
        }
        Error::Log(LogError::Held { stream, cursor, at, asked }) => {
            say(What::Held, Some(stream), cursor, asked.0, at.0);
        }
        Error::Log(LogError::NoCursor { stream, name }) => say(What::NoCursor, Some(stream), name, 0, 0),
        Error::Log(LogError::Purged { stream, seq_id, log_offset, past_cursor }) => {
            say(What::Purged, Some(stream), "", u64::from(*past_cursor), seq_id.0);
            failure.log_offset = log_offset.0;
        }
        Error::Log(LogError::Unreachable { address, why }) => {
            say(What::Unreachable, None, address, 0, 0);
            failure.value = why.clone();
        }
        Error::Log(LogError::OutcomeUnknown { address, why }) => {
            say(What::OutcomeUnknown, None, address, 0, 0);
            failure.value = why.clone();
        }
        _ => {}
    }
    failure
}

/// The error that a service gave; `None` if the status comes from the way to it.
#[must_use]
pub fn from_status(status: &Status) -> Option<Error> {
    if status.details().is_empty() {
        return None;
    }
    let failure = Failure::decode(status.details()).ok()?;
    let collection: StreamId = failure.collection.parse().unwrap_or_default();
    let (asked, found) = (failure.asked, failure.found);
    let log_offset = LogOffset(failure.log_offset);
    let name = || failure.name.clone();
    Some(Error::Log(match failure.what() {
        What::BatchSize => return Some(Error::BatchSize { size: asked, limit: found }),
        What::IdConflict => {
            let (id, seq_id) = (name(), SeqId(found));
            return Some(Error::IdConflict { stream: collection, id, log_offset, seq_id });
        }
        What::Limit => LogError::Limit { what: named(&failure.name), size: asked, limit: found },
        What::OutOfRange => LogError::OutOfRange {
            what: named(&failure.name),
            expected: failure.expected.clone(),
            found: failure.value.clone(),
        },
        What::NotCommitted => LogError::NotCommitted {
            what: named(&failure.name),
            seq_id: SeqId(asked),
            committed: SeqId(found),
        },
        What::CursorDirection => LogError::CursorDirection {
            stream: collection,
            cursor: name(),
            at: SeqId(found),
            asked: SeqId(asked),
        },
        What::QueueFull => LogError::QueueFull { queued_bytes: asked, limit: found },
        What::Conflict => {
            LogError::Conflict { stream: collection, expected: LogOffset(asked), next: LogOffset(found) }
        }
        What::StreamExists => LogError::StreamExists { stream: collection },
        What::OldSequence => LogError::OldSequence {
            producer: ProducerId::from_bytes(*collection.as_bytes()),
            last: found,
            found: asked,
        },
        What::Held => {
            LogError::Held { stream: collection, cursor: name(), at: SeqId(found), asked: SeqId(asked) }
        }
        What::NoCursor => LogError::NoCursor { stream: collection, name: name() },
        What::Purged => {
            LogError::Purged { stream: collection, seq_id: SeqId(found), log_offset, past_cursor: asked != 0 }
        }
        What::Unreachable => LogError::Unreachable { address: name(), why: failure.value.clone() },
        What::OutcomeUnknown => LogError::OutcomeUnknown { address: name(), why: failure.value.clone() },
        What::Unspecified => {
            let kind = match failure.remedy() {
                Remedy::ChangeCall => ErrorKind::InvalidCall,
                Remedy::DecideAgain | Remedy::Unspecified => ErrorKind::Conflict,
                Remedy::TryLater => ErrorKind::Retry,
                Remedy::Reopen => ErrorKind::Reopen,
                Remedy::Repair => ErrorKind::Repair,
                Remedy::Skip => ErrorKind::Skip,
            };
            LogError::Remote { kind, text: status.message().to_owned() }
        }
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_error_arrives_as_it_was_with_its_text() {
        let (stream, cursor) = (StreamId::from_u128(7), "reader".to_owned());
        let (at, asked) = (SeqId(5), SeqId(9));
        let errors = [
            LogError::Limit { what: "batch bytes", size: 9, limit: 5 },
            LogError::OutOfRange { what: "end", expected: "more".into(), found: "less".into() },
            LogError::NotCommitted { what: "purge", seq_id: asked, committed: at },
            LogError::CursorDirection { stream, cursor: cursor.clone(), at, asked },
            LogError::QueueFull { queued_bytes: 9, limit: 5 },
            LogError::Conflict { stream, expected: LogOffset(9), next: LogOffset(5) },
            LogError::StreamExists { stream },
            LogError::OldSequence { producer: ProducerId::from_u128(7), last: 5, found: 9 },
            LogError::Held { stream, cursor: cursor.clone(), at, asked },
            LogError::NoCursor { stream, name: cursor },
            LogError::Purged { stream, seq_id: at, log_offset: LogOffset(3), past_cursor: false },
            LogError::Purged { stream, seq_id: at, log_offset: LogOffset(3), past_cursor: true },
            LogError::Unreachable { address: "here".into(), why: "gone".into() },
            LogError::OutcomeUnknown { address: "here".into(), why: "gone".into() },
            LogError::Exhausted,
            LogError::ReadOnly,
        ];
        let of_ingest = [
            Error::BatchSize { size: 9, limit: 5 },
            Error::IdConflict { stream, id: "a".into(), log_offset: LogOffset(3), seq_id: at },
        ];
        for error in errors.into_iter().map(Error::Log).chain(of_ingest) {
            let arrived = from_status(&to_status(&error)).unwrap();
            assert_eq!(arrived.to_string(), error.to_string());
            assert_eq!(arrived.kind(), error.kind(), "{error}");
        }
    }

    #[test]
    fn a_status_of_the_way_there_is_no_error_of_the_log() {
        assert!(from_status(&Status::unavailable("connection refused")).is_none());
    }
}
