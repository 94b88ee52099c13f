//! Accepts TCP connections, enforcing a connection limit and a handshake timeout.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{self, Sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::telemetry::metrics::{GaugeGuard, Metrics};

/// Timeout for the first byte on a new connection. HTTP/2 keepalives detect dead peers after that.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed `accept`, for example when the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts up to `max_connections` at a time. Additional connections wait in the listen backlog.
pub(super) fn accept(
    listener: TcpListener,
    max_connections: usize,
    metrics: Arc<Metrics>,
) -> ReceiverStream<io::Result<Connection>> {
    let slots = Arc::new(Semaphore::new(max_connections.clamp(1, Semaphore::MAX_PERMITS)));
    let (tx, rx) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Ok(permit) = Arc::clone(&slots).acquire_owned().await {
            let connection = tokio::select! {
                connection = listener.accept() => connection,
                () = tx.closed() => return,
            };
            let Ok((stream, _)) = connection else {
                time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            // Responses are small and latency-sensitive.
            let _ = stream.set_nodelay(true);
            let handshake_timer = Some(Box::pin(time::sleep(HANDSHAKE_TIMEOUT)));
            let connection =
                Connection { stream, handshake_timer, _permit: permit, _gauge: metrics.track_connection() };
            if tx.send(Ok(connection)).await.is_err() {
                return;
            }
        }
    });
    ReceiverStream::new(rx)
}

/// A connection that counts toward the limit until it is dropped.
pub(super) struct Connection {
    stream: TcpStream,
    /// Cleared when the first byte arrives.
    handshake_timer: Option<Pin<Box<Sleep>>>,
    _permit: OwnedSemaphorePermit,
    _gauge: GaugeGuard,
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let initial_len = buf.filled().len();
        let poll = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > initial_len {
            self.handshake_timer = None;
        }
        match &mut self.handshake_timer {
            Some(timer) if poll.is_pending() => {
                timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
            }
            _ => poll,
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio_stream::StreamExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_connection_times_out_and_frees_its_slot() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut incoming = accept(listener, 1, Arc::new(Metrics::new()));
        let _silent = TcpStream::connect(address).await.unwrap();
        let _next = TcpStream::connect(address).await.unwrap();
        let mut first = incoming.next().await.unwrap().unwrap();
        assert_eq!(first.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(first);
        incoming.next().await.unwrap().unwrap();
    }
}
