//! The errors after which a client of the service sends a batch again.
//!
//! The client, the service and its backend must agree on these. A later batch that was written in the meantime would
//! overtake the one that is resent.

use crate::error::{Error, ErrorKind};

/// Returns the error that the service reports to a client whose batch has failed with `error`.
#[must_use]
pub fn error_for_client(error: Error) -> Error {
    match error {
        // PostgreSQL fails an append after it has lost the service's previous one, which may have been any client's.
        Error::Diverged { .. } => Error::Unreachable {
            address: "the service's database".to_owned(),
            reason: "it has just been restored".to_owned(),
        },
        error => error,
    }
}

/// Returns whether a client resends a batch, and all later ones, when the service reports `error` for it.
#[must_use]
pub fn causes_resend(error: &Error) -> bool {
    matches!(error, Error::Unreachable { .. } | Error::OutcomeUnknown { .. })
        || matches!(error.kind(), ErrorKind::Reopen | ErrorKind::Stop)
}
