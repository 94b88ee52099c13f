//! The error type of request handlers.

use std::fmt::Display;

use tonic::Status;

pub(crate) type RpcResult<T> = Result<T, RpcError>;

/// The failure of a request.
///
/// Backend errors are converted only when the response is sent, because the two gRPC services map them to
/// different status codes.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum RpcError {
    #[error(transparent)]
    Status(#[from] Status),
    #[error(transparent)]
    Backend(#[from] stratalog::Error),
}

pub(crate) fn invalid_argument(message: impl Into<String>) -> RpcError {
    Status::invalid_argument(message).into()
}

pub(crate) fn invalid_record(index: usize, error: impl Display) -> RpcError {
    invalid_argument(format!("invalid record {index}: {error}; nothing was written"))
}

/// Returns the status for a bug in the service, such as a panic in a handler.
pub(crate) fn internal(error: impl Display) -> Status {
    Status::internal(format!("internal error: {error}"))
}
