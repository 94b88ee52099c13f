//! A batch never has more bytes than the limit, unless it is one record.

use crate::hub::verbs::{from_start, hub, receive, seq_ids};
use stratalog::storage::MemoryStorage;
use stratalog::{Batch, Delivery, Log, PullOptions, Record, SeqId};
use testkit::{buffered, open, stream};

/// Records of these sizes, in batches of three.
fn log(sizes: &[usize]) -> Log {
    let log = open(&buffered(), &MemoryStorage::new());
    for sizes in sizes.chunks(3) {
        let mut batch = Batch::new();
        sizes.iter().for_each(|size| batch.push(&vec![7; *size]));
        log.append(stream(1), &batch).unwrap();
    }
    log
}

fn assert_kept(calls: &[Vec<Record>], limit: u64) {
    for call in calls {
        let bytes: usize = call.iter().map(|record| record.payload.len()).sum();
        assert!(call.len() == 1 || bytes as u64 <= limit, "{} records of {bytes} bytes", call.len());
    }
}

#[test]
fn the_record_that_would_exceed_the_bytes_comes_with_the_next_batch() {
    let sizes = [700, 700, 229, 1_500, 1, 1_499, 4_000, 0, 0, 1_500, 3, 600, 600, 600];
    let log = log(&sizes);
    let hub = hub(&log);
    let all: Vec<u64> = (1..=sizes.len() as u64).collect();
    for limit in [1, 600, 1_500, 1_629, u64::MAX] {
        for delivery in [Delivery::Threaded, Delivery::Inline] {
            let (_, told) = receive(
                &hub,
                stream(1),
                from_start().end(SeqId(14)).max_batch_bytes(limit).delivery(delivery),
            );
            let calls: Vec<_> = told.iter().collect();
            assert_eq!(calls.iter().flat_map(|call| seq_ids(call)).collect::<Vec<_>>(), all);
            assert_kept(&calls, limit);
        }
        let options = PullOptions::new().start(SeqId(0)).end(SeqId(14)).max_batch_bytes(limit);
        let mut pull = hub.pull(stream(1), options).unwrap();
        let mut calls = Vec::new();
        while !pull.is_finished() {
            calls.push(pull.next_batch(None).unwrap());
        }
        assert_eq!(calls.iter().flat_map(|call| seq_ids(call)).collect::<Vec<_>>(), all);
        assert_kept(&calls, limit);
    }
}

#[test]
fn batches_are_as_full_as_the_limit_allows() {
    let log = log(&[500; 9]);
    let hub = hub(&log);
    let (_, told) = receive(&hub, stream(1), from_start().end(SeqId(9)).max_batch_bytes(1_500));
    assert_eq!(told.iter().map(|call| call.len()).collect::<Vec<_>>(), [3, 3, 3]);
}

#[test]
fn a_refused_batch_is_offered_again_as_it_was_and_what_had_no_room_follows() {
    let log = log(&[400; 7]);
    let hub = hub(&log);
    let (tell, told) = std::sync::mpsc::channel();
    let mut calls = 0;
    let options = from_start().end(SeqId(7)).max_batch_bytes(1_000);
    hub.subscribe(stream(1), options, move |records| {
        calls += 1;
        tell.send(seq_ids(records))?;
        if calls % 2 == 1 { Err("every other time".into()) } else { Ok(()) }
    })
    .unwrap();
    let seen: Vec<Vec<u64>> = told.iter().collect();
    assert_eq!(
        seen,
        [[1, 2], [1, 2], [3, 4], [3, 4], [5, 6], [5, 6]]
            .map(Vec::from)
            .into_iter()
            .chain([vec![7], vec![7]])
            .collect::<Vec<_>>()
    );
}
