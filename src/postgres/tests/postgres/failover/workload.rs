//! Writers and subscribers that run throughout a failure, and the checks on their history.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::ingest::{Ingest, Subscriptions};
use stratalog::{LogOffset, ProducerId, Start};
use testkit::idempotent;

use super::cluster::Cluster;
use crate::support::{collection, record, subscribe};

const WRITERS: u64 = 32;
const COLLECTIONS: u64 = 200;
/// The number of collections that receive half of all batches, so that the handles compete for their locks.
const BUSY_COLLECTIONS: u64 = 2;
const BATCH_SIZE: u64 = 10;

/// An acknowledged batch: its writer, sequence number and first log offset.
type Ack = (u64, u64, u64);

#[derive(Default)]
struct Flags {
    is_stopped: AtomicBool,
    is_throttled: AtomicBool,
}

pub(super) struct Workload {
    ingests: Vec<Ingest>,
    flags: Arc<Flags>,
    writers: Vec<JoinHandle<Vec<Ack>>>,
    /// Each subscriber's collection number and delivered records.
    subscribers: Vec<(u64, Receiver<(u64, String)>)>,
    /// Keeps saving its cursors, so that each fault interrupts a save.
    _consumer: Subscriptions,
    /// The time of the latest acknowledgement, and the longest gap between two acknowledgements.
    acks: Arc<Mutex<(Instant, Duration)>>,
}

impl Workload {
    /// Starts the writers, four subscribers and a consumer of all collections, split across two handles.
    pub(super) fn start(cluster: &Cluster) -> Workload {
        let ingests: Vec<_> = (0..2).map(|_| cluster.connect("log", Duration::from_secs(30))).collect();
        let flags = Arc::new(Flags::default());
        let acks = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
        let start_subscriber = |n: usize| {
            let id = n as u64 % BUSY_COLLECTIONS;
            (id, subscribe(&ingests[n / 2], collection(id.into())))
        };
        let mut subscribers: Vec<_> = (0..4).map(start_subscriber).collect();
        let mut senders = HashMap::new();
        for n in 0..COLLECTIONS {
            let (tx, rx) = mpsc::channel();
            senders.insert(collection(n.into()), tx);
            subscribers.push((n, rx));
        }
        let consumer = ingests[0].subscribe_all(Start::cursor("c"), move |name, entries| {
            let mut records = entries.iter().map(|entry| (entry.log_offset.0, entry.record.id().to_owned()));
            Ok(records.try_for_each(|record| senders[&name.id()].send(record))?)
        });
        let writers = (0..WRITERS).map(|writer| {
            let ingest = ingests[writer as usize % 2].clone();
            let flags = Arc::clone(&flags);
            let acks = Arc::clone(&acks);
            thread::spawn(move || write(&ingest, writer, &flags, &acks))
        });
        let writers = writers.collect();
        Workload { ingests, flags, writers, subscribers, _consumer: consumer.unwrap(), acks }
    }

    /// Returns the longest gap between acknowledgements since the previous call.
    pub(super) fn take_downtime(&self) -> Duration {
        let mut acks = self.acks.lock();
        let longest = acks.1.max(acks.0.elapsed());
        acks.1 = Duration::ZERO;
        longest
    }

    /// Runs `task` under a light load.
    pub(super) fn throttled(&self, task: impl FnOnce()) {
        self.flags.is_throttled.store(true, Ordering::SeqCst);
        task();
        self.flags.is_throttled.store(false, Ordering::SeqCst);
    }

    /// Waits for the next acknowledgement.
    pub(super) fn wait_for_ack(&self) {
        let now = Instant::now();
        let deadline = Instant::now() + Duration::from_secs(90);
        while self.acks.lock().0 < now {
            assert!(Instant::now() < deadline, "timed out waiting for an acknowledgement");
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Stops the writers and verifies that the acknowledged, stored and delivered records agree. Returns the
    /// number of acknowledged batches.
    pub(super) fn check(self) -> usize {
        self.flags.is_stopped.store(true, Ordering::SeqCst);
        let acked: Vec<Ack> = self.writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
        let stored: Vec<Vec<String>> = (0..COLLECTIONS).map(|n| read_ids(&self.ingests[0], n)).collect();
        for (writer, sequence, first) in &acked {
            let actual =
                &stored[tenant(*writer, *sequence) as usize][*first as usize - 1..][..BATCH_SIZE as usize];
            let expected: Vec<_> = (0..BATCH_SIZE).map(|k| format!("{writer} {sequence} {k}")).collect();
            assert_eq!(actual, expected, "acknowledged batch at log offset {first}");
        }
        let mut unique = HashSet::new();
        assert!(stored.iter().flatten().all(|id| unique.insert(id)), "duplicate record");
        for (n, rx) in self.subscribers {
            for (offset, id) in (1..).zip(&stored[n as usize]) {
                let delivery = rx.recv_timeout(Duration::from_secs(30));
                let status = || self.ingests.iter().map(|ingest| ingest.status().unwrap().subscriptions);
                assert_eq!(
                    delivery,
                    Ok((offset, id.clone())),
                    "collection {n}: {:#?}",
                    status().collect::<Vec<_>>()
                );
            }
        }
        self.ingests.iter().for_each(|ingest| ingest.close().unwrap());
        acked.len()
    }
}

/// Returns the number of the collection that receives a batch.
fn tenant(writer: u64, sequence: u64) -> u64 {
    (7 * writer + sequence / 2) % if sequence.is_multiple_of(2) { BUSY_COLLECTIONS } else { COLLECTIONS }
}

/// Writes batches until stopped, retrying each one until it is acknowledged.
fn write(ingest: &Ingest, writer: u64, flags: &Flags, acks: &Mutex<(Instant, Duration)>) -> Vec<Ack> {
    let mut acked = Vec::new();
    for sequence in 1.. {
        let batch: Vec<_> = (0..BATCH_SIZE).map(|k| record(format!("{writer} {sequence} {k}"))).collect();
        let options = idempotent(ProducerId::from_u128(writer.into()), sequence);
        let appended = loop {
            match ingest.collection(collection(tenant(writer, sequence).into())).append((&batch, &options)) {
                Ok(appended) => break appended,
                Err(error) => println!("writer {writer}: {error}"),
            }
        };
        acked.push((writer, sequence, appended.first_log_offset.0));
        let mut acks = acks.lock();
        acks.1 = acks.1.max(acks.0.elapsed());
        acks.0 = Instant::now();
        drop(acks);
        if flags.is_stopped.load(Ordering::SeqCst) {
            break;
        }
        thread::sleep(Duration::from_millis(if flags.is_throttled.load(Ordering::SeqCst) { 200 } else { 2 }));
    }
    acked
}

/// Reads the record IDs of a collection, checking that its log offsets are contiguous.
fn read_ids(ingest: &Ingest, n: u64) -> Vec<String> {
    let mut ids = Vec::new();
    loop {
        let from = LogOffset(ids.len() as u64 + 1);
        let records = ingest.collection(collection(n.into())).read_page(from, 10_000, 8 << 20).unwrap();
        if records.is_empty() {
            return ids;
        }
        for record in records {
            assert_eq!(record.log_offset.0, ids.len() as u64 + 1);
            ids.push(record.record.id().to_owned());
        }
    }
}
