//! A statement that reaches the server after its batch was cancelled and retried writes nothing.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use stratalog::ingest::{Cancellation, Producer as _, SubmitOptions};
use stratalog::{LogOffset, ProducerId};

use crate::support::{address, collection, options, record, schema};

const ABANDONED: &str = "abandoned";

/// Sends a withheld statement and waits until the server has executed it.
type Deliver = Box<dyn FnOnce() + Send>;

/// Starts a proxy that withholds the first statement containing [`ABANDONED`], cancels `token` and drops the client.
fn start_proxy(token: Cancellation) -> (String, mpsc::Receiver<Deliver>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let host = address().split(['@', '/']).nth(3).unwrap().to_owned();
    let url = address().replace(&host, &listener.local_addr().unwrap().to_string());
    let (tx, rx) = mpsc::channel::<Deliver>();
    thread::spawn(move || {
        for client in listener.incoming() {
            let (mut client, mut server) = (client.unwrap(), TcpStream::connect(&host).unwrap());
            let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            let (tx, token) = (tx.clone(), token.clone());
            thread::spawn(move || {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = client.read(&mut buffer) {
                    if !token.is_cancelled() && String::from_utf8_lossy(&buffer[..length]).contains(ABANDONED)
                    {
                        token.cancel();
                        client.shutdown(Shutdown::Both).unwrap();
                        let deliver = move || {
                            server.write_all(&buffer[..length]).unwrap();
                            server.shutdown(Shutdown::Write).unwrap();
                            let _ = server.read_to_end(&mut Vec::new());
                        };
                        return tx.send(Box::new(deliver)).unwrap();
                    }
                    server.write_all(&buffer[..length]).unwrap();
                }
                let _ = server.shutdown(Shutdown::Both);
            });
        }
    });
    (format!("{url}?sslmode=disable"), rx)
}

#[test]
fn a_delayed_attempt_of_a_cancelled_batch_does_not_follow_a_later_write() {
    for submit in [SubmitOptions::new(), SubmitOptions::new().producer(ProducerId::from_bytes([1; 16]), 1)] {
        let (token, id) = (Cancellation::default(), collection(1));
        let (url, withheld) = start_proxy(token.clone());
        let ingest = options(&schema()).connect(&url).unwrap();
        token.scope(|| ingest.submit_async(id, &[record(ABANDONED)], &submit)).unwrap().wait().unwrap_err();
        ingest.submit_embedding(id, &record("acknowledged")).unwrap();

        withheld.recv_timeout(Duration::from_secs(60)).unwrap()();
        let records = ingest.read_log(id, LogOffset(1), 10, u64::MAX).unwrap();
        assert_eq!(records.iter().map(|one| one.record.id()).collect::<Vec<_>>(), ["acknowledged"]);
    }
}
