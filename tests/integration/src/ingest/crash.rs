//! Crashes while producing and consuming. After recovery, no batch may be lost or duplicated, and no cursor
//! may be ahead of its consumer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use stratalog::ingest::{Ingest, IngestOptions, LogRecord, OperationRecord};
use stratalog::storage::{SimulatedStorage, Survives};
use stratalog::{Delivery, ProducerId, SeqId, Start, StreamId, SubscribeOptions};
use testkit::{idempotent, sized};

const COLLECTION: StreamId = StreamId::from_u128(7);
const OTHER: StreamId = StreamId::from_u128(8);
const PRODUCER: ProducerId = ProducerId::from_u128(1);

fn open(storage: &SimulatedStorage) -> Ingest {
    IngestOptions::new().log(testkit::small_options()).open_storage(Arc::new(storage.clone())).unwrap()
}

/// Submits three records whose IDs contain the batch's sequence number.
fn submit(ingest: &Ingest, sequence: u64) -> Vec<SeqId> {
    let batch: Vec<_> = (0..3)
        .map(|k| OperationRecord::upsert(format!("{sequence}.{k}")).embedding(vec![k as f32; 40]))
        .collect();
    ingest
        .collection(COLLECTION)
        .append((&batch, &idempotent(PRODUCER, sequence)))
        .unwrap()
        .seq_ids()
        .collect()
}

/// Subscribes with a cursor. Returns the last consumed SeqId, which is updated before the cursor.
fn consume(ingest: &Ingest, delivery: Delivery) -> Arc<AtomicU64> {
    let consumed = Arc::new(AtomicU64::new(0));
    let position = Arc::clone(&consumed);
    let options = SubscribeOptions::new().start(Start::cursor("c")).delivery(delivery);
    let consume = move |records: &[LogRecord]| {
        position.store(records.last().map_or(0, |last| last.seq_id.0), Ordering::SeqCst);
        Ok(())
    };
    ingest.subscribe(COLLECTION, options, consume).unwrap().detach();
    consumed
}

fn ids(ingest: &Ingest) -> Vec<String> {
    let records = ingest.log().unwrap().stream(COLLECTION).read(..).unwrap();
    records.map(|record| LogRecord::decode(record.unwrap()).unwrap().record.id().to_owned()).collect()
}

#[test]
fn idempotent_producer_writes_exactly_once_across_crashes() {
    let mut advanced_cursors = 0;
    for (round, delivery) in
        [Delivery::Threaded, Delivery::Inline].into_iter().cycle().take(sized(16, 40)).enumerate()
    {
        let seed = round as u64;
        let storage = SimulatedStorage::new(seed);
        let ingest = open(&storage);
        let consumed = consume(&ingest, delivery);
        let acknowledged = Arc::new(AtomicU64::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let producer = thread::spawn({
            let ingest = ingest.clone();
            let acknowledged = acknowledged.clone();
            let stop = stop.clone();
            move || {
                for sequence in 1.. {
                    submit(&ingest, sequence);
                    acknowledged.store(sequence, Ordering::SeqCst);
                    if stop.load(Ordering::SeqCst) {
                        return sequence;
                    }
                }
                unreachable!()
            }
        });
        let other_producer = thread::spawn({
            let ingest = ingest.clone();
            let stop = stop.clone();
            move || {
                while !stop.load(Ordering::SeqCst) {
                    ingest.submit_embedding(OTHER, &OperationRecord::delete("x")).unwrap();
                }
            }
        });
        while acknowledged.load(Ordering::SeqCst) < 1 + seed * 3 {
            thread::yield_now();
        }
        // `before` is read before the crash, so the log must have at least that many batches. `applied` is
        // read after it, so the cursor must not exceed it.
        let before = acknowledged.load(Ordering::SeqCst);
        let crashed = match round % 4 {
            0 => storage.after_kill(),
            1 => storage.after_power_cut(Survives::Nothing, seed),
            _ => storage.after_power_cut(Survives::Chance(128), seed),
        };
        let applied = consumed.load(Ordering::SeqCst);
        stop.store(true, Ordering::SeqCst);
        let last = producer.join().unwrap();
        other_producer.join().unwrap();
        ingest.close().unwrap();

        let ingest = open(&crashed);
        let stored = ids(&ingest);
        assert_eq!(stored.len() % 3, 0, "a batch is incomplete");
        let recovered = stored.len() as u64 / 3;
        assert!(
            (before..=last).contains(&recovered),
            "recovered {recovered} batches, expected {before} to {last}"
        );
        let cursor =
            ingest.collection(COLLECTION).cursors().unwrap().pop().map_or(SeqId(0), |cursor| cursor.seq_id);
        assert!(cursor.0 <= applied, "the cursor at {cursor} is ahead of its consumer at {applied}");

        advanced_cursors += usize::from(cursor > SeqId(0));

        // The producer retries the batch whose outcome it may not know.
        let retry = submit(&ingest, recovered);
        assert!(retry.iter().all(|seq_id| *seq_id <= ingest.log().unwrap().committed()));
        (recovered + 1..=recovered + 5).for_each(|sequence| drop(submit(&ingest, sequence)));
        let expected: Vec<_> =
            (1..=recovered + 5).flat_map(|n| (0..3).map(move |k| format!("{n}.{k}"))).collect();
        assert_eq!(ids(&ingest), expected);
        ingest.close().unwrap();
    }
    assert!(advanced_cursors > sized(0, 10), "only {advanced_cursors} cursors had moved");
}
