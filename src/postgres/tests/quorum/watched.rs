//! A scrape of the metrics, and the end of a service, do not wait for a cluster that commits nothing.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use stratalog::ingest::Producer;
use stratalog_service::{Config, Server};
use tokio::sync::oneshot;

use crate::standby::{Standby, open};
use crate::support::{address, collection, record, schema, until};

/// What `/metrics` says, and how long that took.
fn metrics(of: SocketAddr) -> (String, Duration) {
    let asked = Instant::now();
    let mut connection = TcpStream::connect(of).unwrap();
    connection.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    connection.read_to_string(&mut answer).unwrap();
    (answer, asked.elapsed())
}

#[test]
fn metrics_say_at_once_that_nothing_is_committed_and_the_service_ends_soon() {
    let (standby, schema) = (Standby::start(), schema());
    let ingest = open(&schema);
    ingest.submit_embedding(collection(1), &record("a")).unwrap();
    let mut config = Config::default();
    config.listen.set_port(0);
    (config.status_listen, config.drain_ms) = (Some(([127, 0, 0, 1], 0).into()), 0);
    config.backend = Some(address().into());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(Server::bind(ingest.clone(), config)).unwrap();
    let (status, (stop, stopped)) = (server.status_address().unwrap(), oneshot::channel::<()>());
    let ended = runtime.spawn(server.run(async move { drop(stopped.await) }));
    for line in
        ["stratalog_newest_seq_id 1", "name=\"ready\"} 1", "name=\"standbys\"} 1", "name=\"leader_127.0.0.1"]
    {
        until(line, || metrics(status).0.contains(line));
    }

    standby.freeze();
    let waiting = ingest.clone();
    thread::spawn(move || waiting.submit_embedding(collection(1), &record("b")));
    for line in ["name=\"ready\"} 0", "stratalog_newest_seq_id 1", "name=\"standbys\"} 1"] {
        until(line, || metrics(status).0.contains(line));
    }
    assert!(metrics(status).1 < Duration::from_secs(10), "a scrape waits for the cluster");
    let asked = Instant::now();
    drop(stop);
    runtime.block_on(ended).unwrap().unwrap();
    assert!(asked.elapsed() < Duration::from_secs(20), "the service waits for the cluster");
    runtime.shutdown_background();
}
