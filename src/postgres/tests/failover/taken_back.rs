//! What only the old leader had is gone after a failover. Nobody may have seen it.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use stratalog::LogOffset;
use stratalog::ingest::Producer;

use crate::cluster::{Cluster, ask};
use crate::load::open;
use crate::support::{collection, record, schema, until};

#[test]
#[ignore = "needs three nodes"]
fn a_record_that_a_failover_takes_back_was_never_shown() {
    let (cluster, schema) = (Cluster::whole(), schema());
    let (reader, writer) = (open(&schema, Duration::from_secs(90)), open(&schema, Duration::from_secs(3)));
    reader.submit_embedding(collection(1), &record("before")).unwrap();
    writer.submit_embedding(collection(1), &record("before")).unwrap();
    let (leader, followers) = (cluster.leader(), cluster.followers());
    // Else Patroni would note that the followers are gone, and none of them could become the leader.
    cluster.does("pause", leader);
    followers.iter().for_each(|node| cluster.does("kill", *node));
    writer.submit_embedding(collection(1), &record("taken back")).unwrap_err();
    // A cancelled commit counts as one. So the leader shows its record.
    let cancel = "select count(pg_cancel_backend(pid)) from pg_stat_activity where wait_event = 'SyncRep' and query like '%append%'";
    let visible = format!("select max(next) from {schema}.collections");
    until("a leader that shows the record", || {
        ask(leader, cancel);
        ask(leader, &visible).as_deref() == Some("4")
    });
    let (tell, told) = mpsc::channel();
    let reading = reader.clone();
    thread::spawn(move || {
        let ids = |records: Vec<stratalog::ingest::LogRecord>| {
            records.iter().map(|one| one.record.id().to_owned()).collect::<Vec<_>>()
        };
        tell.send(reading.read_log(collection(1), LogOffset(3), 9, 1 << 20).map(ids)).unwrap();
    });
    // It has read the record, and waits for a commit after that.
    let barrier =
        "select count(*) from pg_stat_activity where wait_event = 'SyncRep' and query like '%emit_message%'";
    until("a reader that waits", || ask(leader, barrier).is_some_and(|count| count != "0"));
    assert!(told.try_recv().is_err());
    cluster.does("kill", leader);
    followers.iter().for_each(|node| cluster.does("start", *node));
    let read = told.recv_timeout(Duration::from_secs(120)).unwrap().unwrap();
    assert_eq!(read, [""; 0], "shown, and then taken back");
    let appended = reader.submit_embedding(collection(1), &record("after")).unwrap();
    assert_eq!(appended.0, 3);
    cluster.does("start", leader);
    cluster.wait_until_whole();
}
