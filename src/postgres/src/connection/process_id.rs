//! Retrieves the process ID that the server announced at login.
//!
//! The driver has no accessor for the ID, but includes it in a cancel request. This module has the driver
//! write such a request to memory. Nothing is sent to the server.

use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::Client;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

/// The code that precedes the process ID in a `CancelRequest` message.
const CANCEL_REQUEST_CODE: [u8; 4] = 80_877_102_u32.to_be_bytes();

pub(super) async fn announced(client: &Client) -> Option<i32> {
    let mut bytes = Vec::new();
    client.cancel_token().cancel_query_raw(Recorder(&mut bytes), SkipHandshake).await.ok()?;
    let id = bytes.as_chunks().0.iter().skip_while(|word| **word != CANCEL_REQUEST_CODE).nth(1)?;
    Some(i32::from_be_bytes(*id))
}

/// A stream that agrees to use TLS and records what is written to it.
struct Recorder<'a>(&'a mut Vec<u8>);

impl AsyncRead for Recorder<'_> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut &b"S"[..]).poll_read(cx, buf)
    }
}

impl AsyncWrite for Recorder<'_> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl TlsStream for Recorder<'_> {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

struct SkipHandshake;

impl<'a> TlsConnect<Recorder<'a>> for SkipHandshake {
    type Stream = Recorder<'a>;
    type Error = io::Error;
    type Future = Ready<io::Result<Recorder<'a>>>;

    fn connect(self, stream: Recorder<'a>) -> Self::Future {
        ready(Ok(stream))
    }
}
