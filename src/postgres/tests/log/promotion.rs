//! Acknowledged records survive the promotion of a streaming standby.

use std::thread;
use std::time::Duration;

use stratalog::ingest::Producer;
use stratalog::{LogOffset, SeqId};

use crate::processes::{PrivateServer, Process, ServerDirectory};
use crate::support::{collection, options, record, sql, until};

#[test]
fn single_node_mode_waits_for_a_standby_that_is_configured_later() {
    let (primary, directory) = (PrivateServer::start(), ServerDirectory::new());
    let ingest = options("log").deadline(Duration::from_secs(120)).connect(&primary.address).unwrap();
    ingest.submit_embedding(collection(1), &record("a")).unwrap();
    primary.set("synchronous_standby_names", "*");
    let backup = ["-R", "--no-sync", "--checkpoint=fast", "-D", "data", "-d", &primary.address];
    assert!(directory.command("pg_basebackup").args(backup).status().unwrap().success());

    let submit = thread::spawn(move || ingest.submit_embedding(collection(1), &record("b")));
    let waiting = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'";
    until("a waiting commit", || submit.is_finished() || sql(&primary.address, waiting) != "0");
    assert!(!submit.is_finished(), "the commit did not wait for the standby");
    let arguments = ["-D", "data", "-h", "", "-p", "5432", "--synchronous_standby_names=", "-k"];
    let _standby = Process::spawn(directory.command("postgres").args(arguments).arg(directory.0.path()));
    assert_eq!(submit.join().unwrap().unwrap(), SeqId(2));

    drop(primary);
    assert_eq!(sql(&directory.address(), "select pg_promote()"), "t");
    let promoted = options("log").connect(&directory.address()).unwrap();
    assert_eq!(promoted.log_offsets(collection(1)).unwrap().end, LogOffset(3));
}
