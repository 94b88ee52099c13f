//! TCP proxies that inject network faults. Each runs until its runtime shuts down.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::io::{self, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time;

/// A proxy's target. While it is `None`, new connections are dropped.
pub(crate) type Upstream = Arc<Mutex<Option<SocketAddr>>>;

/// Starts a proxy that calls `relay` with the client and server sockets of each connection.
pub(crate) async fn spawn<F: Future<Output = ()> + Send + 'static>(
    upstream: impl Fn() -> Option<SocketAddr> + Send + 'static,
    mut relay: impl FnMut(TcpStream, TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let Some(upstream) = upstream() else { continue };
            let Ok(server) = TcpStream::connect(upstream).await else { continue };
            // Nagle's algorithm would add 40 ms to many round trips.
            let _ = (client.set_nodelay(true), server.set_nodelay(true));
            tokio::spawn(relay(client, server));
        }
    });
    address
}

/// Starts a proxy that provides a stable address across restarts of the service.
pub(crate) async fn switchable(upstream: Upstream) -> SocketAddr {
    let relay = |mut client, mut server| async move {
        let _ = io::copy_bidirectional(&mut client, &mut server).await;
    };
    spawn(move || *upstream.lock(), relay).await
}

/// Starts a proxy that delays data and drops connections at random.
pub(crate) async fn flaky(upstream: SocketAddr, seed: u64) -> SocketAddr {
    let (mut rng, mut connections) = (Rng::with_seed(seed), 0);
    let relay = move |mut client: TcpStream, mut server: TcpStream| {
        // Every eighth connection lasts exponentially longer, so that large batches eventually get through
        // on a slow machine.
        connections += 1;
        let lifetime_ms =
            if connections % 8 == 0 { 500 << (connections / 8).min(16) } else { rng.u64(5..155) };
        let mut rng = rng.fork();
        async move {
            let ((client_rx, client_tx), (server_rx, server_tx)) = (client.split(), server.split());
            tokio::select! {
                () = copy_with_delays(client_rx, server_tx, rng.fork()) => {}
                () = copy_with_delays(server_rx, client_tx, rng.fork()) => {}
                () = time::sleep(Duration::from_millis(lifetime_ms)) => {}
            }
        }
    };
    spawn(move || Some(upstream), relay).await
}

async fn copy_with_delays(mut reader: ReadHalf<'_>, mut writer: WriteHalf<'_>, mut rng: Rng) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(len @ 1..) = reader.read(&mut buffer).await {
        if rng.u8(..4) == 0 {
            time::sleep(Duration::from_millis(rng.u64(..4))).await;
        }
        if writer.write_all(&buffer[..len]).await.is_err() {
            return;
        }
    }
}

/// Starts a proxy that discards responses while `discard` is set.
pub(crate) async fn lossy(upstream: SocketAddr, discard: Arc<AtomicBool>) -> SocketAddr {
    let relay = move |client: TcpStream, server: TcpStream| {
        let (mut client_rx, mut client_tx) = client.into_split();
        let (mut server_rx, mut server_tx) = server.into_split();
        tokio::spawn(async move { io::copy(&mut client_rx, &mut server_tx).await });
        let discard = Arc::clone(&discard);
        async move {
            let mut buffer = vec![0; 16 << 10];
            while let Ok(len @ 1..) = server_rx.read(&mut buffer).await {
                if !discard.load(Ordering::SeqCst) && client_tx.write_all(&buffer[..len]).await.is_err() {
                    return;
                }
            }
        }
    };
    spawn(move || Some(upstream), relay).await
}
