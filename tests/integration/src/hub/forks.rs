//! Consumers of a stream that begins with the records of another one.

use std::time::Duration;

use crate::hub::verbs::{from_start, hub, receive, take, until, until_state};
use stratalog::storage::MemoryStorage;
use stratalog::{
    Delivery, LogOffset, PullOptions, Record, SeqId, Start, SubscribeOptions, SubscriptionState,
};
use testkit::{batch, buffered, open, stream};

#[test]
fn a_consumer_gets_what_a_fork_has_from_before_whether_it_came_before_the_fork_or_after() {
    let log = open(&buffered(), &MemoryStorage::new());
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    let hub = hub(&log);
    let threaded = receive(&hub, stream(2), from_start());
    let inline = receive(&hub, stream(2), from_start().delivery(Delivery::Inline));
    let newest = receive(&hub, stream(2), SubscribeOptions::new());
    let mut pull = hub.pull(stream(2), PullOptions::new().start(Start::After(SeqId(0)))).unwrap();
    assert!(pull.next_batch(Some(Duration::ZERO)).unwrap().is_empty());
    // They have looked, and passed these.
    log.append(stream(3), &batch(0, 4, 20)).unwrap();
    log.append(stream(1), &batch(3, 1, 20)).unwrap();
    log.fork(stream(1), stream(2), LogOffset(1)).unwrap();
    let own = hub.append(stream(2), &batch(9, 1, 20)).unwrap().first_seq_id.0;
    let expected = [1, 2, 3, 8, own];
    assert_eq!(take(&threaded.1, 5), expected);
    assert_eq!(take(&inline.1, 5), expected);
    assert_eq!(take(&newest.1, 2), [8, own]);
    assert_eq!(take(&receive(&hub, stream(2), from_start()).1, 5), expected);
    let pulled: Vec<u64> = pull.next_batch(None).unwrap().iter().map(|record| record.seq_id.0).collect();
    assert_eq!(pulled, expected);
}

#[test]
fn a_consumer_that_has_yet_to_take_the_records_of_a_fork_stands_before_them() {
    let log = open(&buffered(), &MemoryStorage::new());
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    let hub = hub(&log);
    let pause = Duration::from_secs(3_600);
    let options = from_start().max_batch_records(1).initial_backoff(pause).max_backoff(pause);
    let refuse_the_second = |records: &[Record]| match records[0].seq_id {
        SeqId(1) => Ok(()),
        _ => Err("no".into()),
    };
    let id = hub.subscribe(stream(2), options, refuse_the_second).unwrap();
    assert_eq!(hub.status(&id).unwrap().seq_id, SeqId(3));
    log.fork(stream(1), stream(2), LogOffset(1)).unwrap();
    until("the second is refused", || hub.status(&id).unwrap().failures == 1);
    let status = hub.status(&id).unwrap();
    assert_eq!((status.seq_id, status.lag_records, status.delivered), (SeqId(1), 2, 1), "{status:?}");
}

/// It would have to pass over records that nobody has purged from it.
#[test]
fn a_consumer_that_began_before_what_a_fork_leaves_out_is_told() {
    let log = open(&buffered(), &MemoryStorage::new());
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    let hub = hub(&log);
    let (id, told) = receive(&hub, stream(2), from_start());
    log.fork(stream(1), stream(2), LogOffset(3)).unwrap();
    until_state(&hub, &id, SubscriptionState::Stopped);
    let error = hub.status(&id).unwrap().last_error.unwrap();
    assert!(error.contains("purged"), "{error}");
    assert!(told.try_recv().is_err());
}
