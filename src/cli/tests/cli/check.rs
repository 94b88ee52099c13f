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
    // Skip the header, the table and the producer sequence.
    let table = 64 + 8 * lengths.len() as u64 + 40;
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
    let output = run(&format!("repair {dir} --to {}", tmp.arg("new")));
    assert_eq!(output.stderr, "");
    assert!(output.text().ends_with("no records were lost\n"));
    assert_eq!(files(&tmp.path("log")), before);
}

#[test]
fn repair_that_could_undo_a_deletion_warns() {
    let tmp = TestDir::new();
    let (dir, segment) = create_log(&tmp);
    for name in files(&tmp.path("log")).keys().filter(|name| name.starts_with("checkpoint")) {
        fs::remove_file(tmp.path("log").join(name)).unwrap();
    }
    // The first frame holds the collection's name, but without its header it could have been anything.
    let mut bytes = fs::read(&segment).unwrap();
    bytes[4_096..4_160].fill(1);
    fs::write(segment, bytes).unwrap();
    for (new, flag) in [("text", ""), ("json", " --json")] {
        let output = run(&format!("repair {dir} --to {}{flag}", tmp.arg(new)));
        assert!(output.stderr.starts_with("WARNING: a deletion or purge may"), "{}", output.stderr);
        assert!(output.text().contains(if flag.is_empty() { "may be lost" } else { "readable again" }));
        run(&format!("verify {}", tmp.arg(new))).success();
    }
}

#[test]
#[cfg(feature = "remote")]
fn advice_for_migrating_a_gap_keeps_every_intact_record() {
    let tmp = TestDir::new();
    let (dir, segment) = create_log(&tmp);
    let repaired = tmp.arg("repaired");
    corrupt_record(&segment);
    run(&format!("repair {dir} --to {repaired}"));
    let intact = log_ids(&repaired);
    assert_eq!(intact.len(), 59);
    let migrate = |to| servicekit::migrate::run(&repaired, &tmp.arg(to), false, |_, _| ());
    let error = migrate("failed").unwrap_err().to_string().replace("SOURCE", &repaired);
    let commands = error.split('`').nth(1).unwrap().replace("stratalog ", "");
    let (cat, ingest) = commands.split_once(" | ").unwrap();
    run_with(ingest, &run(cat).success()).success();
    run(&format!("delete --dir {repaired} --collection default --yes")).success();
    migrate("migrated").unwrap();
    assert_eq!(log_ids(&tmp.arg("migrated")), intact);
}

#[test]
fn corruption_is_located_and_repaired_into_a_new_directory() {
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
    assert_eq!(run(&format!("repair {dir}")).code, Some(2));
    run(&format!("repair {dir} --to {dir}")).fails_with(2, "new or empty");
    run(&format!("repair {dir} --to {dir}/new/log")).fails_with(2, "outside the damaged log");
    let text = run(&format!("repair {dir} --to {}", tmp.arg("text"))).text();
    assert!(
        text.contains("collection default:\n  lost offset 9\n") && text.ends_with("lost 1 record\n"),
        "{text}"
    );
    let damaged = dir;
    let dir = tmp.arg("new");
    let summary = run(&format!("repair {damaged} --to {dir} --json")).json();
    assert_eq!((&summary["lost_records"], &summary["warning"]), (&1.into(), &Value::Null));
    assert_eq!(summary["streams"][0]["name"], "default");
    assert_eq!(summary["streams"][0]["lost_offsets"], serde_json::json!([{ "first": 9, "last": 9 }]));
    assert_eq!(files(&tmp.path("log")), before, "a repair must not modify the log");

    assert_eq!(run(&format!("verify --dir {dir} --json")).json()["records"], 59);
    let mut remaining = numbered_ids(0..60);
    remaining.remove((seq_id - seq_ids(&run(&format!("cat {dir} --limit 1")).success())[0]) as usize);
    assert_eq!(log_ids(&dir), remaining);
    let check_counts = |log: &str| {
        let stream = &run(&format!("stat {log} --collections --json")).json()["collection_list"][0];
        assert_eq!((&stream["records"], &stream["live_records"]), (&60.into(), &59.into()));
    };
    check_counts(&dir);
    #[cfg(feature = "remote")]
    check_counts(&servicekit::Service::start(&tmp.path("new")).url);

    let text = run(&format!("repair {dir} --to {}", tmp.arg("again"))).text();
    assert!(
        text.contains("  had already lost offset 9\n") && text.ends_with("no records were lost\n"),
        "{text}"
    );
}

#[test]
fn load_that_lost_records_is_refused_after_a_repair() {
    // Without checkpoints, the first block has the only copy of the load's origin.
    for (block, has_checkpoints) in [(3, true), (1, false)] {
        let tmp = TestDir::new();
        let dir = tmp.arg("log");
        let new = tmp.arg("new");
        let input = numbered(0..500);
        run_with(&format!("ingest --dir {dir} --batch 25 --load-id a"), &input).success();
        let segment = tmp.path("log/00000000000000000001.segment");
        let mut bytes = fs::read(&segment).unwrap();
        bytes[block * 4096..][..4096].fill(0);
        fs::write(segment, bytes).unwrap();
        if !has_checkpoints {
            (0..2).for_each(|n| _ = fs::remove_file(tmp.path(&format!("log/checkpoint-{n}"))));
        }
        let report = run(&format!("repair {dir} --to {new}")).text();
        let (before, _) = report.split_once(" (an `ingest` load) may have lost a batch").unwrap();
        let producer = before.lines().last().unwrap();
        run_with(&format!("ingest --dir {new} --batch 25 --load-id a"), &input)
            .fails_with(2, &format!("lost records of load a ({producer})"));
    }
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
    for command in ["verify", &format!("repair --to {}", tmp.arg("new"))] {
        run(&format!("{command} --dir {}", tmp.arg("nothing"))).failure(6);
        tmp.file("other/notes.txt", b"mine");
        run(&format!("{command} --dir {}", tmp.arg("other"))).failure(6);
    }
    assert!(!tmp.path("new").exists());
    run(&format!("inspect {}", tmp.arg("nothing"))).failure(1);
    run(&format!("inspect {dir}")).failure(2);
}

#[test]
fn target_of_an_unfinished_migration_fails_verification() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let (stream, key) = stratalog::internal::INCOMPLETE;
    let log = log_from_one(&dir);
    log.collection(stream).set_attribute(key, "unfinished migration").unwrap();
    log.close().unwrap();
    run(&format!("verify {dir}")).fails_with(1, "unfinished migration");
}
