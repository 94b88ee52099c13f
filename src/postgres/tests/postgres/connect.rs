//! Validation of servers, and the timeouts of connections.

use std::net::TcpListener;
use std::sync::mpsc::{self, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use stratalog::ingest::LogRecord;
use stratalog::{Error, ErrorKind, LogOffset, Start, SubscribeOptions};
use stratalog_postgres::PostgresOptions;
use testkit::{TIMEOUT, wait_until};

use crate::servers::PrivateServer;
use crate::support::{
    address, collection, connect_with_deadline, direct_address, open, options, record, schema, sql,
    subscribe, traced_address,
};

#[track_caller]
fn assert_rejected(options: &PostgresOptions, address: &str, fragments: &[&str]) {
    let error = options.connect(address).unwrap_err().to_string();
    for fragment in fragments {
        assert!(error.contains(fragment), "{error:?} does not contain {fragment:?}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rejects_single_node_by_default() {
    let options = PostgresOptions::new().schema(schema());
    assert_rejected(&options, &address(), &["no synchronous_standby_names", "allow_single_node"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rejects_options_that_are_out_of_range() {
    assert_rejected(&options("log").connections(1), &address(), &["connections", "2 to 10000"]);
    assert_rejected(&options("log").max_batch_records(0), &address(), &["max_batch_records", "1 to 1048576"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn unreachable_server_fails_within_deadline() {
    let options = options("nowhere").deadline(Duration::from_secs(1));
    // A stalled machine can spoil an attempt, but a deadline that is ignored spoils them all.
    wait_until("the refusal is reported in time", || {
        let start = Instant::now();
        let error = options.connect("postgres://log@127.0.0.1:1/log").unwrap_err().to_string();
        assert!(error.contains("127.0.0.1:1"), "{error}");
        error.contains("refused") && start.elapsed() < Duration::from_secs(5)
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rejects_missing_database() {
    let address = direct_address();
    let (server, _) = address.rsplit_once('/').unwrap();
    assert_rejected(&options("log"), &format!("{server}/nowhere"), &["nowhere", "does not exist"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rejects_schema_with_unrelated_table() {
    let schema = schema();
    sql(&address(), &format!("create schema {schema}; create table {schema}.metadata (message text)"));
    assert_rejected(&options(&schema), &address(), &["a schema of its own"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn names_unsupported_parameter_after_password() {
    assert_rejected(&options("log"), "host=db password=secret gsslib=gssapi", &["gsslib is not supported"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn concurrent_creators_agree_on_one_log() {
    let schema = schema();
    let ids = thread::scope(|scope| {
        let creators = [(); 6].map(|()| scope.spawn(|| open(&schema).status().unwrap().log_id));
        creators.map(|creator| creator.join().unwrap())
    });
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn failed_creation_leaves_no_log() {
    let schema = schema();
    sql(&address(), &format!("create schema {schema}; create table {schema}.requests ()"));
    assert_rejected(&options(&schema), &address(), &["already exists"]);
    sql(&address(), &format!("drop table {schema}.requests"));
    assert_rejected(&options(&schema).create(false), &address(), &["no log in schema"]);
    open(&schema);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn detects_log_replaced_while_open() {
    let [replaced, dropped] = &[schema(), schema()];
    let open_as = |schema: &str, name: &str| {
        open(schema);
        // A pooler could hand a process to another test just before it is terminated.
        let server = if name == dropped { direct_address() } else { address() };
        connect_with_deadline(schema, &format!("{server}?application_name={name}"), Duration::from_secs(5))
    };
    let reader = open_as(replaced, "reader");
    let writer = open_as(replaced, "writer");
    let subscriber = open(replaced);
    let delivered = subscribe(&subscriber, collection(1));
    let reconnected = open_as(replaced, dropped);
    let emptied = open_as(dropped, dropped);
    sql(&address(), &format!("drop schema {replaced}, {dropped} cascade"));
    let terminate = "select pg_terminate_backend(pid, 20000) from pg_stat_activity";
    sql(&address(), &format!("{terminate} where application_name = '{dropped}'"));
    let replacement = open(replaced);
    thread::scope(|scope| {
        let calls = [
            scope.spawn(|| reader.collection(collection(1)).log_offsets().map(drop)),
            scope.spawn(|| writer.submit_embedding(collection(2), &record("a")).map(drop)),
            scope.spawn(|| reconnected.submit_embedding(collection(3), &record("a")).map(drop)),
        ];
        for call in calls {
            let error = call.join().unwrap().unwrap_err();
            assert!(error.kind() == ErrorKind::Reopen && error.to_string().contains("restart"), "{error}");
        }
    });
    assert_eq!(replacement.collections().unwrap(), []);
    wait_until("the subscription stops", || delivered.try_recv() == Err(TryRecvError::Disconnected));
    let error = emptied.admin().check_ready().unwrap_err().to_string();
    assert!(error.contains("no longer holds"), "{error}");
    assert_eq!(sql(&address(), &format!("select to_regnamespace('{dropped}')")), "");
}

/// Managed providers make a database read-only when its disk is nearly full.
#[test]
#[ignore = "needs PostgreSQL"]
fn read_only_database_is_not_ready() {
    let schema = schema();
    let server = PrivateServer::start();
    let ingest = connect_with_deadline(&schema, &server.address, Duration::from_secs(3));
    server.set("default_transaction_read_only", "on");
    wait_until("readiness fails", || {
        ingest.admin().check_ready().is_err_and(|error| error.to_string().contains("read-only"))
    });
    let reader = options(&schema).connect(&server.address).unwrap();
    assert_eq!(reader.collection(collection(1)).log_offsets().unwrap().end, LogOffset(1));
    server.set("default_transaction_read_only", "off");
    wait_until("readiness recovers", || ingest.admin().check_ready().is_ok());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn open_connection_notices_that_fsync_is_off() {
    let server = PrivateServer::start();
    let ingest = connect_with_deadline("log", &server.address, Duration::from_secs(2));
    server.set("fsync", "off");
    ingest.submit_embedding(collection(1), &record("a")).unwrap_err();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn fork_fails_at_the_deadline_during_an_outage() {
    let server = PrivateServer::start();
    let ingest = connect_with_deadline(&schema(), &server.address, Duration::from_secs(2));
    server.control("stop", 1);
    let fork = thread::spawn(move || ingest.collection(collection(1)).fork(collection(2), LogOffset(1)));
    wait_until("the fork gives up", || fork.is_finished());
    assert!(matches!(fork.join().unwrap(), Err(Error::Unreachable { .. })));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn schema_names_are_escaped() {
    for name in ["Two words", "a\"quote", "an'other", "drop table x; --", "back\\slash\t-c a=b"] {
        let ingest = open(name);
        ingest.submit_embedding(collection(1), &record("a")).unwrap();
        ingest.close().unwrap();
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn slow_login_is_limited_only_by_connect_timeout() {
    // On the shared server, signals caused by other tests would interrupt the delay.
    let server = PrivateServer::start();
    let url = format!("{}?options=-c%20post_auth_delay%3D3", server.address);
    options(&schema()).connect(&url).unwrap();
    let options = options(&schema()).deadline(Duration::from_secs(4));
    assert_rejected(&options, &format!("{url}&connect_timeout=1"), &["connect_timeout expired"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn hung_host_does_not_hide_the_primary() {
    let hung = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = address().replace('@', &format!("@{},", hung.local_addr().unwrap()));
    options(&schema()).connect(&format!("{url}?connect_timeout=0")).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn idle_connections_are_closed() {
    let (url, processes) = traced_address();
    let ingest = options(&schema()).connect(&url).unwrap();
    while processes().lines().count() < 3 {
        testkit::run_threads(8, |_| drop(ingest.collections().unwrap()));
    }
    std::thread::sleep(Duration::from_secs(30));
    // The ticks of the log's clock keep one in use.
    wait_until("the other connections are closed", || processes().lines().count() <= 1);
    ingest.submit_embedding(collection(1), &record("a")).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn subscription_stops_when_privileges_are_revoked() {
    for privilege in [
        "all on all tables in schema NAME",
        "usage on schema NAME",
        "select on NAME.batches",
        "insert, update on NAME.cursors",
    ] {
        let name = schema();
        let run = |statement: &str| sql(&address(), &statement.replace("NAME", &name));
        let owner = open(&name);
        run(
            "create user NAME; grant usage on schema NAME to NAME; grant all on all tables in schema NAME to NAME",
        );
        let reader = options(&name).connect(&format!("{}?user={name}", direct_address())).unwrap();
        let (tx, rx) = mpsc::channel();
        let consume = move |_: &[LogRecord]| Ok(tx.send(())?);
        let durable = SubscribeOptions::new().start(Start::cursor("c"));
        reader.subscribe(collection(1), durable, consume).unwrap().detach();
        run(&format!("revoke {privilege} from NAME"));
        owner.submit_embedding(collection(1), &record("a")).unwrap();
        wait_until(privilege, || rx.try_recv() == Err(TryRecvError::Disconnected));

        run(&format!("grant {privilege} to NAME"));
        assert!(reader.status().unwrap().subscriptions[0].last_error.is_some());
        assert_eq!(subscribe(&reader, collection(1)).recv_timeout(TIMEOUT).unwrap().0, 1);
    }
}
