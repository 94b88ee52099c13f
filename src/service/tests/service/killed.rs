//! A service that is killed at any moment loses nothing that it acknowledged, and writes nothing twice.
//!
//! `KILLS=1000 cargo test -p stratalog-service --test service killed` takes some minutes.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use stratalog::ingest::{Consumer as _, Ingest, OperationRecord};
use stratalog::{LogOffset, SeqId, StreamId, SubscribeOptions};
use stratalog_client::ClientOptions;

use crate::backend::TestLog;

const CLIENTS: u64 = 8;
/// Some share a collection.
const COLLECTIONS: u64 = 3;

fn start(log: &TestLog, address: &str) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stratalogd"));
    command.args(["--listen", address]).args(log.arguments());
    command.stdout(Stdio::null()).spawn().unwrap()
}

fn collection(client: u64) -> StreamId {
    StreamId::from_u128(u128::from(client % COLLECTIONS) + 1)
}

fn connect(address: &str) -> Ingest {
    ClientOptions::new().deadline(Duration::from_secs(60)).connect(&format!("http://{address}")).unwrap()
}

/// Submits until told to stop. Returns the ids that were acknowledged, with their log_offsets.
fn produce(client: &Ingest, number: u64, stop: &AtomicBool) -> Vec<(LogOffset, String)> {
    let mut acknowledged = Vec::new();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let batch: Vec<_> =
            (0..=n % 3).map(|k| OperationRecord::delete(format!("{number}/{n}/{k}"))).collect();
        let appended = client.submit_with(collection(number), &batch, &Default::default()).unwrap();
        acknowledged.extend(appended.log_offsets().zip(batch.into_iter().map(|record| record.id)));
    }
    acknowledged
}

fn read_all(client: &Ingest, id: StreamId) -> Vec<(LogOffset, String)> {
    let mut found: Vec<(LogOffset, String)> = Vec::new();
    loop {
        let next = LogOffset(found.len() as u64 + 1);
        let records = client.read_log(id, next, 100_000, 8 << 20).unwrap();
        if records.is_empty() {
            return found;
        }
        found.extend(records.iter().map(|one| (one.log_offset, one.record.id().to_owned())));
    }
}

#[test]
fn what_was_acknowledged_is_there_once_and_subscribers_see_it_once() {
    let kills: u64 = std::env::var("KILLS").map_or(8, |kills| kills.parse().unwrap());
    let log = TestLog::new();
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let mut service = start(&log, &address);
    let (stop, client) = (Arc::new(AtomicBool::new(false)), connect(&address));
    let seen: Vec<_> = (0..COLLECTIONS)
        .map(|n| {
            let (seen, told) = (Arc::new(Mutex::new(Vec::new())), connect(&address));
            let taken = Arc::clone(&seen);
            let take = move |records: &[stratalog::ingest::LogRecord]| {
                taken
                    .lock()
                    .unwrap()
                    .extend(records.iter().map(|one| (one.log_offset, one.record.id().to_owned())));
                Ok(())
            };
            told.subscribe(
                collection(n),
                SubscribeOptions::new().start(SeqId(0)).max_attempts(None),
                Box::new(take),
            )
            .unwrap();
            (told, seen)
        })
        .collect();
    let producers: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let (client, stop) = (connect(&address), Arc::clone(&stop));
            thread::spawn(move || produce(&client, number, &stop))
        })
        .collect();
    for kill in 0..kills {
        thread::sleep(Duration::from_millis(100 + kill * 37 % 150));
        service.kill().unwrap();
        service.wait().unwrap();
        service = start(&log, &address);
    }
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = vec![Vec::new(); COLLECTIONS as usize];
    for (number, producer) in producers.into_iter().enumerate() {
        acknowledged[number % COLLECTIONS as usize].extend(producer.join().unwrap());
    }
    let mut count = 0;
    for (n, (mut acknowledged, (told, seen))) in acknowledged.into_iter().zip(seen).enumerate() {
        acknowledged.sort();
        let id = collection(n as u64);
        let stored = read_all(&client, id);
        // Every producer has heard of all that it sent.
        assert!(stored == acknowledged, "collection {n}: stored is not what was acknowledged");
        let deadline = Instant::now() + Duration::from_secs(60);
        while seen.lock().unwrap().len() < stored.len() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(5));
        }
        assert!(*seen.lock().unwrap() == stored, "collection {n}: a subscriber saw something else");
        told.close().unwrap();
        count += stored.len();
    }
    println!("{kills} kills, {count} records");
    assert!(count > 0);
    client.close().unwrap();
    service.kill().unwrap();
    service.wait().unwrap();
}
