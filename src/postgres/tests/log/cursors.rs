//! A cursor goes back by a rollback alone, however many move it at the same time.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::thread;

use stratalog::SeqId;
use stratalog::ingest::Producer;

use crate::support::{address, collection, open, record, schema, sql, until};

/// A transaction that holds its locks until it is committed.
struct Transaction {
    psql: Child,
    pid: String,
}

impl Transaction {
    fn begin(text: &str) -> Transaction {
        let program = format!("{}/psql", std::env::var("TEST_POSTGRES_BIN").unwrap());
        let mut psql = Command::new(program)
            .args(["-X", "-A", "-t", "-q", "-d", &address()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        writeln!(psql.stdin.as_mut().unwrap(), "begin; {text}; select pg_backend_pid();").unwrap();
        let mut pid = String::new();
        BufReader::new(psql.stdout.as_mut().unwrap()).read_line(&mut pid).unwrap();
        Transaction { psql, pid: pid.trim().to_owned() }
    }

    fn wait_until_it_holds_up_another(&self) {
        let held_up =
            format!("select count(*) from pg_stat_activity where {} = any(pg_blocking_pids(pid))", self.pid);
        until("a call that waits", || sql(&address(), &held_up) == "1");
    }

    fn commit(mut self) {
        writeln!(self.psql.stdin.take().unwrap(), "commit;").unwrap();
        assert!(self.psql.wait().unwrap().success());
    }
}

#[test]
fn an_advance_that_is_overtaken_does_not_take_the_cursor_back() {
    let schema = schema();
    let ingest = open(&schema);
    ingest.submit_embeddings(collection(1), &vec![record("a"); 9]).unwrap();
    let appends = Transaction::begin(&format!("update {schema}.collections set micros = micros"));
    let advancing = thread::spawn(move || ingest.advance_cursor(collection(1), "a", SeqId(7)));
    appends.wait_until_it_holds_up_another();
    sql(&address(), &format!("insert into {schema}.cursors select id, 'a', 5 from {schema}.collections"));
    let advances = Transaction::begin(&format!("update {schema}.cursors set applied = 9"));
    appends.commit();
    advances.wait_until_it_holds_up_another();
    advances.commit();
    advancing.join().unwrap().unwrap_err();
    assert_eq!(sql(&address(), &format!("select applied from {schema}.cursors")), "9");
}
