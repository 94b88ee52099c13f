//! A process that watches many collections asks only for the changes, and must not miss any.

use std::fs;
use std::sync::mpsc::{Receiver, RecvTimeoutError};

use stratalog::ingest::Ingest;
use testkit::TIMEOUT;

use crate::servers::{PrivateServer, ServerDirectory};
use crate::support::{
    A, B, Transaction, address, collection, on_insert, open, options, record, run, schema, sql, subscribe,
    watch_many,
};

/// A handle that watches `A`, `B` and many idle collections, and another that appends.
struct Replicas {
    writer: Ingest,
    _reader: Ingest,
    from_a: Receiver<(u64, String)>,
    from_b: Receiver<(u64, String)>,
}

impl Replicas {
    fn connect(connect: impl Fn() -> Ingest) -> Replicas {
        let reader = connect();
        watch_many(&reader);
        Replicas {
            writer: connect(),
            from_a: subscribe(&reader, A),
            from_b: subscribe(&reader, B),
            _reader: reader,
        }
    }

    /// Returns once a whole poll has followed the call.
    fn wait_for_poll(&self) {
        for _ in 0..3 {
            self.writer.submit_embedding(B, &record("b")).unwrap();
            self.from_b.recv_timeout(TIMEOUT).unwrap();
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn late_commit_is_delivered() {
    let schema = schema();
    let replicas = Replicas::connect(|| open(&schema));
    sql(&address(), &format!("create table {schema}.gate ()"));
    on_insert(&schema, &format!("if new.collection = '{A}' then perform from gate; end if"));
    // The first append also creates the collection.
    for offset in 1..=2 {
        let gate = Transaction::begin(&format!("lock table {schema}.gate"));
        let late = replicas.writer.collection(A).submit(&[record("a")]).unwrap();
        gate.wait_until_blocking();
        replicas.wait_for_poll();
        gate.commit();
        late.wait().unwrap();
        assert_eq!(replicas.from_a.recv_timeout(TIMEOUT).unwrap().0, offset);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn collection_that_a_restore_has_removed_is_noticed() {
    let schema = schema();
    let replicas = Replicas::connect(|| open(&schema));
    replicas.writer.submit_embedding(A, &record("a")).unwrap();
    replicas.from_a.recv_timeout(TIMEOUT).unwrap();
    replicas.wait_for_poll();
    let restore = format!(
        "set local search_path = {schema}; update metadata set version = version;
        delete from collections; delete from spans; delete from batches"
    );
    sql(&address(), &restore);
    assert_eq!(replicas.from_a.recv_timeout(TIMEOUT), Err(RecvTimeoutError::Disconnected));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn changes_are_found_across_a_wraparound() {
    const FIRST_ID: u32 = u32::MAX - 2_000;
    let server = PrivateServer::start();
    let connect = || options("log").connect(&server.address).unwrap();
    connect().submit_embedding(collection(3), &record("frozen")).unwrap();
    server.set("autovacuum", "off");
    server.sql("vacuum freeze");
    let data = server.sql("show data_directory");
    server.control("stop", 1);
    let directory = ServerDirectory::new();
    let id = FIRST_ID.to_string();
    run(directory.command("pg_resetwal").args(["-x", &id, "-u", &id, &data]));
    // This is the last file of commit statuses, which must belong to the server's user.
    let statuses = format!("{data}/pg_xact/0FFF");
    run(directory.command("touch").arg(&statuses));
    fs::write(statuses, vec![0; 256 << 10]).unwrap();
    server.control("start", 1);

    let replicas = Replicas::connect(connect);
    replicas.wait_for_poll();
    let query = |statement: &str| server.sql(&format!("set search_path = log; {statement}"));
    let baseline = query("select format('%L, %L', snapshot, server) from changed_collections(null, null)");
    server.sql("do $$ begin while pg_current_xact_id() < '4294967296' loop commit; end loop; end $$");
    replicas.writer.submit_embedding(A, &record("a")).unwrap();
    assert_eq!(query(&format!("select changed from changed_collections({baseline})")), format!("{{{A}}}"));
    replicas.from_a.recv_timeout(TIMEOUT).unwrap();
    replicas.wait_for_poll();

    let ancient =
        "select changed is null from changed_collections('9:9:', (changed_collections(null, null)).server)";
    assert_eq!(query(ancient), "t");
}
