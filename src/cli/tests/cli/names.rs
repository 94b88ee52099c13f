//! How collections are spelled in arguments, records and errors.

use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{StreamId, StreamName};

use crate::support::*;

const HASH: &str = "d41d8cd98f00b204e9800998ecf8427e";
const UUID: &str = "d41d8cd9-8f00-b204-e980-0998ecf8427e";

#[test]
fn every_collection_has_its_own_spelling() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let plain = [HASH, &HASH.to_uppercase(), "a", "name:a", "name:"].map(str::to_owned);
    let escaped = [format!("id:{UUID}"), format!("name:id:{UUID}"), "id:".to_owned(), "id:".repeat(85)];
    let mut cases = vec![(UUID.to_owned(), StreamName::from(UUID.parse::<StreamId>().unwrap()))];
    cases.extend(plain.map(|name| (name.clone(), name.into())));
    cases.extend(escaped.map(|name| (format!("name:{name}"), name.into())));
    let log = Ingest::open(&dir).unwrap();
    for (spelling, name) in &cases {
        log.collection(name).append(&[OperationRecord::delete(spelling)]).unwrap();
    }
    log.close().unwrap();

    let exported = run(&format!("cat {dir}")).success();
    assert!(json_lines(&exported).iter().all(|record| record["collection"] == record["id"]));
    let mut files = vec![tmp.file("all.jsonl", &exported)];
    if cfg!(feature = "parquet") {
        files.push(tmp.arg("all.parquet"));
        run(&format!("export {dir} --output {}", files[1])).success();
    }
    for file in files {
        run(&format!("ingest --dir {file}.log {file}")).success();
        let names = stratalog::Log::open_read_only(format!("{file}.log")).unwrap().stream_names();
        for (spelling, name) in &cases {
            assert_eq!(names.get(&name.id()).map(String::as_str), name.name());
            assert_eq!(
                ids(&run(&format!("cat {file}.log --collection {spelling}")).success()),
                [spelling.as_str()]
            );
        }
    }
    assert!(run(&format!("cat {dir} --collection id:7")).stderr.contains("expected a UUID after `id:`"));
}

#[test]
fn hyphenated_uuid_is_an_id() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir} --collection id:{UUID}"), &numbered(0..2)).success();
    run_with(&format!("ingest --dir {dir} --collection {UUID}"), &numbered(2..3)).success();
    run_with(&format!("ingest --dir {dir}"), line(3, Some(UUID)).as_bytes()).success();
    for spelling in [UUID, &UUID.to_uppercase(), &format!("id:{UUID}")] {
        assert_eq!(ids(&run(&format!("cat {dir} --collection {spelling}")).success()), numbered_ids(0..4));
    }
}

#[test]
fn collection_that_is_named_like_a_uuid_is_spelled_by_its_id() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let log = Ingest::open(&dir).unwrap();
    let id = log.admin().name_collection(UUID).unwrap();
    log.submit_embedding(id, &OperationRecord::delete("a")).unwrap();
    log.close().unwrap();
    assert_eq!(run(&format!("cat {dir}")).json()["collection"], id.to_string());
}

#[test]
fn id_without_hyphens_is_answered_with_its_spelling() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let hint = format!("write {UUID} ");
    run_with(&format!("ingest --dir {dir} --collection id:{UUID}"), &numbered(0..3)).success();
    for command in [
        "cat --offset 3",
        "tail",
        "subscribe --until-idle 1ms",
        "cursors",
        "cursors --advance c --to 0",
        "cursors --remove c",
        "purge --consumed",
        "fork --to b",
        "delete --yes",
    ] {
        run(&format!("{command} --dir {dir} --collection {HASH}")).fails_with(1, &hint);
    }
    assert!(
        run_with(&format!("ingest --dir {dir} --collection {HASH}"), &numbered(3..4)).stderr.contains(&hint)
    );
    assert_eq!(ids(&run(&format!("cat {dir} --collection {HASH}")).success()), numbered_ids(3..4));
}

#[test]
fn errors_name_the_collection() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let run = |command: &str| run_with(&format!("{command} --dir {dir} --collection a"), &numbered(0..3));
    run("ingest").success();
    let at = seq_ids(&run("cat").success());
    run(&format!("cursors --advance c --to {}", at[1])).success();
    assert!(
        run(&format!("cursors --advance c --to {}", at[0]))
            .stderr
            .contains(r#"of stream "a": expected at least"#)
    );
    run("cursors --rollback d --to 0").fails_with(1, r#"stream "a" has no cursor"#);
    run(&format!("purge --to {}", at[2])).fails_with(1, r#"cannot purge stream "a""#);
    run("cat --offset 9").fails_with(2, r#"the next log offset of stream "a""#);
    run("ingest --first-log-offset 9").fails_with(2, r#"cannot continue stream "a""#);
    run("delete --yes").success();
    run("cat --offset 1").fails_with(1, r#"stream "a" was purged"#);
}
