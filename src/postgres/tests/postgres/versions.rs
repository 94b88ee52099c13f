//! Logs with an earlier version of the schema.

use std::fs;
use std::sync::Arc;

use stratalog::ingest::{Ingest, OperationRecord};
use testkit::store::{MemoryStore, Table};
use testkit::{TIMEOUT, frozen, wait_until};

use crate::support::{create_database, options, psql, run, sql};

/// Restores the frozen log of version 1 into a new database, and returns its address.
pub(crate) fn restore_version_1() -> String {
    let (_, url) = create_database();
    run(psql(&url).args(["-1", "-vON_ERROR_STOP=on", "-f"]).arg(frozen::path("212e45cd/postgres.sql")));
    url
}

fn connect(url: &str) -> stratalog::Result<Ingest> {
    options("stratalog").connect(url)
}

#[test]
#[ignore = "needs PostgreSQL"]
fn version_1_is_upgraded_and_continued() {
    let url = restore_version_1();
    let error = connect(&url).unwrap_err().to_string();
    assert!(error.contains("stratalogd upgrade --log"), "{error}");
    for _ in 0..2 {
        options("stratalog").upgrade(&url).unwrap();
        frozen::assert_contents(&connect(&url).unwrap(), "212e45cd/postgres");
    }
    frozen::assert_continues(&connect(&url).unwrap());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn other_definitions_of_version_1_are_refused() {
    let url = restore_version_1();
    sql(&url, "create function stratalog.earlier() returns int language sql as 'select 1'");
    let error = options("stratalog").upgrade(&url).unwrap_err().to_string();
    assert!(error.contains("nothing was changed"), "{error}");
    assert!(connect(&url).unwrap_err().to_string().contains("schema version 1"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn upgrade_creates_no_log() {
    let (_, url) = create_database();
    for _ in 0..2 {
        assert!(matches!(options("stratalog").upgrade(&url), Err(stratalog::Error::NoLog { .. })));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn feed_of_version_1_is_continued_after_a_purge() {
    let url = restore_version_1();
    options("stratalog").upgrade(&url).unwrap();
    let ingest = connect(&url).unwrap();
    let positions = fs::read_to_string(frozen::path("212e45cd/postgres-positions.txt")).unwrap();
    let table = |(id, position): (&str, &str)| {
        (id.parse().unwrap(), Table { position: Some(position.to_owned()), ..Table::default() })
    };
    let store = MemoryStore::new(true);
    store.restore(&positions.lines().filter_map(|line| line.split_once(' ')).map(table).collect());

    let names = ["papers", "fork", "queue", "reborn"];
    names.iter().for_each(|name| _ = ingest.purge_log(*name).unwrap());
    let feed = ingest.feed(Arc::clone(&store), "indexer").unwrap();
    for name in names {
        let seq_id = ingest.submit_embedding(name, &OperationRecord::upsert("new")).unwrap();
        feed.wait_for(name, seq_id, TIMEOUT).unwrap();
        // A feed that had not understood the position would have written the older rows too.
        assert_eq!(store.ids(name), "new");
    }
    wait_until("the deletion is followed", || feed.status().unwrap().is_empty());
    assert!(store.table("gone").position.is_some_and(|mark| mark.starts_with("v3:")));
    assert_eq!(feed.diverged().unwrap(), []);
}
