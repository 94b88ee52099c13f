//! Migration of collections between a local log and PostgreSQL.

use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use stratalog::ingest::{Ingest, Producer};
use stratalog::{LogOffset, SeqId, StreamId};
use stratalog_service::migrate;

use crate::support::{address, collection, open, record, schema, sql};

/// Returns the log offset and ID of each record in a collection.
fn read(ingest: &Ingest, id: StreamId) -> Vec<(u64, String)> {
    let records = ingest
        .collection(id)
        .read_page(ingest.collection(id).log_offsets().unwrap().start, usize::MAX >> 1, 1 << 40)
        .unwrap();
    records.iter().map(|entry| (entry.log_offset.0, entry.record.id().to_owned())).collect()
}

/// Creates three collections: one with a cursor, one partly purged, and one deleted.
fn fill(ingest: &Ingest, records: u64) {
    for n in 0..records / 100 {
        let batch: Vec<_> = (0..100).map(|k| record(format!("{n} {k}"))).collect();
        ingest.submit_embeddings(collection(u128::from(n) % 2 + 1), &batch).unwrap();
    }
    ingest.submit_embeddings(collection(3), &[record("a"), record("b")]).unwrap();
    let seq_id_at =
        |id, log_offset| ingest.collection(collection(id)).seq_id_at(LogOffset(log_offset)).unwrap().unwrap();
    ingest.collection(collection(1)).cursor("reader").advance(seq_id_at(1, 30)).unwrap();
    ingest.collection(collection(2)).purge(seq_id_at(2, 50)).unwrap();
    ingest.delete_log(collection(3)).unwrap();
}

#[test]
fn round_trip_preserves_offsets_and_cursors() {
    let (dir, target_dir, schema) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), schema());
    let local = Ingest::open(dir.path()).unwrap();
    fill(&local, 1_000);
    let expected = [1, 2, 3].map(|n| read(&local, collection(n)));
    let (from, to) = (local.clone(), open(&schema));
    assert_eq!(migrate::run(&from, &to, &[], false, |_, _| {}).unwrap().records, 950);
    assert_eq!(local.collection(collection(1)).log_offsets().unwrap(), LogOffset(501)..LogOffset(501));
    // A second run has nothing left to migrate.
    migrate::run(&from, &to, &[], false, |_, _| {}).unwrap();
    // Log offsets are never reused, so a collection cannot return to its original log.
    let error = migrate::run(&to, &from, &[], false, |_, _| {}).unwrap_err().to_string();
    assert!(error.contains("cannot be reused"), "{error}");
    let new_local = Ingest::open(target_dir.path()).unwrap();
    migrate::run(&to, &new_local, &[], true, |_, _| {}).unwrap();
    for ingest in [&to, &new_local] {
        assert_eq!([1, 2, 3].map(|n| read(ingest, collection(n))), expected);
        assert_eq!(ingest.collection(collection(3)).log_offsets().unwrap(), LogOffset(3)..LogOffset(3));
        let cursors = ingest.collection(collection(1)).cursors().unwrap();
        assert_eq!(
            cursors.iter().map(|cursor| (cursor.name.as_str(), cursor.log_offset.0)).collect::<Vec<_>>(),
            [("reader", 30)]
        );
    }
}

#[test]
fn conflicting_target_leaves_source_intact() {
    let (dir, schema) = (tempfile::tempdir().unwrap(), schema());
    let local = Ingest::open(dir.path()).unwrap();
    fill(&local, 200);
    let to = open(&schema);
    to.submit_embedding(collection(1), &record("unrelated")).unwrap();
    let error = migrate::run(&local, &to, &[], false, |_, _| {}).unwrap_err().to_string();
    assert!(error.contains("offset 1"), "{error}");
    assert_eq!(read(&local, collection(1)).len(), 100);
}

#[test]
fn source_is_kept_if_the_target_purges_unconsumed_records() {
    // Collection 1 has a cursor at offset 30. Collection 2 has none, and starts at offset 51.
    for (n, upto, loses_records) in [(1, 30, false), (1, 31, true), (2, 51, true)] {
        let (from, to, id) = (Ingest::ephemeral().unwrap(), open(&schema()), collection(n));
        fill(&from, 200);
        let result = migrate::run(&from, &to, &[id], false, |_, _| {
            to.collection(id).purge(SeqId(upto)).unwrap();
        });
        assert_eq!(result.is_err_and(|error| error.to_string().contains("target purged")), loses_records);
        assert_eq!(from.collection(id).log_offsets().unwrap().contains(&LogOffset(upto)), loses_records);
    }
}

/// Such a migration would find every record in the target and then delete the only copy.
#[test]
fn rejects_same_source_and_target() {
    let schema = schema();
    let (from, to) = (open(&schema), open(&schema));
    fill(&from, 200);
    let error = migrate::run(&from, &to, &[], false, |_, _| {}).unwrap_err().to_string();
    assert!(error.contains("same log"), "{error}");
    assert_eq!(read(&from, collection(1)).len(), 100);
}

#[test]
fn rejects_missing_source_or_collection() {
    let (dir, schema) = (tempfile::tempdir().unwrap(), schema());
    let missing = dir.path().join("missing");
    for path in [&missing, dir.path()] {
        migrate::open_existing(path.to_str().unwrap(), true).unwrap_err();
    }
    assert!(!missing.exists());
    let from = Ingest::open(dir.path()).unwrap();
    let error = migrate::run(&from, &open(&schema), &[collection(9)], false, |_, _| {}).unwrap_err();
    assert!(error.to_string().contains("does not exist"), "{error}");
}

#[test]
fn deletes_source_rows() {
    let (dir, schema) = (tempfile::tempdir().unwrap(), schema());
    let from = open(&schema);
    fill(&from, 1_000);
    migrate::run(&from, &Ingest::open(dir.path()).unwrap(), &[], false, |_, _| {}).unwrap();
    assert_eq!(sql(&address(), &format!("select count(*) from {schema}.batches")), "0");
}

#[test]
#[ignore = "runs as a child process of another test"]
fn migration_process() {
    let env = |name: &str| std::env::var(name).unwrap();
    let local = Ingest::open(env("MIGRATE_DIRECTORY")).unwrap();
    let database = open(&env("MIGRATE_SCHEMA"));
    let (from, to) = if env("MIGRATE_REVERSE") == "true" { (database, local) } else { (local, database) };
    migrate::run(&from, &to, &[], false, |_, _| {}).unwrap();
}

#[test]
fn resumes_after_repeated_kills() {
    let records = std::env::var("MIGRATE_RECORDS").map_or(20_000, |records| records.parse().unwrap());
    let kills = std::env::var("KILLS").map_or(5, |kills| kills.parse().unwrap());
    let (dir, target_dir, schema) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), schema());
    let local = Ingest::open(dir.path()).unwrap();
    fill(&local, records);
    let expected = [1, 2].map(|n| read(&local, collection(n)));
    local.close().unwrap();
    for reverse in [false, true] {
        let path = if reverse { target_dir.path() } else { dir.path() };
        let start = || {
            Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "migrate::migration_process", "--include-ignored"])
                .env("MIGRATE_DIRECTORY", path)
                .envs([
                    ("MIGRATE_SCHEMA", schema.as_str()),
                    ("MIGRATE_REVERSE", if reverse { "true" } else { "false" }),
                ])
                .stdout(Stdio::null())
                .spawn()
                .unwrap()
        };
        for kill in 1..=kills {
            let mut child = start();
            // Vary the delay to hit both startup and copying.
            thread::sleep(Duration::from_millis(20 + kill * 37 % 100));
            child.kill().unwrap();
            child.wait().unwrap();
        }
        let start_time = Instant::now();
        assert!(start().wait().unwrap().success());
        println!("{records} records, {kills} kills, the last run took {:.1?}", start_time.elapsed());
        let target = if reverse { Ingest::open(path).unwrap() } else { open(&schema) };
        assert!(
            [1, 2].map(|n| read(&target, collection(n))) == expected,
            "records differ after migration (reverse: {reverse})"
        );
        target.close().unwrap();
    }
}
