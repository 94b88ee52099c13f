//! The `verify`, `inspect` and `repair` commands.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use crate::support::*;

/// Creates a log of 60 records in batches of 7. Returns its directory and first segment.
fn create_log(tmp: &TestDir) -> (String, PathBuf) {
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir} --batch 7 -"), &numbered(0..60)).success();
    let first = fs::read_dir(tmp.path("log")).unwrap().map(|entry| entry.unwrap().path());
    let first =
        first.filter(|path| path.extension().is_some_and(|extension| extension == "segment")).min().unwrap();
    (dir, first)
}

/// Flips a bit in the second record of the second batch. Returns the record's position and SeqId.
fn corrupt_record(segment: &PathBuf) -> (u64, u64) {
    let items = json_lines(&run(&format!("inspect {} --json", segment.display())).success());
    let batch = items.iter().filter(|line| line["header"]["kind"] == "batch").nth(1).unwrap();
    let lengths = batch["record_bytes"].as_array().unwrap();
    // Skip the header and the table, which has an entry per record and one for the producer sequence.
    let table = 64 + 8 * (lengths.len() as u64 + 1);
    let position =
        batch["position"].as_u64().unwrap() + table + lengths[0].as_u64().unwrap().next_multiple_of(8);
    let mut bytes = fs::read(segment).unwrap();
    bytes[position as usize + 3] ^= 8;
    fs::write(segment, bytes).unwrap();
    (position, batch["header"]["first_seq"].as_u64().unwrap() + 1)
}

#[test]
fn healthy_log_needs_no_repair() {
    let tmp = TestDir::new();
    let (dir, _) = create_log(&tmp);
    let before = files(&tmp.path("log"));
    let report = run(&format!("verify --dir {dir} --json")).json();
    assert_eq!(
        (&report["clean"], &report["records"], &report["last_seq_id"]),
        (&true.into(), &60.into(), &run(&format!("tail {dir} -n 1")).json()["seq_id"])
    );
    assert!(run(&format!("verify --dir {dir}")).text().ends_with("no corruption found\n"));
    assert!(run(&format!("repair --dir {dir}")).text().contains("nothing to repair"));
    assert_eq!(files(&tmp.path("log")), before);
    let summary = run(&format!("repair --dir {dir} --yes --json")).json();
    assert_eq!(summary["actions"], Value::Array(Vec::new()));
}

#[test]
fn repair_that_could_undo_a_deletion_needs_force() {
    let tmp = TestDir::new();
    let (dir, segment) = create_log(&tmp);
    for name in files(&tmp.path("log")).keys().filter(|name| name.starts_with("checkpoint")) {
        fs::remove_file(tmp.path("log").join(name)).unwrap();
    }
    // The first frame holds the collection's name, but without its header it could have been anything.
    let mut bytes = fs::read(&segment).unwrap();
    bytes[4_096..4_160].fill(1);
    fs::write(segment, bytes).unwrap();
    let plan = run(&format!("repair --dir {dir}"));
    assert!(String::from_utf8_lossy(&plan.stdout).contains("pass --yes --force"));
    run(&format!("repair --dir {dir} --yes")).fails_with(4, "--force");
    run(&format!("repair --dir {dir} --yes --force")).success();
    run(&format!("verify --dir {dir}")).success();
}

#[test]
fn corruption_is_located_and_repaired_only_with_yes() {
    let tmp = TestDir::new();
    let (dir, segment) = create_log(&tmp);
    let (position, seq_id) = corrupt_record(&segment);
    let name = segment.file_name().unwrap().to_str().unwrap().to_owned();

    let output = run(&format!("verify --dir {dir} --json"));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(output.failure(4).contains("repair"));
    let finding = report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .find(|finding| finding["severity"] == "corruption")
        .unwrap();
    assert_eq!((&finding["file"], &finding["position"]), (&name.as_str().into(), &position.into()));
    assert_eq!((&finding["first_seq_id"], &finding["last_seq_id"]), (&seq_id.into(), &seq_id.into()));
    let text = run(&format!("inspect {} --records", segment.display())).text();
    assert!(text.contains("record bytes [") && text.contains(r#"value: "default""#), "{text}");
    assert!(text.contains(&format!("{position}  CORRUPT record: SeqId {seq_id},")), "{text}");

    let before = files(&tmp.path("log"));
    let plan = run(&format!("repair --dir {dir} --json"));
    assert_eq!(plan.code, Some(4));
    let plan: Value = serde_json::from_slice(&plan.stdout).unwrap();
    assert_eq!(files(&tmp.path("log")), before, "a dry run must not modify the log");

    let summary = run(&format!("repair --dir {dir} --yes --json")).json();
    assert_eq!((&plan["actions"], &plan["lost"]), (&summary["actions"], &summary["lost"]));
    assert_eq!((&summary["lost_records"], &summary["done"]), (&1.into(), &true.into()));
    let quarantined = summary["quarantined"][0].as_str().unwrap();
    let original = &before[&name];
    assert_eq!(fs::read(tmp.path("log").join(quarantined)).unwrap(), *original);
    // The saved copy can be inspected too.
    assert!(run(&format!("inspect {dir}/{quarantined}")).text().contains("CORRUPT record"));

    assert_eq!(run(&format!("verify --dir {dir} --json")).json()["records"], 59);
    let mut remaining = numbered_ids(0..60);
    remaining.remove((seq_id - seq_ids(&run(&format!("cat {dir} --limit 1")).success())[0]) as usize);
    assert_eq!(log_ids(&dir), remaining);
}

#[test]
fn inspect_supports_every_file_type() {
    let tmp = TestDir::new();
    let (dir, _) = create_log(&tmp);
    let mut kinds = Vec::new();
    for entry in fs::read_dir(tmp.path("log")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(!run(&format!("inspect {dir}/{name}")).text().is_empty(), "{name}");
        let items = json_lines(&run(&format!("inspect {dir}/{name} --json")).success());
        kinds.extend(items.iter().map(|line| line["type"].as_str().unwrap().to_owned()));
    }
    for kind in
        ["segment", "frame", "control", "checkpoint", "checkpoint_stream", "index", "index_stream", "other"]
    {
        assert!(kinds.iter().any(|actual| actual == kind), "{kind} in {kinds:?}");
    }
}

#[test]
fn non_log_paths_are_rejected() {
    let tmp = TestDir::new();
    let (dir, _) = create_log(&tmp);
    fs::create_dir(tmp.path("other")).unwrap();
    for command in ["verify", "repair"] {
        run(&format!("{command} --dir {}", tmp.arg("nothing"))).failure(6);
        tmp.file("other/notes.txt", b"mine");
        run(&format!("{command} --dir {}", tmp.arg("other"))).failure(6);
    }
    run(&format!("inspect {}", tmp.arg("nothing"))).failure(1);
    run(&format!("inspect {dir}")).failure(2);
}

#[test]
fn target_of_an_unfinished_migration_fails_verification() {
    let tmp = TestDir::new();
    let (dir, (stream, key)) = (tmp.arg("log"), stratalog::backend::INCOMPLETE);
    let log = log_from_one(&dir);
    log.collection(stream).set_attribute(key, "unfinished migration").unwrap();
    log.close().unwrap();
    run(&format!("verify {dir}")).fails_with(1, "unfinished migration");
}
