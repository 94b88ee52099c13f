//! TCP proxies that inject network faults. Each runs until its runtime shuts down.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::io::{self, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedWriteHalf, ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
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

/// Starts a proxy that adds the size of the server's responses to `received`.
pub(crate) async fn counting(upstream: SocketAddr, received: Arc<AtomicUsize>) -> SocketAddr {
    stalling(upstream, received, usize::MAX, Duration::ZERO).await
}

/// Like [`counting`], but the responses stop for `stall` after every `interval` bytes.
pub(crate) async fn stalling(
    upstream: SocketAddr,
    received: Arc<AtomicUsize>,
    interval: usize,
    stall: Duration,
) -> SocketAddr {
    let relay = move |mut client: TcpStream, mut server: TcpStream| {
        let received = Arc::clone(&received);
        async move {
            let (mut from_client, mut to_client) = client.split();
            let (mut from_server, mut to_server) = server.split();
            let respond = async {
                let mut buffer = vec![0; 1 << 16];
                while let len @ 1.. = from_server.read(&mut buffer).await? {
                    let before = received.fetch_add(len, Ordering::SeqCst);
                    if before / interval < (before + len) / interval {
                        time::sleep(stall).await;
                    }
                    to_client.write_all(&buffer[..len]).await?;
                }
                io::Result::Ok(())
            };
            tokio::select! {
                _ = io::copy(&mut from_client, &mut to_server) => {}
                _ = respond => {}
            }
        }
    };
    spawn(move || Some(upstream), relay).await
}

/// The condition of the network behind an [`unreliable`] proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Network {
    Up,
    /// Connections are closed.
    Down,
    /// Connections stay open, but carry no data. They are closed once this ends.
    Silent,
}

/// Starts a proxy whose connections follow the condition of `network`.
pub(crate) async fn unreliable(upstream: SocketAddr, network: watch::Receiver<Network>) -> SocketAddr {
    let relay = move |mut client: TcpStream, mut server: TcpStream| {
        let mut network = network.clone();
        async move {
            tokio::select! {
                biased;
                _ = network.wait_for(|network| *network != Network::Up) => {}
                _ = io::copy_bidirectional(&mut client, &mut server) => {}
            }
            let _ = network.wait_for(|network| *network != Network::Silent).await;
        }
    };
    spawn(move || Some(upstream), relay).await
}

/// An [`unreliable`] proxy with its switch.
pub(crate) struct Link {
    pub(crate) address: SocketAddr,
    network: watch::Sender<Network>,
}

impl Link {
    pub(crate) async fn to(upstream: SocketAddr) -> Link {
        let (network, condition) = watch::channel(Network::Up);
        Link { address: unreliable(upstream, condition).await, network }
    }

    pub(crate) fn cut(&self) {
        self.network.send_replace(Network::Down);
    }

    pub(crate) fn restore(&self) {
        self.network.send_replace(Network::Up);
    }
}

/// Starts a proxy that delays data and drops connections at random.
pub(crate) async fn flaky(upstream: SocketAddr, seed: u64) -> SocketAddr {
    let mut rng = Rng::with_seed(seed);
    let mut connections = 0;
    let relay = move |mut client: TcpStream, mut server: TcpStream| {
        // Every eighth connection lasts exponentially longer, so that large batches eventually get through
        // on a slow machine.
        connections += 1;
        let lifetime_ms =
            if connections % 8 == 0 { 500 << (connections / 8).min(16) } else { rng.u64(5..155) };
        let mut rng = rng.fork();
        async move {
            let (client_rx, client_tx) = client.split();
            let (server_rx, server_tx) = server.split();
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

/// The HTTP/2 frame layout and the types and flags that the proxy needs, from RFC 9113.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const END_STREAM: u8 = 1;
const HEADERS: u8 = 1;

/// The method whose next request is to be held, and the receiver of that request.
type Trap = (String, oneshot::Sender<HeldRequest>);

/// A proxy that can hold back one request, as a paused replica's socket does.
pub(crate) struct Delaying {
    pub(crate) address: SocketAddr,
    trap: Arc<Mutex<Option<Trap>>>,
}

/// A request that has left its client but has not reached the service. Nothing that follows it is forwarded.
pub(crate) struct HeldRequest {
    frames: Vec<u8>,
    stream: u32,
    server: OwnedWriteHalf,
    /// The streams on which the service has sent a message or a status.
    answered: mpsc::UnboundedReceiver<u32>,
    client: std::net::TcpStream,
}

impl Delaying {
    pub(crate) async fn start(upstream: Upstream) -> Delaying {
        let trap = Arc::<Mutex<Option<(String, oneshot::Sender<HeldRequest>)>>>::default();
        let shared = Arc::clone(&trap);
        let relay = move |client: TcpStream, server: TcpStream| {
            let trap = Arc::clone(&shared);
            let client = client.into_std().unwrap();
            let (mut client_rx, mut client_tx) =
                TcpStream::from_std(client.try_clone().unwrap()).unwrap().into_split();
            let (mut server_rx, mut server) = server.into_split();
            let (tx, answered) = mpsc::unbounded_channel();
            tokio::spawn(async move {
                while let Some((frame, stream)) = read_frame(&mut server_rx).await {
                    let _ = client_tx.write_all(&frame).await;
                    if frame[3] == DATA || (frame[3] == HEADERS && frame[4] & END_STREAM != 0) {
                        let _ = tx.send(stream);
                    }
                }
            });
            async move {
                let mut frames = vec![0; PREFACE_BYTES];
                let _ = client_rx.read_exact(&mut frames).await;
                while let Some((mut frame, stream)) = read_frame(&mut client_rx).await {
                    let has_text =
                        |text: &str| frame.windows(text.len()).any(|bytes| bytes == text.as_bytes());
                    let sprung = trap.lock().take_if(|(text, _)| frame[3] == DATA && has_text(text));
                    if let Some((_, tx)) = sprung {
                        frame[4] |= END_STREAM;
                        frames.extend(frame);
                        return drop(tx.send(HeldRequest { frames, stream, server, answered, client }));
                    }
                    frames.extend(frame);
                    // The service measures a call's timeout from its headers, so they are held too.
                    if trap.lock().is_none() {
                        let _ = server.write_all(&std::mem::take(&mut frames)).await;
                    }
                }
            }
        };
        Delaying { address: spawn(move || *upstream.lock(), relay).await, trap }
    }

    /// Holds the next request that contains `text`, along with everything that is sent before it.
    pub(crate) fn hold(&self, text: String) -> oneshot::Receiver<HeldRequest> {
        let (tx, rx) = oneshot::channel();
        *self.trap.lock() = Some((text, tx));
        rx
    }
}

impl HeldRequest {
    /// Closes the client's side of the connection, unknown to the service.
    pub(crate) fn disconnect(&self) {
        let _ = self.client.shutdown(std::net::Shutdown::Both);
    }

    /// Delivers the request, and waits until the service has answered it. Then closes the connection.
    pub(crate) async fn deliver(mut self) {
        while self.answered.try_recv().is_ok() {}
        self.server.write_all(&self.frames).await.unwrap();
        while self.answered.recv().await.unwrap() != self.stream {}
    }
}

/// Returns a whole frame and its stream ID.
async fn read_frame(reader: &mut (impl AsyncRead + Unpin)) -> Option<(Vec<u8>, u32)> {
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    reader.read_exact(&mut frame).await.ok()?;
    frame.resize(FRAME_HEADER_BYTES + u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize, 0);
    reader.read_exact(&mut frame[FRAME_HEADER_BYTES..]).await.ok()?;
    let stream = u32::from_be_bytes([frame[5], frame[6], frame[7], frame[8]]);
    Some((frame, stream))
}
