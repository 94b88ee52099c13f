//! The stream beneath a connection.

use tokio::io::{AsyncRead, AsyncWrite};

/// A TCP or TLS stream.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}
