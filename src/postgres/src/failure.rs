//! What went wrong with one try of a call, and what that means for the next.

use stratalog::ErrorKind;
use stratalog::ingest::Error;

/// Why one try has no answer.
#[derive(Debug, Clone)]
pub(crate) enum Failure {
    /// It wrote nothing. Another one may succeed.
    Transient(String),
    /// It may have been carried out, or still be.
    Indeterminate(String),
    /// Another one would fail as well.
    Fatal(Error),
}

impl Failure {
    pub(crate) fn classify(error: &tokio_postgres::Error) -> Self {
        let remote =
            |kind| Failure::Fatal(stratalog::ingest::Error::Remote { kind, message: describe(error) }.into());
        let Some(code) = error.code() else {
            let cause = std::error::Error::source(error);
            let is_transport_error =
                error.is_closed() || cause.is_some_and(|cause| cause.is::<std::io::Error>());
            return if is_transport_error {
                Failure::Indeterminate(describe(error))
            } else {
                remote(ErrorKind::InvalidArgument)
            };
        };
        match code.code() {
            // Two transactions in each other's way, a lock that others hold, a leader that became a standby, a server that
            // starts, has too many connections or was told to cancel.
            "40001" | "40P01" | "55P03" | "25006" | "57P03" | "53300" | "57014" => {
                Failure::Transient(describe(error))
            }
            // The connection failed, or the server ends. It may have committed.
            code if code.starts_with("08") || code.starts_with("57") || code == "40003" => {
                Failure::Indeterminate(describe(error))
            }
            "XX001" | "XX002" => remote(ErrorKind::Repair),
            // Its disk is full, or failed.
            code if ["53", "58", "XX"].iter().any(|class| code.starts_with(class)) => {
                remote(ErrorKind::Retry)
            }
            _ => remote(ErrorKind::InvalidArgument),
        }
    }
}

pub(crate) fn invalid(message: String) -> Error {
    stratalog::Error::Invalid(message).into()
}

/// The text with that of its cause.
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
