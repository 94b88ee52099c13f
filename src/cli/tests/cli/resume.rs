//! `ingest --resume` after failures, signals, purges and restores.

use std::io::Write;

use serde_json::Value;

use crate::support::*;

fn collection_ids(dir: &str, collection: &str) -> Vec<String> {
    ids(&run(&format!("cat --dir {dir} --collection {collection}")).success())
}

/// A running ingest must not overwrite the state file of a new log created at its old path.
#[test]
fn state_file_follows_renamed_directory() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let mut ingest = start(&format!("ingest - --dir {dir} --batch 1"));
    let mut stdin = ingest.stdin.take().unwrap();
    stdin.write_all(&numbered(0..5)).unwrap();
    eventually("the ingest starts", || tmp.path("log/ingest.resume").exists());
    eventually("all records are visible", || ids(&run(&format!("cat {dir}")).stdout).len() == 5);
    std::fs::rename(tmp.path("log"), tmp.path("moved")).unwrap();
    run_with(&format!("ingest --dir {dir}"), &numbered(0..3)).success();
    let before = files(&tmp.path("log"));
    stdin.write_all(&numbered(5..9)).unwrap();
    drop(stdin);
    assert!(ingest.wait().unwrap().success());
    assert_eq!(files(&tmp.path("log")), before);
    let moved = tmp.arg("moved");
    let summary = run_with(&format!("ingest - --dir {moved} --resume --json"), &numbered(0..10)).json();
    assert_eq!((&summary["skipped_records"], &summary["records"]), (&9.into(), &1.into()));
    assert_intact(&moved);
}

#[test]
fn resume_after_purge_delete_or_cursor_move_writes_no_duplicates() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let invalid = [numbered(0..20), b"?\n".to_vec()].concat();
    for change in [
        "purge --collection default --to 20",
        "delete --collection default --yes",
        "cursors --collection default --advance c --to 7",
    ] {
        let _ = std::fs::remove_dir_all(&dir);
        let file = tmp.file("input", &invalid);
        run(&format!("ingest {file} --dir {dir} --batch 5")).failure(3);
        run(&format!("{change} --dir {dir}")).success();
        tmp.file("input", &numbered(0..30));
        let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
        assert_eq!((&summary["skipped_records"], &summary["records"]), (&20.into(), &10.into()), "{change}");
        // Repeat the change after the ingest has completed, then extend the input.
        run(&format!("{change} --dir {dir}")).success();
        tmp.file("input", &numbered(0..33));
        let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
        assert_eq!((&summary["skipped_records"], &summary["records"]), (&30.into(), &3.into()), "{change}");
        let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
        assert_eq!((&summary["skipped_records"], &summary["records"]), (&33.into(), &0.into()), "{change}");
    }
}

#[test]
fn checksum_detects_changes_to_purged_input() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let file = tmp.file("input", &[numbered(0..20), b"?\n".to_vec()].concat());
    run(&format!("ingest {file} --dir {dir} --batch 5")).failure(3);
    run(&format!("purge --dir {dir} --collection default --to 20")).success();
    tmp.file("input", &[numbered(0..7), numbered(107..140)].concat());
    run(&format!("ingest {file} --dir {dir} --resume")).fails_with(3, "checksum mismatch");
    assert!(collection_ids(&dir, "default").is_empty());
    // Other inputs are unaffected, and the suggested flag works.
    run_with(&format!("ingest --dir {dir} --collection other"), &numbered(0..3)).success();
    run(&format!("ingest {file} --dir {dir} --forget-interrupted")).success();
    assert_eq!(collection_ids(&dir, "default").len(), 40);
}

#[test]
fn resume_continues_from_older_copy_of_log() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let file = tmp.file("input", &numbered(0..20));
    run(&format!("ingest {file} --dir {dir}")).success();
    copy_dir(&tmp.path("log"), &tmp.path("copy"));
    tmp.file("input", &numbered(0..50));
    run(&format!("ingest {file} --dir {dir} --resume")).success();
    // Restore the older copy but keep the newer state file.
    let state = std::fs::read(tmp.path("log").join("ingest.resume")).unwrap();
    copy_dir(&tmp.path("copy"), &tmp.path("log"));
    std::fs::write(tmp.path("log").join("ingest.resume"), &state).unwrap();
    let output = run(&format!("ingest {file} --dir {dir} --resume"));
    assert!(output.stderr.contains("restored from an older copy"), "{}", output.stderr);
    output.success();
    assert_eq!(collection_ids(&dir, "default"), numbered_ids(0..50));
    // A recreated log ignores the old state file.
    std::fs::remove_dir_all(&dir).unwrap();
    run_with(&format!("ingest --dir {dir} --collection other"), &numbered(0..1)).success();
    std::fs::write(tmp.path("log").join("ingest.resume"), &state).unwrap();
    let output = run(&format!("ingest {file} --dir {dir} --resume"));
    assert!(output.stderr.contains("belongs to a different log"), "{}", output.stderr);
    output.success();
    assert_eq!(collection_ids(&dir, "default"), numbered_ids(0..50));
}

#[test]
fn signal_commits_lines_read_from_pipe() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    for name in ["INT", "TERM"] {
        let _ = std::fs::remove_dir_all(&dir);
        let mut ingest = start(&format!("ingest --dir {dir} --linger 3600s"));
        let mut stdin = ingest.stdin.take().unwrap();
        // The input ends with a partial line.
        stdin.write_all(&[numbered(0..250), b"{\"id\":\"r250".to_vec()].concat()).unwrap();
        eventually("two batches are committed", || {
            let output = run(&format!("stat --dir {dir} --json"));
            output.code == Some(0) && output.json()["committed"].as_u64().unwrap() >= 200
        });
        // Give the command time to drain the pipe, since it commits only what it has read.
        std::thread::sleep(std::time::Duration::from_millis(100));
        signal(&ingest, name);
        let output: CliOutput = ingest.wait_with_output().unwrap().into();
        let records = collection_ids(&dir, "default").len() as u32;
        assert!(records >= 200, "{records}");
        assert_eq!(collection_ids(&dir, "default"), numbered_ids(0..records));
        let stderr = output.failure(130);
        assert!(stderr.contains(&format!("after ingesting {records} records")), "{stderr}");
        assert!(stderr.contains("--resume"), "{stderr}");
        // The log was closed.
        assert!(run(&format!("recover --dir {dir}")).text().contains("closed cleanly"));
        // The pipe can either replay from the start or continue with new records.
        run_with(&format!("ingest --dir {dir} --resume"), &numbered(0..300)).success();
        assert_eq!(collection_ids(&dir, "default"), numbered_ids(0..300));
        run_with(&format!("ingest --dir {dir}"), &numbered(300..310)).success();
        assert_eq!(collection_ids(&dir, "default"), numbered_ids(0..310));
        drop(stdin);
    }
}

#[test]
fn file_ingest_resumes_after_signal() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let file = tmp.file("input", &bulk_records(1000));
    let command = format!("ingest {file} --dir {dir} --batch 1");
    let mut ingest = start(&command);
    eventually("some records are committed", || {
        let output = run(&format!("stat --dir {dir} --json"));
        output.code == Some(0) && output.json()["committed"].as_u64().unwrap() >= 10
    });
    signal(&ingest, "TERM");
    // The ingest may finish before the signal arrives.
    if ingest.wait().unwrap().code() == Some(130) {
        run(&command).failure(2);
    }
    run(&format!("ingest {file} --dir {dir} --resume")).success();
    assert_eq!(log_ids(&dir).len(), 1000);
}

#[test]
fn changed_line_is_reported_when_another_collection_is_purged() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let record = |n: u32, id: u32| line(id, Some(if n.is_multiple_of(3) { "x" } else { "y" }));
    let input = |changed: Option<u32>, end: u32| -> Vec<u8> {
        let id = |n| if changed == Some(n) { n + 500 } else { n };
        (0..end).flat_map(|n| record(n, id(n)).into_bytes()).collect()
    };
    let file = tmp.file("input", &[input(None, 20), b"?\n".to_vec()].concat());
    run(&format!("ingest {file} --dir {dir} --batch 5")).failure(3);
    run(&format!("purge --dir {dir} --collection x --to 20")).success();
    run(&format!("cursors --dir {dir} --collection y --advance c --to 7")).success();
    tmp.file("input", &input(Some(13), 25));
    run(&format!("ingest {file} --dir {dir} --resume"))
        .fails_with(3, "input:14: record differs from SeqId 14");
    // Only the checksum can detect a change in the purged collection.
    tmp.file("input", &input(Some(12), 25));
    run(&format!("ingest {file} --dir {dir} --resume")).fails_with(3, "checksum");
    tmp.file("input", &input(None, 25));
    let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
    assert_eq!((&summary["skipped_records"], &summary["records"]), (&20.into(), &5.into()));
}

#[test]
fn resume_rejects_added_input_that_was_already_ingested() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let [first, second, third] = [1, 2, 3].map(|n| tmp.file(&format!("part-{n}"), &numbered(n..n + 1)));
    let ingest = |parts: &str| run(&format!("ingest --dir {dir} --resume {parts}"));
    ingest(&first).success();
    ingest(&second).success();
    ingest(&format!("{first} {second}")).fails_with(2, "part-2, but this one has");
    ingest(&format!("{first} {third}")).success();
    assert_eq!(log_ids(&dir), numbered_ids(1..4));
}

/// The maximum size of the state file.
const MAX_STATE_BYTES: usize = 16 << 20;

/// Creates a log whose state file has the maximum size, with every run's `complete` flag as given.
fn with_full_state(tmp: &TestDir, complete: bool) -> String {
    let dir = tmp.arg("log");
    run(&format!("ingest --dir {dir} {}", tmp.file("first", &numbered(0..1)))).success();
    let path = tmp.path("log/ingest.resume");
    let mut state: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    let template = state["runs"][0].clone();
    let new_run = |n: usize| {
        let mut run = template.clone();
        run["producer"] = format!("00000000-0000-0000-0000-{n:012}").into();
        run["inputs"][0]["name"] = format!("input-{n}").into();
        run["complete"] = complete.into();
        run
    };
    state["runs"] = (0..31).map(new_run).collect();
    // Pad the oldest run's input name to fill the file.
    let text = state.to_string();
    let text = text.replace("input-0", &format!("input-0{}", "x".repeat(MAX_STATE_BYTES - text.len())));
    assert_eq!(text.len(), MAX_STATE_BYTES);
    std::fs::write(path, text).unwrap();
    dir
}

#[test]
fn full_state_file_evicts_oldest_completed_runs() {
    let tmp = TestDir::new();
    let dir = with_full_state(&tmp, true);
    for n in 1..4 {
        let file = tmp.file(&n.to_string(), &numbered(n..n + 1));
        run(&format!("ingest --dir {dir} {file}")).success();
        run(&format!("ingest --dir {dir} {file} --resume")).success();
    }
    assert_eq!(log_ids(&dir), numbered_ids(0..4));
    let state = std::fs::read_to_string(tmp.path("log/ingest.resume")).unwrap();
    assert_eq!((state.contains("input-0"), state.matches("input-").count()), (false, 30));
}

#[test]
fn full_state_file_never_evicts_interrupted_runs() {
    let tmp = TestDir::new();
    let dir = with_full_state(&tmp, false);
    let before = std::fs::read(tmp.path("log/ingest.resume")).unwrap();
    let file = tmp.file("next", &numbered(1..2));
    run(&format!("ingest --dir {dir} {file}")).fails_with(1, "ingest.resume");
    assert!(std::fs::read(tmp.path("log/ingest.resume")).unwrap() == before);
    assert_eq!(log_ids(&dir), numbered_ids(0..1));
}

#[test]
fn resume_of_completed_ingest_is_idempotent() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let all = || log_ids(&dir);
    let file = tmp.file("input", &numbered(0..20));
    run(&format!("ingest {file} --dir {dir}")).success();
    let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
    assert_eq!((&summary["skipped_records"], &summary["records"]), (&20.into(), &0.into()));

    // Lines added to the input are appended.
    tmp.file("input", &numbered(0..30));
    run(&format!("ingest {file} --dir {dir} --resume")).success();
    assert_eq!(all(), numbered_ids(0..30));

    // Entirely new content starts a new ingest.
    tmp.file("input", &numbered(30..40));
    let output = run(&format!("ingest {file} --dir {dir} --resume"));
    assert!(output.stderr.contains("input was replaced"), "{}", output.stderr);
    output.success();
    assert_eq!(all(), numbered_ids(0..40));

    // Partially changed content is ambiguous and is rejected.
    tmp.file("input", &[numbered(30..35), numbered(50..60)].concat());
    run(&format!("ingest {file} --dir {dir} --resume")).fails_with(3, "input:6");

    // Records from other writers do not affect resuming.
    let log = stratalog::Log::open(tmp.path("log")).unwrap();
    log.append(stratalog::StreamId::from_u128(5), &stratalog::Batch::one(b"other writer")).unwrap();
    log.close().unwrap();
    tmp.file("input", &numbered(30..41));
    run(&format!("ingest {file} --dir {dir} --resume")).success();
    run(&format!("ingest {file} --dir {dir} --resume")).success();
    let count = || ids(&run(&format!("cat --dir {dir} --collection default")).success()).len();
    assert_eq!(count(), 41);

    // Without `--resume`, the same input is appended again.
    run_with(&format!("ingest --dir {dir}"), &numbered(40..45)).success();
    run_with(&format!("ingest --dir {dir}"), &numbered(40..45)).success();
    assert_eq!(count(), 51);
    run_with(&format!("ingest --dir {dir} --resume"), &numbered(40..45)).success();
    assert_eq!(count(), 51);
    // Ingesting other inputs does not discard the file's progress.
    run(&format!("ingest {file} --dir {dir} --resume")).success();
    assert_eq!(count(), 51);
}

#[test]
fn resume_reports_first_changed_line() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let interrupted = [numbered(0..20), b"?".to_vec()].concat();
    let file = tmp.file("input", &interrupted);
    run(&format!("ingest {file} --dir {dir} --batch 5")).failure(3);

    let stderr = run(&format!("ingest {file} --dir {dir}")).failure(2);
    assert!(stderr.contains("was interrupted") && stderr.contains("--forget-interrupted"), "{stderr}");
    run(&format!("ingest - --dir {dir} --resume")).fails_with(2, "had the inputs");
    run(&format!("ingest {file} --dir {dir} --resume --collection other")).fails_with(2, "--collection none");

    tmp.file("input", &[numbered(0..7), numbered(107..140)].concat());
    run(&format!("ingest {file} --dir {dir} --resume")).fails_with(3, "input:8: record differs from SeqId 8");

    let moved: String = (0..20).map(|n| line(n, (n == 12).then_some("other"))).collect();
    tmp.file("input", moved.as_bytes());
    run(&format!("ingest {file} --dir {dir} --resume"))
        .fails_with(3, "input:13: expected a record of collection");

    tmp.file("input", &numbered(0..9));
    run(&format!("ingest {file} --dir {dir} --resume")).fails_with(3, "the input ends after 9 records");

    // None of these runs has written anything.
    assert_eq!(log_ids(&dir), numbered_ids(0..20));
    tmp.file("input", &numbered(0..50));
    let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
    assert_eq!((&summary["skipped_records"], &summary["records"]), (&20.into(), &30.into()));
    assert_eq!(log_ids(&dir), numbered_ids(0..50));
}

#[test]
fn resume_ignores_records_from_other_writers() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let file = tmp.file("input", &[numbered(0..10), b"?".to_vec()].concat());
    run(&format!("ingest {file} --dir {dir} --batch 5")).failure(3);
    {
        let log = stratalog::Log::open(tmp.path("log")).unwrap();
        log.append(stratalog::StreamId::from_u128(5), &stratalog::Batch::one(b"other writer")).unwrap();
        log.close().unwrap();
    }
    tmp.file("input", &numbered(0..30));
    run(&format!("ingest {file} --dir {dir} --resume")).success();
    let records = run(&format!("cat --dir {dir} --collection default")).success();
    assert_eq!(ids(&records), numbered_ids(0..30));
}

#[test]
fn resume_ingests_added_inputs() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let count = || log_ids(&dir).len();
    let [a, b, c] =
        [("a", 0..10), ("b", 10..20), ("c", 20..30)].map(|(name, range)| tmp.file(name, &numbered(range)));
    run(&format!("ingest {a} --dir {dir} --resume")).success();
    run(&format!("ingest {a} {b} --dir {dir} --resume")).success();
    run(&format!("ingest {a} {b} --dir {dir} --resume")).success();
    assert_eq!(count(), 20);
    // Input lists that merely overlap are rejected.
    for inputs in [a.clone(), format!("{b} {c}"), format!("{c} {a}")] {
        run(&format!("ingest {inputs} --dir {dir} --resume"))
            .fails_with(2, "the completed ingest had the inputs");
    }
    run(&format!("ingest {c} --dir {dir} --resume")).success();
    run(&format!("ingest {a} --dir {dir} --collection other --resume")).success();
    assert_eq!(count(), 40);
    // An interrupted ingest is still detected when more inputs are added.
    let d = tmp.file("d", b"?");
    run(&format!("ingest {a} {b} {d} --dir {dir} --resume --batch 5")).failure(3);
    tmp.file("b", &[numbered(10..20), numbered(50..55), b"?".to_vec()].concat());
    run(&format!("ingest {a} {b} --dir {dir} --resume --batch 5")).failure(3);
    run(&format!("ingest {a} {b} {d} --dir {dir}")).failure(2);
    tmp.file("d", &numbered(30..40));
    tmp.file("b", &[numbered(10..20), numbered(50..55)].concat());
    run(&format!("ingest {a} {b} {d} --dir {dir} --forget-interrupted --collection again")).success();
    run(&format!("ingest {a} {b} {d} --dir {dir} --resume")).success();
    assert_eq!(count(), 40 + 5 + 35 + 10);
}

#[test]
fn resume_without_previous_run_starts_new_ingest() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let output = run_with(&format!("ingest --dir {dir} --resume"), &numbered(0..3));
    assert!(output.stderr.contains("nothing to resume"), "{}", output.stderr);
    output.success();
}

/// A migration copies the records, but not the state file.
#[test]
fn resume_without_state_does_not_repeat_records() {
    let tmp = TestDir::new();
    let (dir, file) = (tmp.arg("log"), tmp.file("input", &numbered(0..3)));
    run(&format!("ingest {file} --dir {dir}")).success();
    std::fs::remove_file(tmp.path("log/ingest.resume")).unwrap();
    run(&format!("ingest {file} --dir {dir} --resume")).fails_with(2, "no record of an ingest");
    assert_eq!(log_ids(&dir), numbered_ids(0..3));
    // An input that starts where the collection ends repeats nothing.
    let log = stratalog::Log::open(&dir).unwrap();
    log.continue_stream_at(stratalog::StreamId::named("c"), stratalog::LogOffset(9)).unwrap();
    log.close().unwrap();
    drop(log);
    run(&format!("ingest {file} --dir {dir} --collection c --first-log-offset 9 --resume")).success();
}

#[test]
fn invalid_state_file_can_be_discarded() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..3)).success();
    for (state, code) in [
        ("", 1),
        ("{}", 1),
        ("\0\0\0\0", 1),
        (r#"{"version":9,"committed":0,"inputs":[],"collection":null}"#, 6),
        (r#"{"version":1,"committed":0,"complete":null,"inputs":[],"collection":null}"#, 6),
    ] {
        tmp.file("log/ingest.resume", state.as_bytes());
        run_with(&format!("ingest --dir {dir} --resume"), &numbered(3..5)).failure(code);
    }
    run_with(&format!("ingest --dir {dir} --forget-interrupted"), &numbered(3..5)).success();
    assert_eq!(log_ids(&dir), numbered_ids(0..5));
}

#[test]
fn resume_rejects_renamed_input() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let [a, b, c] =
        [("a", 0..5), ("b", 5..10), ("c", 20..25)].map(|(name, ids)| tmp.file(name, &numbered(ids)));
    let invalid = tmp.file("invalid", &[numbered(10..15), b"?".to_vec()].concat());
    run(&format!("ingest --dir {dir} {a} {b}")).success();
    run_with(&format!("ingest --dir {dir} --resume"), &numbered(0..10)).fails_with(2, "same record");
    run(&format!("ingest --dir {dir} {invalid} --batch 5")).failure(3);
    let copy = tmp.file("b.gz", &gzip(&numbered(5..10)));
    let fixed = tmp.file("fixed", &numbered(10..20));
    for inputs in [tmp.arg("./a"), format!("{c} {copy}"), format!("{a} {b} {copy}"), copy, fixed] {
        run(&format!("ingest --dir {dir} --resume {inputs}")).fails_with(2, "same record");
    }
    assert_eq!(log_ids(&dir), numbered_ids(0..15));
}
