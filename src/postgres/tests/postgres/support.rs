//! Helpers for connecting to the shared server and for building and reading records.

use std::io::{BufRead, BufReader, Write};
use std::process::{self, Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use stratalog::ingest::{Ingest, LogRecord, OperationRecord};
use stratalog::{Error, LogOffset, SeqId, StreamId, SubscribeOptions};
use stratalog_postgres::PostgresOptions;
use testkit::wait_until;

pub(crate) const A: StreamId = StreamId::from_u128(1);
pub(crate) const B: StreamId = StreamId::from_u128(2);
pub(crate) const YEAR_MICROS: i64 = 365 * 86_400_000_000;

/// Returns the address of the shared server.
pub(crate) fn address() -> String {
    std::env::var("TEST_POSTGRES").expect("TEST_POSTGRES is not set; run under `src/postgres/cluster --one`")
}

/// Returns an address of the shared server that bypasses its pooler, if it has one.
pub(crate) fn direct_address() -> String {
    std::env::var("TEST_POSTGRES_DIRECT").unwrap_or_else(|_| address())
}

/// Returns an address, and a function that lists the IDs of the server processes that use it.
pub(crate) fn traced_address() -> (String, impl Fn() -> String) {
    let name = schema();
    let query = format!("select pid from pg_stat_activity where application_name = '{name}'");
    (format!("{}?application_name={name}", direct_address()), move || sql(&address(), &query))
}

/// Returns a unique schema name.
pub(crate) fn schema() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("test_{}_{}", process::id(), COUNT.fetch_add(1, Ordering::Relaxed))
}

pub(crate) fn options(schema: &str) -> PostgresOptions {
    // A low batch limit makes it cheap to test oversized batches.
    PostgresOptions::new().schema(schema).allow_single_node(true).connections(8).max_batch_records(100_000)
}

pub(crate) fn open(schema: &str) -> Ingest {
    options(schema).connect(&address()).unwrap()
}

pub(crate) fn collection(n: u128) -> StreamId {
    StreamId::from_u128(n)
}

pub(crate) fn record(id: impl Into<String>) -> OperationRecord {
    OperationRecord::upsert(id).embedding([0.5, -1.0])
}

/// Returns the SeqId of the unpurged record at a log offset.
pub(crate) fn seq_id(ingest: &Ingest, id: StreamId, offset: u64) -> SeqId {
    ingest.collection(id).seq_id_at(LogOffset(offset)).unwrap().unwrap()
}

pub(crate) fn record_ids(records: &[LogRecord]) -> Vec<String> {
    records.iter().map(|entry| entry.record.id().to_owned()).collect()
}

/// Subscribes from the start of a collection. The channel receives each record's log offset and ID.
pub(crate) fn subscribe(ingest: &Ingest, id: StreamId) -> mpsc::Receiver<(u64, String)> {
    let (tx, rx) = mpsc::channel();
    let consume = move |records: &[LogRecord]| {
        Ok(records
            .iter()
            .try_for_each(|entry| tx.send((entry.log_offset.0, entry.record.id().to_owned())))?)
    };
    ingest.subscribe(id, SubscribeOptions::new().start(SeqId(0)), consume).unwrap().detach();
    rx
}

/// Returns a `psql` command that prints bare values.
pub(crate) fn psql(address: &str) -> Command {
    let program = std::env::var("TEST_POSTGRES_BIN").map_or("psql".to_owned(), |bin| format!("{bin}/psql"));
    let mut command = Command::new(program);
    command.args(["-XAtq", "-d", address]);
    command
}

/// Runs a statement on a separate connection and returns its output.
pub(crate) fn sql(address: &str, statement: &str) -> String {
    let output = psql(address).args(["-c", statement]).output().unwrap();
    assert!(output.status.success(), "{statement}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Repeats a call for as long as a busy machine makes it miss its short deadline. Any other failure panics.
pub(crate) fn retry_timeouts<T>(deadline: Duration, call: impl Fn() -> stratalog::Result<T>) -> T {
    let first_start = Instant::now();
    loop {
        let start = Instant::now();
        match call() {
            // A call gives up early if too little time remains for another attempt.
            Err(Error::Unreachable { .. } | Error::OutcomeUnknown { .. })
                if start.elapsed() >= deadline / 2 && first_start.elapsed() < testkit::TIMEOUT => {}
            result => return result.unwrap(),
        }
    }
}

pub(crate) fn connect_with_deadline(schema: &str, address: &str, deadline: Duration) -> Ingest {
    retry_timeouts(deadline, || options(schema).deadline(deadline).connect(address))
}

/// A transaction that holds its locks until it is committed.
pub(crate) struct Transaction {
    psql: Child,
    address: String,
    pid: String,
}

impl Transaction {
    pub(crate) fn begin(statement: &str) -> Transaction {
        Transaction::begin_at(&address(), statement)
    }

    pub(crate) fn begin_at(address: &str, statement: &str) -> Transaction {
        let mut psql = psql(address).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        writeln!(psql.stdin.as_mut().unwrap(), "begin; {statement}; select pg_backend_pid();").unwrap();
        let mut pid = String::new();
        BufReader::new(psql.stdout.as_mut().unwrap()).read_line(&mut pid).unwrap();
        Transaction { psql, address: address.to_owned(), pid: pid.trim().to_owned() }
    }

    /// Returns the number of server processes that are waiting for this transaction.
    pub(crate) fn waiters(&self) -> u32 {
        let waiters =
            format!("select count(*) from pg_stat_activity where {} = any(pg_blocking_pids(pid))", self.pid);
        sql(&self.address, &waiters).parse().unwrap()
    }

    pub(crate) fn wait_until_blocking(&self) {
        wait_until("a request blocks", || self.waiters() == 1);
    }

    pub(crate) fn commit(mut self) {
        writeln!(self.psql.stdin.take().unwrap(), "commit;").unwrap();
        assert!(self.psql.wait().unwrap().success());
    }
}

pub(crate) fn run(command: &mut Command) {
    let output = command.stderr(Stdio::piped()).output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// Creates a database on the shared server, and returns its name and address.
pub(crate) fn create_database() -> (String, String) {
    let name = schema();
    sql(&direct_address(), &format!("create database {name}"));
    let url = format!("{}/{name}", direct_address().rsplit_once('/').unwrap().0);
    (name, url)
}

/// Returns a statement that makes the server's clock wrong for one log.
pub(crate) fn shifted_clock(schema: &str, micros: i64) -> String {
    format!(
        "create or replace function {schema}.current_unix_micros() returns bigint language sql
        as 'select (extract(epoch from clock_timestamp()) * 1000000)::bigint + {micros}'"
    )
}

/// Makes the server run a PL/pgSQL statement whenever it stores records.
pub(crate) fn on_insert(schema: &str, statement: &str) {
    let trigger = format!(
        "create or replace function {schema}.hook() returns trigger language plpgsql as
            $$ begin {statement}; return new; end $$;
        drop trigger if exists hook on {schema}.batches;
        create trigger hook before insert on {schema}.batches for each row execute function {schema}.hook()"
    );
    sql(&address(), &trigger);
}

/// Returns the IDs of the first 100 unpurged records of a collection.
pub(crate) fn contents(log: &Ingest, id: StreamId) -> Vec<String> {
    record_ids(
        &log.collection(id)
            .read_page(log.collection(id).log_offsets().unwrap().start, 100, u64::MAX)
            .unwrap(),
    )
}

/// Keeps a handle with eight connections from sending the batches of `submit` until that returns, so that they form a group.
pub(crate) fn together<T>(schema: &str, ingest: &Ingest, submit: impl FnOnce() -> T) -> T {
    let gate = Transaction::begin(&format!("lock table {schema}.epochs"));
    // Each of these needs its own transaction, and the handle runs at most six at once.
    let large = [record("large").embedding(vec![0.5; 1 << 18])];
    let blocked =
        Vec::from_iter((1..=6).map(|n| ingest.collection(collection(n << 64)).submit(&large).unwrap()));
    let result = submit();
    gate.commit();
    blocked.into_iter().for_each(|pending| _ = pending.wait().unwrap());
    result
}

/// Returns one attempt of a request that appends to `A` and `B`, which selects the statuses of the two batches.
pub(crate) fn append_statement(schema: &str) -> String {
    format!(
        "set local search_path = {schema}; set local synchronous_commit = on;
        select statuses from append_batches(
            '{{{A}, {B}}}', caller_id => '{A}', request => 1, may_wait => false, payload => 'ab',
            parts => array['({A},,1,1,1,1)', '({B},,2,2,2,2)']::part_input[],
            inputs => array['(1,1,1,,,,,,)', '(2,1,1,,,,,,)']::batch_input[],
            slices => array['(1,1,1)', '(2,1,1)']::payload_slice[], known_collection => null, known_seq => 0)"
    )
}

/// Subscribes to so many idle collections that the handle's polls ask for the changes.
pub(crate) fn watch_many(ingest: &Ingest) {
    (1_000..1_120).for_each(|n| drop(subscribe(ingest, collection(n))));
}
