//! Errors as gRPC statuses: code, text and metadata that clients act on.
//!
//! Clients send a request again after `Unavailable` and `Unknown`. So an answer has these codes only where nothing was
//! written for certain.

use stratalog::ErrorKind;
use stratalog::ingest::Error;
use stratalog_proto::status;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// Why a push should be tried again later.
const BACKOFF: &str = "backoff-reason";
/// Why records can't be pulled.
const PULL: &str = "pull-logs-reason";

fn with(mut status: Status, key: &'static str, value: &'static str) -> Status {
    status.metadata_mut().insert(key, MetadataValue::from_static(value));
    status
}

pub(crate) fn invalid(text: impl Into<String>) -> Status {
    Status::invalid_argument(text)
}

/// The compactor has to catch up first.
pub(crate) fn needs_compaction(uncompacted: u64, limit: u64) -> Status {
    let text = format!("log needs compaction; too full: expected under {limit} records, found {uncompacted}");
    with(Status::resource_exhausted(text), BACKOFF, "compaction")
}

/// Others fill the queue.
pub(crate) fn busy(text: impl Into<String>) -> Status {
    with(Status::resource_exhausted(text), BACKOFF, "batching")
}

/// The window is not there, or not whole.
pub(crate) fn purged(text: impl std::fmt::Display) -> Status {
    with(Status::not_found(format!("Some entries have been purged: {text}")), PULL, "purged")
}

/// An error of any call. A failed call of the operating system may have written something.
pub(crate) fn status(error: &Error) -> Status {
    let text = error.to_string();
    match error {
        Error::Log(stratalog::Error::QueueFull { .. }) => return busy(text),
        Error::Log(cause) if cause.is_volume_full() => {
            return status::to_status(error);
        }
        Error::Log(stratalog::Error::Purged { .. } | stratalog::Error::Gone { .. }) => return purged(text),
        Error::Log(stratalog::Error::StreamExists { .. }) => return Status::already_exists(text),
        Error::Log(stratalog::Error::CursorNotFound { .. }) => return Status::not_found(text),
        Error::Log(stratalog::Error::ReadOnly) => {
            return Status::permission_denied(format!("service is in read-only mode: {text}"));
        }
        // Nothing was written.
        Error::Log(stratalog::Error::Closed) | Error::Unreachable { .. } => {
            return Status::unavailable(text);
        }
        Error::NotARecord(_) => return Status::data_loss(text),
        _ => {}
    }
    let code = match error.kind() {
        ErrorKind::InvalidArgument => Code::InvalidArgument,
        ErrorKind::Conflict => Code::FailedPrecondition,
        ErrorKind::Repair => Code::DataLoss,
        _ => Code::Internal,
    };
    Status::new(code, text)
}

/// An error of a push under a condition, or without.
pub(crate) fn of_push(error: &Error) -> Status {
    match error {
        // Clients compare the whole text.
        Error::IdConflict { .. } | Error::Log(stratalog::Error::Conflict { .. }) => {
            Status::aborted("conditional write conflict")
        }
        Error::Log(stratalog::Error::Purged { .. }) => Status::failed_precondition(format!(
            "observed_log_offset: expected one that can still be read: {error}"
        )),
        Error::Log(stratalog::Error::QueueFull { .. } | stratalog::Error::Closed)
        | Error::Unreachable { .. } => status(error),
        Error::Log(cause) if cause.is_volume_full() => status(error),
        Error::OutcomeUnknown { .. } => Status::internal(error.to_string()),
        _ if matches!(error.kind(), ErrorKind::Retry | ErrorKind::Reopen) => {
            Status::internal(format!("the outcome is not known: {error}"))
        }
        _ => status(error),
    }
}
