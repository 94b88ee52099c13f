//! A purge, a new cursor or a checkpoint commits what others staged, and the hub hears of that as of any commit.

use std::sync::mpsc::channel;

use crate::hub::verbs::{from_start, hub, pass, take, until_state};
use stratalog::storage::MemoryStorage;
use stratalog::{Maintenance, SeqId, SubscribeOptions, SubscriptionState};
use testkit::{batch, open, small, stream};

#[test]
fn control_records_reach_the_ends_of_subscriptions() {
    let log = open(&small(), &MemoryStorage::new());
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    let hub = hub(&log);
    let upto = |end| hub.subscribe(stream(2), SubscribeOptions::new().end(SeqId(end)), |_| Ok(()));
    let ends = [4, 5, 6].map(|end| upto(end).unwrap());
    let commits: [&dyn Fn() -> stratalog::Result<()>; 3] = [
        &|| log.purge(stream(1), SeqId(1)).map(|_| ()),
        &|| log.advance_cursor(stream(1), "new", SeqId(2)).map(|_| ()),
        &|| log.delete_stream(stream(1)),
    ];
    for (end, commit) in ends.iter().zip(commits) {
        until_state(&hub, end, SubscriptionState::Tailing);
        commit().unwrap();
        until_state(&hub, end, SubscriptionState::Ended);
    }
}

#[test]
fn records_that_a_checkpoint_or_a_purge_commits_are_delivered() {
    // No thread of the log commits them.
    let log = open(&small().maintenance(Maintenance::Caller), &MemoryStorage::new());
    let hub = hub(&log);
    let (tell, told) = channel();
    hub.subscribe(stream(1), from_start(), move |records| pass(tell.send(records.to_vec()))).unwrap();
    let first = log.submit(stream(1), &batch(0, 1, 20)).unwrap();
    log.checkpoint().unwrap();
    assert_eq!(take(&told, 1), [1]);
    let second = log.submit(stream(1), &batch(1, 1, 20)).unwrap();
    log.purge(stream(1), SeqId(1)).unwrap();
    assert_eq!(take(&told, 1), [2]);
    assert!(first.wait().is_ok() && second.wait().is_ok());
}
