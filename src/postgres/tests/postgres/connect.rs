//! Validation of addresses and servers, including the detection of connection poolers.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use stratalog::ingest::Producer;
use stratalog_postgres::PostgresOptions;
use testkit::wait_until;

use crate::servers::{Process, ServerDirectory};
use crate::support::{address, collection, open, options, record, schema, sql};

#[track_caller]
fn assert_rejected(options: &PostgresOptions, address: &str, fragments: &[&str]) {
    let error = options.connect(address).unwrap_err().to_string();
    for fragment in fragments {
        assert!(error.contains(fragment), "{error:?} does not contain {fragment:?}");
    }
}

#[test]
fn rejects_single_node_by_default() {
    let options = PostgresOptions::new().schema(schema()).deadline(Duration::from_secs(5));
    assert_rejected(&options, &address(), &["no synchronous_standby_names", "allow_single_node"]);
}

#[test]
fn unreachable_server_fails_within_deadline() {
    let start = Instant::now();
    let options = options("nowhere").deadline(Duration::from_secs(1));
    assert_rejected(&options, "postgres://log@127.0.0.1:1/log", &["127.0.0.1:1", "refused"]);
    assert!(start.elapsed() < Duration::from_secs(5));
}

#[test]
fn rejects_missing_database() {
    let address = address();
    let (server, _) = address.rsplit_once('/').unwrap();
    assert_rejected(&options("log"), &format!("{server}/nowhere"), &["nowhere", "does not exist"]);
}

#[test]
fn rejects_renamed_shard() {
    let (schema, address) = (schema(), address());
    open(&schema).close().unwrap();
    assert_rejected(&options(&schema), &format!("north={address}"), &["<unnamed>", "found north"]);
}

#[test]
fn rejects_newer_schema_version() {
    let schema = schema();
    open(&schema).close().unwrap();
    sql(&address(), &format!("update {schema}.log set version = 2"));
    assert_rejected(&options(&schema), &address(), &["version 1 or lower, found 2"]);
}

#[test]
fn schema_names_are_escaped() {
    for name in ["Two words", "a\"quote", "an'other", "drop table x; --", "back\\slash\t-c a=b"] {
        let ingest = open(name);
        ingest.submit_embedding(collection(1), &record("a")).unwrap();
        ingest.close().unwrap();
    }
}

#[test]
fn is_address_accepts_only_postgres_urls() {
    let inputs =
        ["postgres://h/d", "postgresql://h/d", "a=postgres://h/d b=postgres://h/e", "http://h", "a=b", ""];
    assert_eq!(inputs.map(stratalog_postgres::is_address), [true, true, true, false, false, false]);
}

const SOCKET: &str = ".s.PGSQL.5432";
const IGNORE_OPTIONS: &str = "ignore_startup_parameters = options";

/// Starts PgBouncer with one server connection, so that every transaction sees the same backend.
fn pgbouncer(directory: &ServerDirectory, mode: &str, extra: &str) -> Process {
    let (path, port) = (directory.0.path(), sql(&address(), "show port"));
    let config = format!(
        "[databases]\npostgres = host=127.0.0.1 port={port} user=postgres\n[pgbouncer]\nauth_type = any\n\
         unix_socket_dir = {}\nlisten_port = 5432\npool_mode = {mode}\ndefault_pool_size = 1\n{extra}\n",
        path.display()
    );
    fs::write(path.join("pgbouncer.ini"), config).unwrap();
    let process = Process::spawn(directory.command("pgbouncer").arg("pgbouncer.ini"));
    wait_until("PgBouncer is listening", || UnixStream::connect(path.join(SOCKET)).is_ok());
    process
}

#[test]
fn pgbouncer_is_rejected_without_side_effects() {
    for mode in ["transaction", "statement", "session"] {
        for extra in ["", IGNORE_OPTIONS] {
            let (directory, schema) = (ServerDirectory::new(), schema());
            let _pooler = pgbouncer(&directory, mode, extra);
            let state = "select name, setting from pg_settings where source in ('session', 'client') \
                         union all select name, statement from pg_prepared_statements";
            let before = sql(&directory.address(), state);
            let error = options(&schema).connect(&directory.address()).unwrap_err();
            assert!(error.to_string().contains("connection pooler"), "{mode} {extra}: {error}");
            assert_eq!(error.kind(), stratalog::ErrorKind::InvalidArgument);
            assert_eq!(sql(&directory.address(), state), before);
            assert_eq!(sql(&address(), &format!("select to_regnamespace('{schema}')")), "");
        }
    }
}

#[test]
fn pgbouncer_is_rejected_on_reconnect() {
    let (directory, schema) = (ServerDirectory::new(), schema());
    let server =
        "select current_setting('unix_socket_directories') || '/.s.PGSQL.' || current_setting('port')";
    let socket = directory.0.path().join(SOCKET);
    symlink(sql(&address(), server), &socket).unwrap();
    options(&schema).connect(&address()).unwrap();
    let url = format!("{}?application_name={schema}", directory.address());
    let ingest = options(&schema).deadline(Duration::from_secs(5)).connect(&url).unwrap();

    fs::remove_file(socket).unwrap();
    let _pooler = pgbouncer(&directory, "transaction", IGNORE_OPTIONS);
    let terminate = "select pg_terminate_backend(pid, 20000) from pg_stat_activity";
    sql(&address(), &format!("{terminate} where application_name = '{schema}'"));
    let error = ingest.submit_embedding(collection(1), &record("a")).unwrap_err();
    assert!(error.to_string().contains("connection pooler"), "{error}");
    assert_eq!(sql(&address(), &format!("select count(*) from {schema}.batches")), "0");
}
