//! When pull consumers save their cursors. The conformance suite has the cases that depend on the backend.

use std::time::{Duration, Instant};

use futures_util::{FutureExt, StreamExt};
use stratalog::ingest::{self, Ingest, OperationRecord};
use stratalog::internal::MAX_TURN;
use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, Options, Pull, PullOptions, SeqId, Start};
use testkit::{batch, open, open_follower, stream, wait_until};

use super::memory_log;

fn one_by_one(log: &Log, end: Option<SeqId>) -> Pull {
    log.stream(stream(1)).pull(PullOptions::from(Start::cursor("c")).max_batch_records(1).end(end)).unwrap()
}

fn backlog(log: &Log) -> u64 {
    log.stream(stream(1)).cursor("c").backlog()
}

/// Checks that `consume` saves once for each turn, and once at the end.
fn check_commits(consume: impl FnOnce(Pull)) {
    let log = memory_log();
    let last = log.stream(stream(1)).append(batch(0, 2_000, 8)).unwrap().last_seq_id();
    let start = Instant::now();
    let pull = one_by_one(&log, last);
    let before = log.stats().commits.groups;
    consume(pull);
    let commits = log.stats().commits.groups - before;
    assert!(commits <= 1 + start.elapsed().div_duration_f64(MAX_TURN) as u64, "{commits} commits");
    assert_eq!(backlog(&log), 0);
}

#[test]
fn consumer_that_is_behind_commits_once_for_each_turn() {
    check_commits(|mut pull| {
        while !pull.next_batch(None).unwrap().is_empty() {
            pull.acknowledge().unwrap();
        }
    });
    check_commits(|pull| {
        pollster::block_on(async {
            let mut batches = pull.into_stream();
            while batches.next().await.is_some() {
                batches.acknowledge().await.unwrap();
            }
        });
    });
}

#[test]
fn range_that_ends_in_another_stream_is_saved() {
    let log = memory_log();
    let ends = [1, 2, 1].map(|n| log.stream(stream(n)).append(["record"]).unwrap().first_seq_id);
    let mut pull = one_by_one(&log, Some(ends[1]));
    while !pull.next_batch(None).unwrap().is_empty() {
        pull.acknowledge().unwrap();
    }
    assert_eq!(backlog(&log), 1);
}

#[test]
fn consumer_without_a_writable_cursor_cannot_acknowledge() {
    let storage = MemoryStorage::new();
    let log = open(&Options::new(), &storage);
    let mut pull = log.stream(stream(1)).pull(Start::Oldest).unwrap();
    assert!(matches!((pull.acknowledge(), pull.save()), (Err(Error::Invalid(_)), Err(Error::Invalid(_)))));
    drop(one_by_one(&log, None));
    log.close().unwrap();
    let follower = open_follower(&Options::new(), &storage);
    assert!(matches!(one_by_one(&follower, None).acknowledge(), Err(Error::ReadOnly)));
}

#[tokio::test]
async fn cancelled_acknowledgement_is_saved_before_the_stream_waits() {
    let log = memory_log();
    // With other consumers, the stream can find that it has caught up without leaving its task.
    let _others = Vec::from_iter((0..8).map(|_| log.stream(stream(1)).pull(Start::Oldest).unwrap()));
    let mut batches = one_by_one(&log, None).into_stream();
    for round in 0..50 {
        log.stream(stream(1)).append(["record"]).unwrap();
        batches.next().await.unwrap().unwrap();
        if round % 2 == 0 {
            assert!(tokio::time::timeout(Duration::from_millis(1), batches.next()).await.is_err());
        }
        batches.acknowledge().now_or_never();
        wait_until("the cursor is saved", || batches.next().now_or_never().is_none() && backlog(&log) == 0);
    }
}

#[tokio::test]
async fn records_behind_an_undecodable_one_are_not_acknowledged() {
    let ingest = Ingest::ephemeral().unwrap();
    let notes = ingest.collection("notes");
    notes.append([OperationRecord::add("a")]).unwrap();
    ingest.log().unwrap().stream("notes").append(["not a record"]).unwrap();
    notes.append([OperationRecord::add("b")]).unwrap();

    let mut pull = notes.pull(Start::cursor("blocking")).unwrap();
    assert_eq!(pull.next_batch(None).unwrap().len(), 1);
    pull.acknowledge().unwrap();
    pull.save().unwrap();

    let mut batches = notes.pull(Start::cursor("async")).unwrap().into_stream();
    batches.next().await.unwrap().unwrap();
    batches.acknowledge().await.unwrap();
    assert!(matches!(batches.next().await, Some(Err(ingest::Error::NotARecord(_)))));
    batches.save().await.unwrap();
    assert_eq!(["blocking", "async"].map(|name| notes.cursor(name).backlog().unwrap()), [2, 2]);
}
