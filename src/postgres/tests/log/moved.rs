//! Collections move between a directory and PostgreSQL with their numbers and cursors, however often that is stopped.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use stratalog::ingest::{Ingest, Producer};
use stratalog::{LogOffset, StreamId};
use stratalog_service::migrate;

use crate::support::{address, collection, options, record, schema, sql};

/// Ids and log_offsets of a collection.
fn read(ingest: &Ingest, id: StreamId) -> Vec<(u64, String)> {
    let records =
        ingest.read_log(id, ingest.log_offsets(id).unwrap().start, usize::MAX >> 1, 1 << 40).unwrap();
    records.iter().map(|one| (one.log_offset.0, one.record.id().to_owned())).collect()
}

/// Three collections: one with a cursor, one that was purged in part, one that was deleted.
fn fill(ingest: &Ingest, records: u64) {
    for n in 0..records / 100 {
        let batch: Vec<_> = (0..100).map(|k| record(format!("{n} {k}"))).collect();
        ingest.submit_embeddings(collection(u128::from(n) % 2 + 1), &batch).unwrap();
    }
    ingest.submit_embeddings(collection(3), &[record("a"), record("b")]).unwrap();
    let at = |id, log_offset| ingest.seq_id_at(collection(id), LogOffset(log_offset)).unwrap().unwrap();
    ingest.advance_cursor(collection(1), "reader", at(1, 30)).unwrap();
    ingest.purge_upto(collection(2), at(2, 50)).unwrap();
    ingest.delete_log(collection(3)).unwrap();
}

fn place(schema: &str) -> Ingest {
    options(schema).connect(&address()).unwrap()
}

fn directory(path: &Path) -> Ingest {
    Ingest::open(path).unwrap()
}

#[test]
fn collections_keep_their_numbers_and_cursors_there_and_back() {
    let (there, back, schema) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), schema());
    let local = Ingest::open(there.path()).unwrap();
    fill(&local, 1_000);
    let expected = [1, 2, 3].map(|n| read(&local, collection(n)));
    let (from, to) = (local.clone(), place(&schema));
    assert_eq!(migrate::run(&from, &to, &[], false, |_, _| {}).unwrap().records, 950);
    assert_eq!(local.log_offsets(collection(1)).unwrap(), LogOffset(501)..LogOffset(501));
    // Again: there is nothing to do.
    migrate::run(&from, &to, &[], false, |_, _| {}).unwrap();
    // Its numbers are not given out again: what moved away can't come back to the same log.
    let refused = migrate::run(&to, &from, &[], false, |_, _| {}).unwrap_err().to_string();
    assert!(refused.contains("cannot be reused"), "{refused}");
    let returned = Ingest::open(back.path()).unwrap();
    migrate::run(&to, &returned, &[], true, |_, _| {}).unwrap();
    let database = &to;
    for ingest in [database, &returned] {
        assert_eq!([1, 2, 3].map(|n| read(ingest, collection(n))), expected);
        assert_eq!(ingest.log_offsets(collection(3)).unwrap(), LogOffset(3)..LogOffset(3));
        let cursors = ingest.cursors(collection(1)).unwrap();
        assert_eq!(
            cursors.iter().map(|one| (one.name.as_str(), one.log_offset.0)).collect::<Vec<_>>(),
            [("reader", 30)]
        );
    }
}

#[test]
fn a_target_with_other_records_is_refused_and_the_source_keeps_all() {
    let (there, schema) = (tempfile::tempdir().unwrap(), schema());
    let local = Ingest::open(there.path()).unwrap();
    fill(&local, 200);
    let to = place(&schema);
    let database = &to;
    database.submit_embedding(collection(1), &record("another")).unwrap();
    let refused = migrate::run(&local, &to, &[], false, |_, _| {}).unwrap_err().to_string();
    assert!(refused.contains("offset 1"), "{refused}");
    assert_eq!(read(&local, collection(1)).len(), 100);
}

/// It would find all its records in the target, and drop them from the only place that has them.
#[test]
fn a_log_is_not_moved_into_itself() {
    let schema = schema();
    let (from, to) = (place(&schema), place(&schema));
    let database = &from;
    fill(database, 200);
    let refused = migrate::run(&from, &to, &[], false, |_, _| {}).unwrap_err().to_string();
    assert!(refused.contains("same log"), "{refused}");
    assert_eq!(read(database, collection(1)).len(), 100);
}

#[test]
fn a_source_or_a_collection_that_is_not_there_is_refused() {
    let (there, schema) = (tempfile::tempdir().unwrap(), schema());
    let missing = there.path().join("missing");
    for path in [&missing, there.path()] {
        migrate::open_existing(path.to_str().unwrap(), true).unwrap_err();
    }
    assert!(!missing.exists());
    let from = directory(there.path());
    let refused = migrate::run(&from, &place(&schema), &[collection(9)], false, |_, _| {}).unwrap_err();
    assert!(refused.to_string().contains("does not exist"), "{refused}");
}

#[test]
fn what_has_moved_away_leaves_no_rows() {
    let (there, schema) = (tempfile::tempdir().unwrap(), schema());
    let from = place(&schema);
    let database = &from;
    fill(database, 1_000);
    migrate::run(&from, &directory(there.path()), &[], false, |_, _| {}).unwrap();
    assert_eq!(sql(&address(), &format!("select count(*) from {schema}.batches")), "0");
}

/// What the test below starts, and kills.
#[test]
#[ignore = "a part of another test"]
fn a_process_that_moves() {
    let told = |name: &str| std::env::var(name).unwrap();
    let (local, database) = (directory(Path::new(&told("MOVED_DIRECTORY"))), place(&told("MOVED_SCHEMA")));
    let (from, to) = if told("MOVED_BACK") == "true" { (database, local) } else { (local, database) };
    migrate::run(&from, &to, &[], false, |_, _| {}).unwrap();
}

#[test]
fn a_move_that_is_killed_again_and_again_ends_with_every_record_once() {
    let records = std::env::var("MOVED_RECORDS").map_or(20_000, |records| records.parse().unwrap());
    let kills = std::env::var("KILLS").map_or(5, |kills| kills.parse().unwrap());
    let (there, back_again, schema) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), schema());
    let local = Ingest::open(there.path()).unwrap();
    fill(&local, records);
    let expected = [1, 2].map(|n| read(&local, collection(n)));
    local.close().unwrap();
    for back in [false, true] {
        let directory_now = if back { back_again.path() } else { there.path() };
        let start = || {
            Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "moved::a_process_that_moves", "--include-ignored"])
                .env("MOVED_DIRECTORY", directory_now)
                .envs([
                    ("MOVED_SCHEMA", schema.as_str()),
                    ("MOVED_BACK", if back { "true" } else { "false" }),
                ])
                .stdout(Stdio::null())
                .spawn()
                .unwrap()
        };
        for kill in 1..=kills {
            let mut running = start();
            // Some before it has begun, some amid the records.
            thread::sleep(Duration::from_millis(20 + kill * 37 % 100));
            running.kill().unwrap();
            running.wait().unwrap();
        }
        let started = Instant::now();
        assert!(start().wait().unwrap().success());
        println!("{records} records, {kills} kills, the last run took {:.1?}", started.elapsed());
        let target = if back { directory(directory_now) } else { place(&schema) };
        assert!(
            [1, 2].map(|n| read(&target, collection(n))) == expected,
            "back: {back}: other records than before"
        );
        target.close().unwrap();
    }
}
