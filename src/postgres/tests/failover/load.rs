//! Writers and subscribers that go on whatever happens, and what must be true in the end.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::ingest::{Consumer, Ingest, LogRecord, SubmitOptions};
use stratalog::{LogOffset, ProducerId, SeqId, SubscribeOptions};
use stratalog_postgres::PostgresOptions;

use crate::support::{address, collection, record};

const WRITERS: u64 = 8;
const COLLECTIONS: u64 = 2;
/// Records of a batch.
const BATCH: u64 = 10;

/// One batch that was acknowledged: its writer, its number and its first log_offset.
type Acked = (u64, u64, u64);

pub(crate) struct Load {
    ingests: Vec<Ingest>,
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<Vec<Acked>>>,
    /// What subscribers got, with the number of their collection.
    seen: Vec<(u64, Receiver<(u64, String)>)>,
    /// The newest acknowledgement, and the longest time without one.
    acks: Arc<Mutex<(Instant, Duration)>>,
}

pub(crate) fn open(schema: &str, deadline: Duration) -> Ingest {
    PostgresOptions::new().schema(schema).connections(16).deadline(deadline).connect(&address()).unwrap()
}

impl Load {
    /// Eight writers and four subscribers, through two servers.
    pub(crate) fn start(schema: &str) -> Load {
        let ingests: Vec<_> = (0..2).map(|_| open(schema, Duration::from_secs(30))).collect();
        let (stop, acks) =
            (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new((Instant::now(), Duration::ZERO))));
        let subscribe = |n: usize| {
            let (tell, told) = mpsc::channel();
            let consume = move |records: &[LogRecord]| {
                Ok(records
                    .iter()
                    .try_for_each(|one| tell.send((one.log_offset.0, one.record.id().to_owned())))?)
            };
            let (id, options) = (n as u64 % COLLECTIONS, SubscribeOptions::new().start(SeqId(0)));
            ingests[n / 2].subscribe(collection(id.into()), options, Box::new(consume)).unwrap();
            (id, told)
        };
        let seen = (0..4).map(subscribe).collect();
        let writers = (0..WRITERS).map(|writer| {
            let (ingest, stop, acks) =
                (ingests[writer as usize % 2].clone(), Arc::clone(&stop), Arc::clone(&acks));
            thread::spawn(move || write(&ingest, writer, &stop, &acks))
        });
        let writers = writers.collect();
        Load { ingests, stop, writers, seen, acks }
    }

    /// The longest time without an acknowledgement since the last call.
    pub(crate) fn longest_silence(&self) -> Duration {
        let mut acks = self.acks.lock();
        let longest = acks.1.max(acks.0.elapsed());
        acks.1 = Duration::ZERO;
        longest
    }

    /// Waits until there is an acknowledgement that is newer than this call.
    pub(crate) fn wait_for_ack(&self) {
        let (now, over) = (Instant::now(), Instant::now() + Duration::from_secs(90));
        while self.acks.lock().0 < now {
            assert!(Instant::now() < over, "expected an acknowledgement within 90 s");
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Ends it, and compares what was acknowledged, what was delivered and what is there. Returns how many batches that is.
    pub(crate) fn check(self) -> usize {
        self.stop.store(true, Ordering::SeqCst);
        let acked: Vec<Acked> = self.writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
        let stored: Vec<Vec<String>> = (0..COLLECTIONS).map(|n| stored(&self.ingests[0], n)).collect();
        for (writer, number, first) in &acked {
            let there = &stored[(writer % COLLECTIONS) as usize][*first as usize - 1..][..BATCH as usize];
            let due: Vec<_> = (0..BATCH).map(|k| format!("{writer} {number} {k}")).collect();
            assert_eq!(there, due, "an acknowledged batch at log_offset {first}");
        }
        let mut times = HashMap::new();
        stored.iter().flatten().for_each(|id| *times.entry(id).or_insert(0) += 1);
        assert!(times.values().all(|times| *times == 1), "a record is there twice");
        for (n, told) in self.seen {
            for (due, id) in (1..).zip(&stored[n as usize]) {
                let seen = told.recv_timeout(Duration::from_secs(30));
                let status = || self.ingests.iter().map(|ingest| ingest.status().unwrap().subscriptions);
                assert!(
                    seen.as_ref() == Ok(&(due, id.clone())),
                    "expected log_offset {due} of collection {n}, {id}, found {seen:?}: {:#?}",
                    status().collect::<Vec<_>>()
                );
            }
        }
        self.ingests.iter().for_each(|ingest| ingest.close().unwrap());
        acked.len()
    }
}

/// Writes batch after batch, each until it is acknowledged.
fn write(ingest: &Ingest, writer: u64, stop: &AtomicBool, acks: &Mutex<(Instant, Duration)>) -> Vec<Acked> {
    let mut acked = Vec::new();
    for number in 0.. {
        let batch: Vec<_> = (0..BATCH).map(|k| record(format!("{writer} {number} {k}"))).collect();
        let options = SubmitOptions::new().producer(ProducerId::from_u128(writer.into()), number);
        let appended = loop {
            match ingest.submit_with(collection((writer % COLLECTIONS).into()), &batch, &options) {
                Ok(appended) => break appended,
                Err(error) => println!("writer {writer}: {error}"),
            }
        };
        acked.push((writer, number, appended.first_log_offset.0));
        let mut acks = acks.lock();
        acks.1 = acks.1.max(acks.0.elapsed());
        acks.0 = Instant::now();
        drop(acks);
        if stop.load(Ordering::SeqCst) {
            break;
        }
        thread::sleep(Duration::from_millis(2));
    }
    acked
}

/// The ids of a collection, which must have no hole.
fn stored(ingest: &Ingest, n: u64) -> Vec<String> {
    let mut ids = Vec::new();
    loop {
        let from = LogOffset(ids.len() as u64 + 1);
        let records = ingest.read_log(collection(n.into()), from, 10_000, 8 << 20).unwrap();
        if records.is_empty() {
            return ids;
        }
        for record in records {
            assert_eq!(record.log_offset.0, ids.len() as u64 + 1);
            ids.push(record.record.id().to_owned());
        }
    }
}
