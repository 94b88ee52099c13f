//! The vacuum that a handle runs once it has deleted many rows.

use std::io;
use std::sync::{Mutex, Once};
use std::thread;
use std::time::{Duration, Instant};

use stratalog::ingest::Ingest;
use stratalog::{CompactOptions, Retention, Start, SubscribeOptions};
use testkit::{wait_until, with_timeout};

use crate::servers::{PgBouncer, PrivateServer};
use crate::support::{A, B, Transaction, direct_address, options, record, schema, sql};

/// The deletions after which a handle vacuums a small table.
pub(crate) const STEP_MIB: usize = 32;
/// An address parameter with which a vacuum takes longer than any test.
pub(crate) const THROTTLE: &str = "options=-cvacuum_cost_delay%3D100%20-cvacuum_cost_limit%3D1";
/// How long to watch for a vacuum that must not start.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// Appends records of a little over 1 MiB each.
fn append(log: &Ingest, mib: usize) -> stratalog::SeqId {
    let records = vec![record("large").embedding(vec![0.5; 1 << 18]); mib];
    *log.submit_embeddings(A, &records).unwrap().last().unwrap()
}

/// Appends records, and returns once their rows are deleted.
pub(crate) fn churn(log: &Ingest, mib: usize) {
    append(log, mib);
    log.delete_log(A).unwrap();
    log.compact(&CompactOptions::new()).unwrap();
}

/// Returns the lines that this process has logged about a schema, since the first call.
fn messages(schema: &str) -> Vec<String> {
    static OUTPUT: Mutex<Vec<u8>> = Mutex::new(Vec::new());
    static INSTALL: Once = Once::new();
    struct Writer;
    impl io::Write for Writer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            OUTPUT.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    INSTALL.call_once(|| tracing_subscriber::fmt().with_writer(|| Writer).init());
    let output = String::from_utf8(OUTPUT.lock().unwrap().clone()).unwrap();
    output.lines().filter(|line| line.contains(&format!("\"{schema}\""))).map(str::to_owned).collect()
}

/// The table `batches` of a new log, which autovacuum leaves alone.
struct Table {
    address: String,
    schema: String,
}

impl Table {
    fn create(address: &str) -> Table {
        let table = Table { address: address.to_owned(), schema: schema() };
        assert!(messages(&table.schema).is_empty());
        table.connect(address);
        table.sql("alter table NAME.batches set (autovacuum_enabled = off, toast.autovacuum_enabled = off)");
        table
    }

    fn connect(&self, address: &str) -> Ingest {
        options(&self.schema).connections(16).connect(address).unwrap()
    }

    /// Runs a statement in which `NAME` stands for the schema.
    fn sql(&self, statement: &str) -> String {
        sql(&self.address, &statement.replace("NAME", &self.schema))
    }

    /// Returns the number of completed vacuums. The TOAST table is their last part.
    fn vacuums(&self) -> u32 {
        let query = "select pg_stat_get_vacuum_count(reltoastrelid) from pg_class where oid = 'NAME.batches'::regclass";
        self.sql(query).parse().unwrap()
    }

    fn wait_for_vacuums(&self, count: u32) {
        wait_until("the vacuum ends", || self.vacuums() >= count && self.running().is_empty());
    }

    /// Returns the IDs of the processes that run a client's vacuum, or wait for its lock.
    fn running(&self) -> Vec<String> {
        let query =
            "select pid from pg_stat_activity where state = 'active' and query like 'vacuum%\"NAME\"%'";
        self.sql(query).lines().map(str::to_owned).collect()
    }

    fn cancel_vacuum(&self) {
        wait_until("the vacuum starts", || !self.running().is_empty());
        self.sql(&format!("select pg_cancel_backend({})", self.running()[0]));
        wait_until("the vacuum ends", || self.running().is_empty());
    }

    fn assert_no_more_vacuums(&self, count: u32) {
        thread::sleep(QUIET_PERIOD);
        assert_eq!((self.running(), self.vacuums()), (Vec::new(), count));
    }

    fn mib(&self) -> usize {
        self.sql("select pg_total_relation_size('NAME.batches') >> 20").parse().unwrap()
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn space_of_purged_records_is_reused() {
    // Another test's transaction would keep the rows alive.
    let server = PrivateServer::start();
    server.set("autovacuum", "off");
    let pooler = PgBouncer::start(&server.address, "");
    for address in [&server.address, &pooler.address] {
        let table = Table::create(&server.address);
        let log = table.connect(address);
        for round in 1..=3 {
            churn(&log, STEP_MIB);
            table.wait_for_vacuums(round);
            // The table keeps its size, because truncating it would block appends. The rows of the last round may still
            // have been visible to a request.
            assert!((STEP_MIB..STEP_MIB * 5 / 2).contains(&table.mib()), "{} MiB", table.mib());
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn every_kind_of_deletion_counts() {
    let table = Table::create(&direct_address());
    let log = table.connect(&crate::support::address());
    let quarter = STEP_MIB / 4;
    log.collection(A).purge(append(&log, quarter)).unwrap();
    churn(&log, quarter);
    append(&log, quarter);
    log.apply_retention(&Retention::new().max_age(Duration::from_micros(1))).unwrap();
    table.assert_no_more_vacuums(0);

    // The transaction that saves the cursor deletes these few rows.
    let last = append(&log, quarter);
    let purging = SubscribeOptions::from(Start::cursor("consumer")).purge(true);
    let consumer = log.subscribe(A, purging, |_| Ok(())).unwrap();
    consumer.wait_for(last, None).unwrap();
    table.wait_for_vacuums(1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn large_indexes_are_vacuumed_less_often() {
    let table = Table::create(&direct_address());
    table.sql(&format!(
        "insert into NAME.batches select '{B}', n, 1, 0, 0, '', false from generate_series(1, 100000) n;
        create index on NAME.batches (collection, first_offset) with (fillfactor = 10)"
    ));
    let index_mib: usize = table.sql("select pg_indexes_size('NAME.batches') >> 20").parse().unwrap();
    assert!((STEP_MIB + 2..STEP_MIB * 2 - 2).contains(&index_mib), "{index_mib} MiB");
    let log = table.connect(&direct_address());
    churn(&log, STEP_MIB);
    table.assert_no_more_vacuums(0);
    churn(&log, STEP_MIB);
    table.wait_for_vacuums(1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn vacuums_that_free_nothing_become_rarer() {
    let server = PrivateServer::start();
    let table = Table::create(&server.address);
    let log = table.connect(&server.address);
    let dump = Transaction::begin_at(&server.address, "create temporary table held ()");
    for round in 1..=3 {
        churn(&log, STEP_MIB * 3 / 2);
        table.wait_for_vacuums(round);
    }
    // A vacuum would now read more than four times what a step deletes.
    churn(&log, STEP_MIB);
    table.assert_no_more_vacuums(3);
    churn(&log, STEP_MIB);
    table.wait_for_vacuums(4);
    dump.commit();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn autovacuum_gives_way() {
    let server = PrivateServer::start();
    server.set("autovacuum_naptime", "1s");
    // This exceeds the lock timeout of requests.
    server.set("deadlock_timeout", "3500ms");
    let pooler = PgBouncer::start(&server.address, "");
    for address in [&server.address, &pooler.address] {
        let table = Table::create(&server.address);
        table.sql(&format!(
            "insert into NAME.batches select '{B}', n, 1, 0, 0, repeat('x', 1500)::bytea, false
            from generate_series(1, 5000) n;
            delete from NAME.batches;
            alter table NAME.batches
            set (autovacuum_enabled = on, autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1)"
        ));
        let autovacuums =
            "select count(*) from pg_stat_progress_vacuum where relid = 'NAME.batches'::regclass";
        wait_until("autovacuum starts", || table.sql(autovacuums) == "1");
        let log = table.connect(address);
        churn(&log, STEP_MIB);
        table.wait_for_vacuums(1);
        assert_eq!(messages(&table.schema), [""; 0]);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn slow_vacuum_delays_nothing_and_runs_alone() {
    let table = Table::create(&direct_address());
    let throttled = format!("{}?{THROTTLE}", direct_address());
    let log = options(&table.schema).connections(4).connect(&throttled).unwrap();
    churn(&log, STEP_MIB);
    wait_until("the vacuum starts", || table.running().len() == 1);
    let first = table.running();

    let replica = table.connect(&crate::support::address());
    churn(&replica, STEP_MIB);
    with_timeout(move || {
        churn(&log, STEP_MIB);
        log.close().unwrap();
    });
    thread::sleep(QUIET_PERIOD);
    assert_eq!(table.running(), first);

    table.cancel_vacuum();
    churn(&replica, STEP_MIB);
    table.wait_for_vacuums(1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn failures_are_reported_and_back_off() {
    let table = Table::create(&direct_address());
    let log = table.connect(&format!("{}?{THROTTLE}", direct_address()));
    let start = Instant::now();
    for failures in 1..=4 {
        churn(&log, STEP_MIB);
        table.cancel_vacuum();
        wait_until("the failure is reported", || messages(&table.schema).len() == failures);
    }
    assert!(start.elapsed() >= Duration::from_secs(1 + 2 + 4));
    let messages = messages(&table.schema);
    assert!(messages.iter().all(|line| line.contains("failed to vacuum") && line.contains("canceling")));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn table_grows_visibly_while_another_client_keeps_the_lock() {
    let table = Table::create(&direct_address());
    let log = table.connect(&direct_address());
    let lock = format!("lock {}.batches in share update exclusive mode", table.schema);
    let holder = Transaction::begin_at(&direct_address(), &lock);
    churn(&log, STEP_MIB);
    table.assert_no_more_vacuums(0);
    let metrics = std::collections::HashMap::<_, _>::from_iter(log.status().unwrap().metrics);
    assert!(metrics["log_bytes"] == 0.0 && metrics["table_bytes"] >= (STEP_MIB << 20) as f64, "{metrics:?}");

    holder.commit();
    churn(&log, STEP_MIB);
    table.wait_for_vacuums(1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn missing_privilege_is_reported_once() {
    let table = Table::create(&direct_address());
    table.sql(
        "create user NAME; grant usage on schema NAME to NAME;
        grant select, insert, update, delete on all tables in schema NAME to NAME",
    );
    let log = table.connect(&format!("{}?user={}", direct_address(), table.schema));
    churn(&log, STEP_MIB);
    wait_until("the handle warns", || !messages(&table.schema).is_empty());
    churn(&log, STEP_MIB);
    table.assert_no_more_vacuums(0);
    let messages = messages(&table.schema);
    assert!(matches!(&messages[..], [line] if line.contains("MAINTAIN")), "{messages:?}");

    let version: u32 = table.sql("show server_version_num").parse().unwrap();
    table.sql(match version {
        170_000.. => "grant maintain on NAME.batches to NAME",
        _ => "alter table NAME.batches owner to NAME",
    });
    churn(&log, STEP_MIB);
    table.wait_for_vacuums(1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn settings_of_the_role_do_not_hinder_a_vacuum() {
    let table = Table::create(&direct_address());
    table.sql(
        "create user NAME superuser; alter role NAME set statement_timeout = 200;
        alter role NAME set vacuum_cost_delay = 100; alter role NAME set vacuum_cost_limit = 1",
    );
    let log = table.connect(&format!("{}?user={}", direct_address(), table.schema));
    churn(&log, STEP_MIB);
    table.wait_for_vacuums(1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn small_pool_is_left_to_requests() {
    let table = Table::create(&direct_address());
    let log = options(&table.schema).connections(3).connect(&direct_address()).unwrap();
    churn(&log, STEP_MIB);
    wait_until("the handle warns", || messages(&table.schema).concat().contains("at least 4 connections"));
    table.assert_no_more_vacuums(0);
}
