//! A batch is acknowledged once a standby has it, whatever the leader says.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use stratalog::ingest::{Ingest, Producer, SubmitOptions};
use stratalog::{LogOffset, ProducerId, SeqId};

use crate::standby::{Standby, cancel_commit, open};
use crate::support::{address, collection, options, record, schema, sql, until};

/// Longer than an acknowledgement would take, and a second try of the call.
const NOTHING_COMES: Duration = Duration::from_secs(2);

#[test]
fn a_commit_that_no_longer_waits_for_its_standby_is_not_acknowledged() {
    let (standby, schema) = (Standby::start(), schema());
    let ingest = open(&schema);
    let told = standby.freeze_amid_submit(&ingest);
    cancel_commit("append");
    // It finds what it has written, and that is not enough either.
    assert!(told.recv_timeout(NOTHING_COMES).is_err(), "acknowledged what only the leader has");
    standby.thaw();
    assert_eq!(told.recv_timeout(Duration::from_secs(20)).unwrap().unwrap(), SeqId(2));
    assert_eq!(ingest.log_offsets(collection(1)).unwrap().end, LogOffset(3));
}

#[test]
fn a_retry_that_finds_the_first_try_waits_for_the_standby_as_well() {
    let (standby, schema) = (Standby::start(), schema());
    let (first, second) = (open(&schema), open(&schema));
    first.submit_embedding(collection(1), &record("before")).unwrap();
    standby.freeze();
    let options = SubmitOptions::new().producer(ProducerId::from_u128(7), 1);
    let (tell, told) = mpsc::channel();
    let submit = |ingest: Ingest| {
        let (tell, options) = (tell.clone(), options.clone());
        thread::spawn(move || {
            tell.send(ingest.submit_with(collection(1), &[record("a")], &options)).unwrap()
        });
    };
    submit(first);
    cancel_commit("append");
    submit(second);
    assert!(told.recv_timeout(NOTHING_COMES).is_err(), "acknowledged what only the leader has");
    standby.thaw();
    let outcomes = [(); 2].map(|()| told.recv_timeout(Duration::from_secs(20)).unwrap().unwrap());
    assert_eq!(outcomes.map(|appended| appended.first_log_offset), [LogOffset(2); 2]);
}

#[test]
fn role_database_and_url_settings_cannot_weaken_a_commit_or_hide_its_cancellation() {
    let (standby, name) = (Standby::start(), schema());
    sql(&address(), &format!("create role {name} login superuser"));
    sql(&address(), &format!("create database {name}"));
    for setting in ["client_min_messages = error", "synchronous_commit = off"] {
        sql(&address(), &format!("alter role {name} set {setting}; alter database {name} set {setting}"));
    }
    let urls = [
        address().replace("postgres@", &format!("{name}@")),
        format!("{}?dbname={name}", address()),
        format!("{}?options=-c%20client_min_messages%3Derror%20--synchronous-commit%3Doff", address()),
    ];
    let waiting = "select pid from pg_stat_activity where wait_event = 'SyncRep' and query like '%append%'";
    for url in urls {
        for single_node in [false, true] {
            let ingest = options(&schema()).allow_single_node(single_node).connect(&url).unwrap();
            let outcome = standby.freeze_amid_submit(&ingest);
            until("a waiting commit", || !sql(&address(), waiting).is_empty());
            let cancelled = sql(&address(), waiting);
            cancel_commit("append");
            until("a retry that waits for the standby", || {
                assert!(outcome.try_recv().is_err(), "{url}: acknowledged a cancelled commit");
                sql(&address(), waiting).lines().any(|pid| pid != cancelled)
            });
            standby.thaw();
            assert_eq!(outcome.recv_timeout(Duration::from_secs(30)).unwrap().unwrap(), SeqId(2));
        }
    }
}
