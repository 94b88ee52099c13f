//! Cursors, and the deletion of purged rows.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use std::thread;

use stratalog::SeqId;
use stratalog::ingest::Producer;
use testkit::wait_until;

use crate::support::{address, collection, open, psql, record, schema, sql};

/// A transaction that holds its locks until it is committed.
struct Transaction {
    psql: Child,
    pid: String,
}

impl Transaction {
    fn begin(statement: &str) -> Transaction {
        let mut psql = psql(&address()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        writeln!(psql.stdin.as_mut().unwrap(), "begin; {statement}; select pg_backend_pid();").unwrap();
        let mut pid = String::new();
        BufReader::new(psql.stdout.as_mut().unwrap()).read_line(&mut pid).unwrap();
        Transaction { psql, pid: pid.trim().to_owned() }
    }

    fn wait_until_blocking(&self) {
        let waiters =
            format!("select count(*) from pg_stat_activity where {} = any(pg_blocking_pids(pid))", self.pid);
        wait_until("a request blocks", || sql(&address(), &waiters) == "1");
    }

    fn commit(mut self) {
        writeln!(self.psql.stdin.take().unwrap(), "commit;").unwrap();
        assert!(self.psql.wait().unwrap().success());
    }
}

#[test]
fn concurrent_advance_never_moves_cursor_back() {
    let schema = schema();
    let ingest = open(&schema);
    ingest.submit_embeddings(collection(1), &vec![record("a"); 9]).unwrap();
    let collection_lock = Transaction::begin(&format!("update {schema}.collections set micros = micros"));
    let advance = thread::spawn(move || ingest.advance_cursor(collection(1), "a", SeqId(7)));
    collection_lock.wait_until_blocking();
    sql(&address(), &format!("insert into {schema}.cursors select id, 'a', 5 from {schema}.collections"));
    let cursor_lock = Transaction::begin(&format!("update {schema}.cursors set applied = 9"));
    collection_lock.commit();
    cursor_lock.wait_until_blocking();
    cursor_lock.commit();
    advance.join().unwrap().unwrap_err();
    assert_eq!(sql(&address(), &format!("select applied from {schema}.cursors")), "9");
}

#[test]
fn only_fully_purged_rows_are_deleted() {
    let schema = schema();
    let ingest = open(&schema);
    for n in 0..10 {
        ingest
            .submit_embeddings(collection(1), &[record(format!("{n} a")), record(format!("{n} b"))])
            .unwrap();
    }
    let rows = || sql(&address(), &format!("select count(*) from {schema}.batches"));
    assert_eq!(rows(), "10");
    // The purge point falls inside the fourth row, which must be kept.
    ingest.purge_upto(collection(1), SeqId(7)).unwrap();
    wait_until("the purged rows are deleted", || rows() == "7");
    ingest.delete_log(collection(1)).unwrap();
    wait_until("all rows are deleted", || rows() == "0");
    ingest.submit_embedding(collection(1), &record("c")).unwrap();
    ingest.reset().unwrap();
    wait_until("the reset deletes all rows", || rows() == "0");
}
