//! Crashes of a log service that stores its log in PostgreSQL.

use std::collections::HashSet;
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use stratalog::LogOffset;
use stratalog::ingest::{Ingest, Producer};
use stratalog_client::ClientOptions;
use stratalog_service::{Config, Server};

use crate::support::{address, collection, open, options, record, record_ids, schema};

#[test]
#[ignore = "runs as a child process of another test"]
fn service_process() {
    let env = |name: &str| std::env::var(name).unwrap();
    let ingest = options(&env("SERVICE_SCHEMA")).connect(&address()).unwrap();
    let mut config = Config::default();
    config.listen.set_port(env("SERVICE_PORT").parse().unwrap());
    config.backend = Some(address().into());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let server = Server::bind(ingest, config).await.unwrap();
        server.run(std::future::pending()).await.unwrap();
    });
}

struct Service {
    port: u16,
    schema: String,
    child: Child,
}

impl Service {
    fn start(port: u16, schema: &str) -> Service {
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "service::service_process", "--include-ignored"])
            .envs([("SERVICE_SCHEMA", schema), ("SERVICE_PORT", &port.to_string())])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Service { port, schema: schema.to_owned(), child }
    }

    fn client(&self) -> Ingest {
        let options = ClientOptions::new().deadline(Duration::from_secs(60));
        options.connect(&format!("http://127.0.0.1:{}", self.port)).unwrap()
    }

    fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    fn restart(&mut self) {
        *self = Service::start(self.port, &self.schema);
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// If the service dies between the commit and the response, the client's retry must be deduplicated.
#[test]
fn killed_service_writes_each_batch_once() {
    const BATCHES: u64 = 150;
    let schema = schema();
    let reader = open(&schema);
    let free_port = || TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let mut services = [free_port(), free_port()].map(|port| Service::start(port, &schema));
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
        service.restart();
        kills += 1;
        // Give the service time to start and its clients time to reconnect.
        thread::sleep(Duration::from_millis(300));
    }
    writers.into_iter().for_each(|writer| writer.join().unwrap());
    let records = reader.read_log(collection(1), LogOffset(1), 1 << 20, 1 << 30).unwrap();
    let ids = record_ids(&records);
    let unique: HashSet<_> = ids.iter().collect();
    assert_eq!((ids.len(), unique.len()), (8 * 5 * BATCHES as usize, ids.len()), "after {kills} kills");
    for batch in ids.chunks(5) {
        let (prefix, _) = batch[0].rsplit_once(' ').unwrap();
        assert!(batch.iter().enumerate().all(|(k, id)| *id == format!("{prefix} {k}")), "{batch:?}");
    }
    assert!(kills > 2, "the writers finished after only {kills} kills");
}
