//! A service that is killed between the write and the answer leaves no batch twice: the client sends it again under its
//! number, to the next run or to another service.

use std::collections::HashSet;
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use stratalog::LogOffset;
use stratalog::ingest::{Ingest, Producer};
use stratalog_client::ClientOptions;
use stratalog_service::{Config, Server};

use crate::support::{address, collection, open, options, record, schema};

/// What the test below starts, and kills.
#[test]
#[ignore = "a part of another test"]
fn a_process_that_serves() {
    let told = |name: &str| std::env::var(name).unwrap();
    let ingest = options(&told("SERVED_SCHEMA")).connect(&address()).unwrap();
    let mut config = Config::default();
    config.listen.set_port(told("SERVED_PORT").parse().unwrap());
    config.backend = Some(address().into());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let server = Server::bind(ingest, config).await.unwrap();
        server.run(std::future::pending()).await.unwrap();
    });
}

struct Service {
    port: u16,
    schema: String,
    running: Child,
}

impl Service {
    fn start(port: u16, schema: &str) -> Service {
        let running = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "served_and_killed::a_process_that_serves", "--include-ignored"])
            .envs([("SERVED_SCHEMA", schema), ("SERVED_PORT", &port.to_string())])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Service { port, schema: schema.to_owned(), running }
    }

    fn client(&self) -> Ingest {
        let options = ClientOptions::new().deadline(Duration::from_secs(60));
        options.connect(&format!("http://127.0.0.1:{}", self.port)).unwrap()
    }

    fn kill(&mut self) {
        self.running.kill().unwrap();
        self.running.wait().unwrap();
    }

    fn start_again(&mut self) {
        let (port, schema) = (self.port, self.schema.clone());
        *self = Service::start(port, &schema);
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.running.kill();
        let _ = self.running.wait();
    }
}

#[test]
fn what_a_killed_service_wrote_without_an_answer_is_there_once() {
    const BATCHES: u64 = 150;
    let schema = schema();
    let reader = open(&schema);
    let free = || TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let mut services = [free(), free()].map(|port| Service::start(port, &schema));
    let clients: Vec<_> = (0..8).map(|n| services[n % 2].client()).collect();
    let writers: Vec<_> = (0u64..)
        .zip(clients)
        .map(|(writer, client)| {
            thread::spawn(move || {
                for n in 0..BATCHES {
                    let batch: Vec<_> = (0..5).map(|k| record(format!("{writer} {n} {k}"))).collect();
                    client.submit_embeddings(collection(1), &batch).unwrap();
                }
            })
        })
        .collect();
    let mut kills = 0;
    while !writers.iter().all(thread::JoinHandle::is_finished) {
        let service = &mut services[kills % 2];
        thread::sleep(Duration::from_millis(150));
        service.kill();
        service.start_again();
        kills += 1;
        // Time for it to start, and for clients to find it.
        thread::sleep(Duration::from_millis(300));
    }
    writers.into_iter().for_each(|writer| writer.join().unwrap());
    let records = reader.read_log(collection(1), LogOffset(1), 1 << 20, 1 << 30).unwrap();
    let ids: Vec<_> = records.iter().map(|one| one.record.id().to_owned()).collect();
    let different: HashSet<_> = ids.iter().collect();
    assert_eq!((ids.len(), different.len()), (8 * 5 * BATCHES as usize, ids.len()), "after {kills} kills");
    for batch in ids.chunks(5) {
        let (first, _) = batch[0].rsplit_once(' ').unwrap();
        assert!(batch.iter().enumerate().all(|(k, id)| *id == format!("{first} {k}")), "{batch:?}");
    }
    assert!(kills > 2, "expected that services were killed, found {kills} kills");
}
