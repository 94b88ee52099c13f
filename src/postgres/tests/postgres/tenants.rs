//! A consumer of many collections, of which some are locked, corrupt or overrun.

use std::sync::mpsc;
use std::time::Duration;

use stratalog::ingest::Ingest;
use stratalog::{ErrorKind, PermanentError, Start, StreamId, SubscribeOptions, SubscriptionState};
use testkit::{TIMEOUT, spawn_with, wait_until};

use crate::daemon::Daemon;
use crate::support::{A, Transaction, address, collection, open, record, schema, sql};

fn check_bad_collections(schema: &str, producer: &Ingest, consumer: &Ingest) {
    let ids = Vec::from_iter((10..40).map(collection));
    let [locked, locked_new, locked_cursor, corrupt, overrun, ref healthy @ ..] = ids[..] else {
        unreachable!()
    };
    let append = |id: &StreamId| (*id, producer.submit_embedding(*id, &record("a")).unwrap());
    let first = Vec::from_iter(ids.iter().map(append));
    for id in [locked, locked_cursor, overrun] {
        producer.collection(id).cursor("c").open().unwrap();
    }
    append(&overrun);
    sql(&address(), &format!("update {schema}.batches set records = 'x' where collection = '{corrupt}'"));
    sql(&address(), &format!("update {schema}.collections set purged_offset = 1 where id = '{overrun}'"));
    let locks = Transaction::begin(&format!(
        "update {schema}.collections set name = name where id in ('{locked}', '{locked_new}');
        update {schema}.cursors set log_offset = log_offset where collection = '{locked_cursor}'"
    ));

    let (tx, rx) = mpsc::channel();
    let options = SubscribeOptions::from(Start::cursor("c")).purge(true);
    let all = consumer.subscribe_all(options, move |_, entries| Ok(tx.send(entries.len())?)).unwrap();
    wait_until("two collections stop", || {
        let stopped =
            all.status().unwrap().into_iter().filter(|item| item.state == SubscriptionState::Stopped);
        stopped.map(|item| item.collection.id()).eq([corrupt, overrun])
    });
    for (id, last) in Vec::from_iter(healthy.iter().map(append)) {
        all.wait_for(id, last, TIMEOUT).unwrap();
    }
    locks.commit();
    for (id, last) in &first[..3] {
        all.wait_for(*id, *last, TIMEOUT).unwrap();
    }
    assert_eq!(rx.try_iter().sum::<usize>(), 3 + 2 * healthy.len());
    let remaining = format!(
        "select (select count(distinct collection) from {schema}.batches), count(*)
        from {schema}.collections where stored_bytes <> 0"
    );
    assert_eq!(sql(&address(), &remaining), "2|2");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn bad_collections_do_not_stall_the_others() {
    let schema = schema();
    check_bad_collections(&schema, &open(&schema), &open(&schema));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn bad_collections_do_not_stall_the_others_behind_the_service() {
    let schema = schema();
    let daemon = Daemon::start(&open(&schema));
    check_bad_collections(&schema, &open(&schema), &stratalog_client::connect(&daemon.url).unwrap());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn removal_sees_a_cursor_that_was_created_while_it_waited() {
    let schema = schema();
    let ingest = open(&schema);
    ingest.collection(StreamId::ALL).cursor("c").open().unwrap();
    ingest.submit_embedding(A, &record("a")).unwrap();
    let first_delivery = Transaction::begin(&format!(
        "update {schema}.collections set name = name where id = '{A}';
        insert into {schema}.cursors values ('{A}', 'c', 1, 0)"
    ));
    let removal = spawn_with(&ingest, |ingest| ingest.collection(A).cursor("c").remove());
    first_delivery.wait_until_blocking();
    first_delivery.commit();
    assert_eq!(removal.join().unwrap().unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(ingest.collection(A).cursor("c").backlog().unwrap(), 0);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn locked_collections_occupy_few_connections() {
    let schema = schema();
    let ingest = open(&schema);
    let locked = Vec::from_iter((10..50).map(collection).map(|id| {
        ingest.collection(id).cursor("c").open().unwrap();
        (id, ingest.submit_embedding(id, &record("a")).unwrap())
    }));
    let locks = Transaction::begin(&format!("update {schema}.cursors set log_offset = log_offset"));
    let (tx, rx) = mpsc::channel();
    let all = ingest.subscribe_all(Start::cursor("c"), move |_, _| Ok(tx.send(())?)).unwrap();
    locked.iter().for_each(|_| rx.recv_timeout(TIMEOUT).unwrap());
    all.wait_for(A, ingest.submit_embedding(A, &record("a")).unwrap(), TIMEOUT).unwrap();

    // A process holds a tuple lock only while it waits for that row.
    let waiting = format!(
        "select count(*) from pg_locks where locktype = 'tuple' and relation = '{schema}.cursors'::regclass"
    );
    let waiting: usize = sql(&address(), &waiting).parse().unwrap();
    locks.commit();
    assert!(waiting <= 8, "{waiting} connections were waiting");
    locked.into_iter().for_each(|(id, last)| all.wait_for(id, last, TIMEOUT).unwrap());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn lease_is_renewed_while_the_description_of_its_holder_is_stuck() {
    let schema = schema();
    let ingest = open(&schema);
    let options = SubscribeOptions::from(Start::cursor("c")).lease_timeout(Duration::from_secs(2));
    let _all =
        ingest.subscribe_all(options, |_, _| Err(PermanentError::new("no such tenant").into())).unwrap();
    let observer = open(&schema);
    let lease = || observer.admin().leases(&["c"]).unwrap().remove(0).unwrap();
    let stopped = || lease().holder.map(|holder| holder.stopped_collections);
    wait_until("the holder has described itself", || stopped() == Some(0));

    let lock = Transaction::begin(&format!("lock table {schema}.attributes in exclusive mode"));
    ingest.submit_embedding(A, &record("a")).unwrap();
    let waiting = format!(
        "select count(*) from pg_locks where relation = '{schema}.attributes'::regclass and not granted"
    );
    wait_until("the write is stuck", || sql(&address(), &waiting) != "0");
    for _ in 0..3 {
        let earlier = lease();
        wait_until("the lease is renewed", || lease().is_renewed_since(&earlier));
    }
    assert_eq!(stopped(), Some(0));
    lock.commit();
    wait_until("the write has succeeded", || stopped() == Some(1));
}
