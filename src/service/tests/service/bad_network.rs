//! A network that delays, and cuts connections at random.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time;

/// Most connections live for up to so many milliseconds.
const MOST: u64 = 150;
/// One connection in eight lives at least this many milliseconds, and twice as long as the previous such connection,
/// so that a large batch gets through on a slow machine too.
const LONG: u64 = 5_000;

/// Numbers that look random, and are the same in each run.
#[derive(Debug)]
struct Chance(AtomicU64);

impl Chance {
    fn below(&self, end: u64) -> u64 {
        let n = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        let n = (n ^ n >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (n ^ n >> 27).wrapping_mul(0x94d0_49bb_1331_11eb) % end
    }
}

/// Listens, and passes everything on to `service`, for a while. Ends with its runtime.
pub(crate) async fn before(service: SocketAddr, seed: u64) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let chance = Arc::new(Chance(AtomicU64::new(seed)));
    let mut long = LONG;
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let Ok(server) = TcpStream::connect(service).await else { continue };
            let chance = Arc::clone(&chance);
            let mut cut_after = 5 + chance.below(MOST);
            if chance.below(8) == 0 {
                (cut_after, long) = (long, long.saturating_mul(2));
            }
            tokio::spawn(async move {
                let ((from_client, to_client), (from_server, to_server)) =
                    (client.into_split(), server.into_split());
                let passing = async {
                    tokio::join!(pass(from_client, to_server, &chance), pass(from_server, to_client, &chance))
                };
                // Then both ends are dropped, with whatever was on its way.
                let _ = time::timeout(Duration::from_millis(cut_after), passing).await;
            });
        }
    });
    address
}

async fn pass(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    chance: &Chance,
) {
    let mut bytes = vec![0; 16 << 10];
    while let Ok(len @ 1..) = from.read(&mut bytes).await {
        if chance.below(4) == 0 {
            time::sleep(Duration::from_millis(chance.below(4))).await;
        }
        if to.write_all(&bytes[..len]).await.is_err() {
            return;
        }
    }
}

/// Passes everything on to `service`, and its answers until `mute` is true.
pub(crate) async fn mute_from(service: SocketAddr, mute: Arc<AtomicBool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(service).await.unwrap();
            let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
                (client.into_split(), server.into_split());
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
            let mute = Arc::clone(&mute);
            tokio::spawn(async move {
                let mut bytes = vec![0; 16 << 10];
                while let Ok(len @ 1..) = from_server.read(&mut bytes).await {
                    if !mute.load(Ordering::SeqCst) && to_client.write_all(&bytes[..len]).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    address
}
