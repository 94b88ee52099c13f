//! What can't be opened says what was expected, what was found and what to do.

use std::time::{Duration, Instant};

use stratalog::ingest::Producer;
use stratalog_postgres::PostgresOptions;

use crate::support::{address, collection, open, options, record, schema, sql};

fn refused(options: &PostgresOptions, address: &str, said: &[&str]) {
    let error = options.connect(address).map(drop).unwrap_err().to_string();
    for said in said {
        assert!(error.contains(said), "expected {said:?}, found {error:?}");
    }
}

#[test]
fn a_server_without_a_standby_is_refused_unless_allow_single_node() {
    let options = PostgresOptions::new().schema(schema()).deadline(Duration::from_secs(5));
    refused(&options, &address(), &["no synchronous_standby_names", "allow_single_node"]);
}

#[test]
fn a_server_that_is_not_there_is_unreachable_within_the_deadline() {
    let started = Instant::now();
    let options = options("nowhere").deadline(Duration::from_secs(1));
    refused(&options, "postgres://log@127.0.0.1:1/log", &["127.0.0.1:1", "refused"]);
    assert!(started.elapsed() < Duration::from_secs(5));
}

#[test]
fn a_database_that_is_not_there_is_refused_at_once() {
    let (server, _) = address().rsplit_once('/').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
    refused(&options("log"), &format!("{server}/nowhere"), &["nowhere", "does not exist"]);
}

#[test]
fn other_databases_than_the_log_is_spread_over_are_refused() {
    let (schema, address) = (schema(), address());
    open(&schema).close().unwrap();
    refused(&options(&schema), &format!("north={address}"), &["one without a name", "found north"]);
}

#[test]
fn a_schema_of_a_newer_version_is_refused_and_left_alone() {
    let schema = schema();
    open(&schema).close().unwrap();
    sql(&address(), &format!("update {schema}.log set version = 2"));
    refused(&options(&schema), &address(), &["version 1 or lower, found 2"]);
}

#[test]
fn a_schema_may_have_any_name() {
    for name in ["Two words", "a\"quote", "an'other", "drop table x; --", "back\\slash\t-c a=b"] {
        let ingest = open(name);
        ingest.submit_embedding(collection(1), &record("a")).unwrap();
        ingest.close().unwrap();
    }
}

#[test]
fn only_addresses_of_databases_are_taken_for_such() {
    let texts =
        ["postgres://h/d", "postgresql://h/d", "a=postgres://h/d b=postgres://h/e", "http://h", "a=b", ""];
    assert_eq!(texts.map(stratalog_postgres::is_address), [true, true, true, false, false, false]);
}
