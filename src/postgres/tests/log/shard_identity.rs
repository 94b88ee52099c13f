//! A log uses only the shards that it was created with. Each shard here is a schema of its own.

use std::thread;
use std::time::Duration;

use stratalog::SeqId;
use stratalog::ingest::{Ingest, Producer, Result};

use crate::support::{address, collection, open, options, record, schema, sql};

fn schemas<const N: usize>() -> [String; N] {
    std::array::from_fn(|_| schema())
}

fn list(schemas: &[&String]) -> String {
    schemas.iter().enumerate().map(|(n, schema)| format!("s{n}={}?schema={schema} ", address())).collect()
}

fn connect(list: &str) -> Result<Ingest> {
    options("unused").connect(list)
}

fn exists(schema: &str) -> bool {
    !sql(&address(), &format!("select to_regnamespace('{schema}')")).is_empty()
}

#[track_caller]
fn assert_refused(list: &str, reason: &str) {
    let error = connect(list).unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn a_wrong_shard_list_is_refused_and_creates_nothing() {
    let [a, b, other_a, other_b, empty] = &schemas();
    connect(&list(&[a, b])).unwrap().submit_embedding(collection(1), &record("a")).unwrap();
    connect(&list(&[other_a, other_b])).unwrap();
    assert_refused(&list(&[a, empty]), "holds no log");
    assert_refused(&list(&[empty, b]), "holds no log");
    assert_refused(&list(&[b, a]), "expected shard s0, found s1");
    assert_refused(&list(&[a, a]), "expected shard s1, found s0");
    assert_refused(&list(&[a, b, empty]), "found s0 s1 s2");
    assert_refused(&list(&[empty, a, b]), "found s0 s1 s2");
    assert_refused(&list(&[a]), "found s0");
    assert_refused(&list(&[a, other_b]), "different logs");
    assert!(!exists(empty));
    let ingest = connect(&list(&[a, b])).unwrap();
    assert_eq!(ingest.submit_embedding(collection(1), &record("b")).unwrap(), SeqId(2));
}

#[test]
fn nothing_is_created_if_a_shard_is_unreachable_or_listed_twice() {
    let [a] = &schemas();
    let alias = address().replace("127.0.0.1", "localhost");
    assert_refused(&format!("{} s1={alias}?schema={a}", list(&[a])), "same database");
    let unreachable = format!("{} s1=postgres://log@127.0.0.1:1/log", list(&[a]));
    options("unused").deadline(Duration::from_secs(1)).connect(&unreachable).unwrap_err();
    assert!(!exists(a));
}

#[test]
fn concurrent_creators_agree_on_one_log() {
    let list = list(&schemas::<3>().each_ref());
    let ids = thread::scope(|scope| {
        let creators = [(); 6].map(|()| scope.spawn(|| connect(&list).unwrap().status().unwrap().log_id));
        creators.map(|creator| creator.join().unwrap())
    });
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[test]
fn interrupted_creation_resumes_and_its_leftovers_are_not_adopted() {
    let [a, leftover, b, c] = &schemas();
    // A conflicting table makes creation fail at the last shard.
    sql(&address(), &format!("create schema {c}; create table {c}.calls ()"));
    assert_refused(&list(&[a, leftover, c]), "already exists");
    sql(&address(), &format!("drop table {c}.calls"));
    let id = connect(&list(&[a, b, c])).unwrap().status().unwrap().log_id;
    assert_refused(&list(&[a, leftover, c]), "different logs");

    // The state after a crash just before the last shard is activated.
    sql(&address(), &format!("update {c}.log set version = 0, id = shard_id"));
    assert_eq!(connect(&list(&[a, b, c])).unwrap().status().unwrap().log_id, id);
}

#[test]
fn a_log_created_without_shard_ids_still_opens() {
    let [a, b, empty] = &schemas();
    let id = connect(&list(&[a, b])).unwrap().status().unwrap().log_id;
    sql(&address(), &format!("alter table {a}.log drop shard_id; alter table {b}.log drop shard_id"));
    assert_eq!(connect(&list(&[a, b])).unwrap().status().unwrap().log_id, id);
    assert_refused(&list(&[a, empty]), "holds no log");
}

#[test]
fn a_log_that_is_replaced_while_open_is_refused() {
    let [replaced, dropped] = &schemas();
    let running = |schema: &str, name: &str| {
        open(schema);
        let url = format!("{}?application_name={name}", address());
        options(schema).deadline(Duration::from_secs(5)).connect(&url).unwrap()
    };
    let (reader, writer) = (running(replaced, "reader"), running(replaced, "writer"));
    let (reconnected, emptied) = (running(replaced, dropped), running(dropped, dropped));
    sql(&address(), &format!("drop schema {replaced}, {dropped} cascade"));
    let terminate = "select pg_terminate_backend(pid, 20000) from pg_stat_activity";
    sql(&address(), &format!("{terminate} where application_name = '{dropped}'"));
    let replacement = open(replaced);
    thread::scope(|scope| {
        let calls = [
            scope.spawn(|| reader.log_offsets(collection(1)).map(drop)),
            scope.spawn(|| writer.submit_embedding(collection(2), &record("a")).map(drop)),
            scope.spawn(|| reconnected.submit_embedding(collection(3), &record("a")).map(drop)),
            scope.spawn(|| emptied.check_ready()),
        ];
        for call in calls {
            let error = call.join().unwrap().unwrap_err().to_string();
            assert!(error.contains("no longer holds"), "{error}");
        }
    });
    assert!(replacement.log_offsets(collection(3)).unwrap().is_empty());
    assert!(!exists(dropped));
}
