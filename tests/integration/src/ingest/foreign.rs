//! Bytes of others in a collection: what comes before them was taken, and everything says so.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use stratalog::ingest::{Consumer, Ingest, LogRecord, OperationRecord, Producer};
use stratalog::{Batch, Delivery, LogOffset, SeqId, Start, StreamId, SubscribeOptions, SubscriptionState};

const COLLECTION: StreamId = StreamId::from_u128(7);

/// Three records, one that is none, two records.
fn with_foreign_bytes() -> Ingest {
    let ingest = Ingest::ephemeral().unwrap();
    let record = |n: u64| OperationRecord::add(format!("id {n}"));
    ingest.submit_embeddings(COLLECTION, &[record(1), record(2), record(3)]).unwrap();
    ingest.log().unwrap().append(COLLECTION, &Batch::one(b"not a record")).unwrap();
    ingest.submit_embeddings(COLLECTION, &[record(5), record(6)]).unwrap();
    ingest
}

#[test]
fn what_came_before_foreign_bytes_is_in_the_position_the_cursor_and_the_figures() {
    for (delivery, per_call) in
        [Delivery::Threaded, Delivery::Inline].into_iter().flat_map(|d| [(d, 1), (d, 2), (d, 100)])
    {
        let ingest = with_foreign_bytes();
        let (tell, told) = mpsc::channel();
        let consume = move |records: &[LogRecord]| {
            records.iter().try_for_each(|one| tell.send(one.seq_id.0)).map_err(Into::into)
        };
        let options =
            SubscribeOptions::new().start(Start::cursor("c")).advance_cursor(true).delivery(delivery);
        let options = options.max_batch_records(per_call).max_attempts(None);
        let id = ingest.subscribe(COLLECTION, options, Box::new(consume)).unwrap();
        let over = Instant::now() + Duration::from_secs(120);
        let status = loop {
            let status = ingest.subscription(&id).unwrap().unwrap();
            if status.state == SubscriptionState::Stopped {
                break status;
            }
            assert!(Instant::now() < over, "{status:?}");
            std::thread::sleep(Duration::from_millis(1));
        };
        assert_eq!(told.try_iter().collect::<Vec<_>>(), [1, 2, 3], "once");
        assert_eq!((status.seq_id, status.log_offset), (SeqId(3), LogOffset(3)));
        assert_eq!((status.delivered, status.lag_records, status.failures), (3, 3, 1));
        assert!(status.last_error.unwrap().contains("SeqId 4"));
        assert_eq!(ingest.cursors(COLLECTION).unwrap()[0].seq_id, SeqId(3));
        assert_eq!(ingest.backlog(COLLECTION, "c").unwrap(), 3);
        assert_eq!(ingest.status().unwrap().subscriptions[0].delivered, 3);
    }
}

#[test]
fn a_callback_that_refuses_what_comes_before_foreign_bytes_gets_it_again() {
    let ingest = with_foreign_bytes();
    let (tell, told) = mpsc::channel();
    let mut calls = 0;
    let consume = move |records: &[LogRecord]| {
        calls += 1;
        tell.send(records.iter().map(|one| one.seq_id.0).collect::<Vec<_>>())?;
        if calls < 3 { Err("not yet".into()) } else { Ok(()) }
    };
    ingest.subscribe(COLLECTION, SubscribeOptions::new().start(SeqId(0)), Box::new(consume)).unwrap();
    // The sender goes with the callback when the subscription stops.
    assert_eq!(told.iter().collect::<Vec<_>>(), vec![vec![1, 2, 3]; 3]);
}
