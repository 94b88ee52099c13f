//! Validation of servers, and the timeouts of connections.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use stratalog::ingest::{Error, Producer};
use stratalog_postgres::PostgresOptions;
use testkit::wait_until;

use crate::servers::signal;
use crate::support::{address, collection, direct_address, open, options, record, schema, sql};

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
    let address = direct_address();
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
    sql(&address(), &format!("update {schema}.shard set version = 3"));
    assert_rejected(&options(&schema), &address(), &["version 2 or lower, found 3"]);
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

#[test]
fn slow_login_is_limited_only_by_connect_timeout() {
    let url = format!("{}?options=-c%20post_auth_delay%3D3", direct_address());
    options(&schema()).connect(&url).unwrap();
    let options = options(&schema()).deadline(Duration::from_secs(4));
    assert_rejected(&options, &format!("{url}&connect_timeout=1"), &["connect_timeout expired"]);
}

#[test]
fn hung_host_does_not_hide_the_primary() {
    let hung = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = address().replace('@', &format!("@{},", hung.local_addr().unwrap()));
    options(&schema()).connect(&format!("{url}?connect_timeout=0")).unwrap();
}

/// Returns an address, and a function that lists the IDs of the server processes that use it.
fn traced_address() -> (String, impl Fn() -> String) {
    let name = schema();
    let query = format!("select pid from pg_stat_activity where application_name = '{name}'");
    (format!("{}?application_name={name}", direct_address()), move || sql(&address(), &query))
}

#[test]
fn idle_connections_are_closed() {
    let (url, processes) = traced_address();
    let ingest = options(&schema()).idle_timeout(Duration::from_millis(100)).connect(&url).unwrap();
    wait_until("the connections are closed", || processes().is_empty());
    ingest.submit_embedding(collection(1), &record("a")).unwrap();
}

#[test]
fn frozen_server_does_not_commit_after_deadline() {
    let (schema, (url, processes)) = (schema(), traced_address());
    let reader = open(&schema);
    // The deadline leaves no time for a second attempt, which would use a new process.
    let ingest = options(&schema).deadline(Duration::from_secs(4)).connect(&url).unwrap();
    ingest.submit_embedding(collection(1), &record("in time")).unwrap();
    let frozen = processes();
    frozen.lines().for_each(|pid| signal("-STOP", pid));
    let result = ingest.submit_embedding(collection(1), &record("late"));
    frozen.lines().for_each(|pid| signal("-CONT", pid));
    assert!(matches!(result, Err(Error::OutcomeUnknown { .. })), "{result:?}");
    ingest.close().unwrap();
    wait_until("the server has processed the request", || processes().is_empty());
    assert_eq!(reader.log_offsets(collection(1)).unwrap().end.0, 2);
}
