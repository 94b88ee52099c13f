//! Any number of servers may write one collection: their batches stay whole, and the numbers dense.

use std::thread;
use std::time::Duration;

use stratalog::ingest::{Condition, Consumer, Error, Ingest, Producer, SubmitOptions};
use stratalog::{Error as LogError, LogOffset, ProducerId, SeqId, SubscribeOptions};

use crate::support::{collection, open, record, schema};

#[test]
fn batches_of_two_servers_stay_whole_and_are_delivered_by_both() {
    let schema = schema();
    let servers = [open(&schema), open(&schema)];
    let seen: Vec<_> = servers
        .iter()
        .map(|server| {
            let (tell, told) = std::sync::mpsc::channel();
            let options = SubscribeOptions::new().start(SeqId(0));
            let consume = move |records: &[stratalog::ingest::LogRecord]| {
                Ok(records
                    .iter()
                    .try_for_each(|one| tell.send((one.log_offset.0, one.record.id().to_owned())))?)
            };
            server.subscribe(collection(1), options, Box::new(consume)).unwrap();
            told
        })
        .collect();
    thread::scope(|scope| {
        for writer in 0..8 {
            let server = &servers[writer % 2];
            scope.spawn(move || {
                for n in 0..25 {
                    let batch: Vec<_> = (0..7).map(|k| record(format!("{writer} {n} {k}"))).collect();
                    server.submit_embeddings(collection(1), &batch).unwrap();
                }
            });
        }
    });
    for told in seen {
        let found: Vec<_> =
            (0..8 * 25 * 7).map(|_| told.recv_timeout(Duration::from_secs(20)).unwrap()).collect();
        assert!((1..).zip(&found).all(|(due, (log_offset, _))| due == *log_offset));
        for batch in found.chunks(7) {
            let (first, _) = batch[0].1.rsplit_once(' ').unwrap();
            let whole = batch.iter().enumerate().all(|(k, (_, id))| *id == format!("{first} {k}"));
            assert!(whole, "expected whole batches, found {batch:?}");
        }
    }
}

#[test]
fn of_two_servers_that_want_one_number_one_gets_it() {
    let schema = schema();
    let servers = [open(&schema), open(&schema)];
    for due in 1..=20 {
        let options = SubmitOptions::new().condition(Condition::NextOffset(LogOffset(due)));
        let submit = |server: &Ingest| server.submit_with(collection(1), &[record("a")], &options);
        let outcomes = thread::scope(|scope| {
            let running = servers.each_ref().map(|server| scope.spawn(move || submit(server)));
            running.map(|one| one.join().unwrap())
        });
        let written = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        assert_eq!(written, 1, "{outcomes:?}");
        assert!(outcomes.iter().flat_map(|outcome| outcome.as_ref().err()).all(|error| {
            matches!(error, Error::Log(LogError::Conflict { next, .. }) if *next == LogOffset(due + 1))
        }));
    }
}

#[test]
fn a_batch_that_is_submitted_again_through_another_server_is_written_once() {
    let schema = schema();
    let (first, second) = (open(&schema), open(&schema));
    for sequence in [0, 1, u64::MAX] {
        let options = SubmitOptions::new().producer(ProducerId::from_u128(7), sequence);
        let written = first.submit_with(collection(1), &[record("a"), record("b")], &options).unwrap();
        assert_eq!(
            second.submit_with(collection(1), &[record("a"), record("b")], &options).unwrap(),
            written
        );
    }
    assert_eq!(second.log_offsets(collection(1)).unwrap(), LogOffset(1)..LogOffset(7));
}
