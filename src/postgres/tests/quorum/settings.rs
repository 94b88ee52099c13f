//! A server that could lose what it has acknowledged is refused, and noticed if it becomes one.

use std::time::Duration;

use stratalog::ingest::Producer;
use stratalog::{LogOffset, SeqId};
use stratalog_postgres::PostgresOptions;

use crate::standby::{Changed, Standby, open};
use crate::support::{address, collection, record, schema, sql, until};

#[test]
fn a_server_without_a_setting_that_it_needs_is_refused_by_name() {
    let (_standby, schema) = (Standby::start(), schema());
    for (setting, value) in [("fsync", "off"), ("full_page_writes", "off"), ("synchronous_standby_names", "")]
    {
        let _changed = Changed::to(setting, value);
        let refused =
            PostgresOptions::new().schema(&schema).connect(&address()).map(drop).unwrap_err().to_string();
        assert!(refused.contains(setting), "expected {setting}, found {refused}");
    }
}

#[test]
fn a_user_that_owns_its_database_needs_only_to_see_the_standbys() {
    let (_standby, name) = (Standby::start(), format!("user_{}", schema()));
    sql(&address(), &format!("create role {name} login"));
    sql(&address(), &format!("create database {name} owner {name}"));
    let (_, host) = address().rsplit_once('@').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
    let own = format!("postgres://{name}@{}/{name}?schema=second", host.split('/').next().unwrap());
    let refused = PostgresOptions::new().connect(&own).map(drop).unwrap_err().to_string();
    assert!(refused.contains("grant pg_monitor"), "{refused}");
    sql(&address(), &format!("grant pg_monitor to {name}"));
    let ingest = PostgresOptions::new().connect(&own).unwrap();
    assert_eq!(ingest.submit_embedding(collection(1), &record("a")).unwrap(), SeqId(1));
}

#[test]
fn a_commit_that_is_let_go_because_no_standby_is_named_is_not_acknowledged() {
    let (standby, schema) = (Standby::start(), schema());
    let ingest = open(&schema);
    let told = standby.freeze_amid_submit(&ingest);
    let waiting =
        "select count(*) from pg_stat_activity where wait_event = 'SyncRep' and query like '%append%'";
    until("a commit that waits", || sql(&address(), waiting) != "0");
    let changed = Changed::to("synchronous_standby_names", "");
    assert!(told.recv_timeout(Duration::from_secs(2)).is_err(), "acknowledged what only the leader has");
    drop(changed);
    standby.thaw();
    assert_eq!(told.recv_timeout(Duration::from_secs(30)).unwrap().unwrap(), SeqId(2));
    assert_eq!(ingest.log_offsets(collection(1)).unwrap().end, LogOffset(3));
}

#[test]
fn a_server_whose_standby_is_disconnected_is_refused() {
    let standby = Standby::start();
    standby.disconnect();
    let options = PostgresOptions::new().schema(schema()).deadline(Duration::from_secs(3));
    let error = options.connect(&address()).unwrap_err().to_string();
    assert!(error.contains("expected a standby that commits wait for"), "{error}");
}
