//! `ingest --resume` after failures, signals, purges and restores.

use std::io::{Read, Write};

use crate::support::*;

fn collection_ids(dir: &str, collection: &str) -> Vec<String> {
    ids(&run(&format!("cat {dir} --collection {collection}")).success())
}

/// Resumes a load and returns the numbers of skipped and appended records.
#[track_caller]
fn resume(arguments: &str, input: &[u8]) -> [u64; 2] {
    let summary = run_with(&format!("ingest --resume --json {arguments}"), input).json();
    ["skipped_records", "records"].map(|name| summary[name].as_u64().unwrap())
}

/// Runs the checks that `remote` runs on the other backends.
#[test]
fn checks_pass_on_directory() {
    for check in [
        load_is_recognized_by_content,
        changed_input_is_rejected,
        overlapping_loads_are_rejected,
        fork_does_not_repeat_an_inherited_load,
    ] {
        check(&TestDir::new().arg("log"));
    }
}

#[test]
fn reloading_a_deleted_collection_is_explained() {
    let log = TestDir::new();
    let log = log.arg("log");
    let ingest = |flags: &str| run_with(&format!("ingest --log {log} {flags}"), &numbered(0..3));
    ingest("").success();
    run(&format!("delete {log} --collection default --yes")).success();
    ingest("").fails_with(2, "--resume does not bring its records back");
    assert!(ingest("--resume").stderr.contains("--resume does not bring its records back"));
    assert!(collection_ids(&log, "default").is_empty());
    ingest("--load-id again").success();
    assert_eq!(collection_ids(&log, "default").len(), 3);
}

pub(crate) fn load_is_recognized_by_content(log: &str) {
    let tmp = TestDir::new();
    let file = tmp.file("input", &[numbered(0..20), b"?".to_vec()].concat());
    run(&format!("ingest {file} --log {log} --batch 5")).failure(3);
    let renamed = tmp.file("renamed.gz", &gzip(&numbered(0..23)));
    run(&format!("ingest {renamed} --log {log}")).fails_with(2, "20 records so far");
    assert_eq!(resume(&format!("{renamed} --log {log} --batch 7"), b""), [20, 3]);
    let reformatted = String::from_utf8(numbered(0..26)).unwrap().replace(':', ": ").replace('\n', "\r\n\n");
    assert_eq!(resume(&format!("--log {log} --collection default"), reformatted.as_bytes()), [23, 3]);
    let [head, tail] = [("head", 0..9), ("tail", 9..30)].map(|(name, ids)| tmp.file(name, &numbered(ids)));
    assert_eq!(resume(&format!("{head} {tail} --log {log} --batch 3"), b""), [26, 4]);
    assert_eq!(resume(&format!("--log {log}"), &numbered(0..30)), [30, 0]);
    assert_eq!(log_ids(log), numbered_ids(0..30));

    // A fork has the records, but not the load.
    run(&format!("fork --log {log} --collection default --to fork")).success();
    run(&format!("ingest {head} --log {log} --collection fork --resume")).fails_with(2, "no earlier load");
    // Resuming does not bring back deleted records, but a new load does.
    run(&format!("delete --log {log} --collection default --yes")).success();
    assert_eq!(resume(&format!("{head} {tail} --log {log}"), b""), [30, 0]);
    run(&format!("ingest {head} --log {log} --load-id again")).success();
    assert_eq!(resume(&format!("{head} {tail} --log {log} --load-id again"), b""), [9, 21]);
    assert_eq!(collection_ids(log, "default"), numbered_ids(0..30));
}

pub(crate) fn changed_input_is_rejected(log: &str) {
    let ingest = |flags: &str, input: &[u8]| run_with(&format!("ingest --log {log} {flags}"), input);
    ingest("--collection a", &numbered(0..20)).success();
    let same_start = [numbered(0..7), numbered(107..140)].concat();
    ingest("--collection a", &same_start).fails_with(2, "--load-id");
    ingest("--collection a --resume", &same_start).fails_with(3, "checksum mismatch");
    ingest("--collection a --resume", &numbered(0..9)).fails_with(3, "the input ends after 9 records");
    ingest("--collection a --resume", &numbered(1..20)).fails_with(2, "no earlier load");
    ingest("--collection a --resume --load-id new", &numbered(0..20)).fails_with(2, "no earlier load");
    ingest("--resume", &numbered(0..20)).fails_with(2, "no earlier load");
    let moved: String = (0..20).map(|n| line(n, Some(if n == 12 { "b" } else { "a" }))).collect();
    ingest("--resume", moved.as_bytes()).fails_with(3, "checksum mismatch");
    assert_eq!(log_ids(log), numbered_ids(0..20));
    assert_eq!(resume(&format!("--log {log} --collection b"), &numbered(0..20)), [0, 20]);
}

pub(crate) fn overlapping_loads_are_rejected(log: &str) {
    let tmp = TestDir::new();
    let [a, b, c, d] = [0, 5, 10, 15].map(|n| tmp.file(&n.to_string(), &numbered(n..n + 5)));
    let ingest = |arguments: String| run(&format!("ingest --log {log} {arguments}"));
    ingest(a.clone()).success();
    ingest(b.clone()).success();
    ingest(format!("{a} {b} --resume")).fails_with(2, "already loaded");
    run_with(&format!("ingest --log {log} --resume"), &numbered(0..10)).fails_with(2, "already loaded");
    ingest(format!("{a} {c} {b} --resume")).fails_with(2, "already loaded");
    ingest(format!("{a} {c} {c} --resume")).fails_with(2, "already loaded");
    ingest(format!("{a} {c} {a} --resume")).fails_with(2, "already loaded");
    ingest(format!("{c} {a} --resume")).fails_with(3, "checksum mismatch");
    ingest(format!("{d} {b}")).fails_with(2, "already loaded");
    assert_eq!(log_ids(log), numbered_ids(0..20));

    // An input is also recognized if it was not the first of its load.
    ingest(c.clone()).fails_with(2, "already loaded");
    ingest(format!("{b} {c} --resume")).fails_with(2, "already loaded");
    // A load can end just after the first record of an input.
    let [e, f, g] = [20, 21, 22].map(|n| tmp.file(&n.to_string(), &numbered(n..n + 1)));
    assert_eq!(resume(&format!("--log {log} {d} {e} {f}"), b""), [5, 2]);
    assert_eq!(resume(&format!("--log {log} {d} {e} {f} {g}"), b""), [7, 1]);
    tmp.file("22", &numbered(22..30));
    assert_eq!(resume(&format!("--log {log} {d} {e} {f} {g}"), b""), [8, 7]);
    assert_eq!(resume(&format!("--log {log}"), &numbered(15..31)), [15, 1]);
    assert_eq!(log_ids(log), numbered_ids(0..31));
}

pub(crate) fn fork_does_not_repeat_an_inherited_load(log: &str) {
    let tmp = TestDir::new();
    let [a, b] = [0, 5].map(|n| tmp.file(&n.to_string(), &numbered(n..n + 5)));
    let ingest = |arguments: String| run(&format!("ingest --log {log} {arguments}"));
    ingest(a.clone()).success();
    run(&format!("fork --log {log} --collection default --to fork")).success();
    ingest(format!("{a} --collection fork")).fails_with(2, "is a fork");
    // The same holds for an input that is added to a load of another collection.
    let inherited = tmp.file("inherited", line(0, Some("fork")).as_bytes());
    ingest(format!("{a} {inherited} --resume")).fails_with(2, "is a fork");
    ingest(format!("{b} --collection fork --load-id new")).success();
    assert_eq!(resume(&format!("{b} --log {log} --collection fork --load-id new"), b""), [5, 0]);
    run(&format!("fork --log {log} --collection fork --to second")).success();
    ingest(format!("{b} --collection second --load-id new")).fails_with(2, "is a fork");
    ingest(format!("{a} --collection second")).fails_with(2, "is a fork");
    assert_eq!(collection_ids(log, "fork"), numbered_ids(0..10));

    let last = json_lines(&run(&format!("tail -n 1 {log} --collection fork")).success())[0]["seq_id"].clone();
    run(&format!("purge --log {log} --collection fork --to {last}")).success();
    ingest(format!("{a} --collection fork")).fails_with(2, "is a fork");
}

#[test]
fn resume_after_purge_delete_or_cursor_move_writes_no_duplicates() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let invalid = [numbered(0..20), b"?\n".to_vec()].concat();
    for change in [
        "purge --collection default --to 21",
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
    run(&format!("purge --dir {dir} --collection default --to 21")).success();
    tmp.file("input", &[numbered(0..7), numbered(107..140)].concat());
    run(&format!("ingest {file} --dir {dir} --resume")).fails_with(3, "checksum mismatch");
    assert!(collection_ids(&dir, "default").is_empty());
    // Other inputs are unaffected, and the suggested flag works.
    run_with(&format!("ingest --dir {dir} --collection other"), &numbered(0..3)).success();
    run(&format!("ingest {file} --dir {dir} --load-id new")).success();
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
    copy_dir(&tmp.path("copy"), &tmp.path("log"));
    assert_eq!(resume(&format!("{file} --dir {dir}"), b""), [20, 30]);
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
fn signal_stops_before_the_end_of_a_buffered_file() {
    let tmp = TestDir::new();
    // One read consumes the whole file, and its acknowledgments cannot all fit in the pipe.
    let file = tmp.file("input", &gzip(&b"{\"id\":\"\",\"operation\":\"ADD\"}\n".repeat(10_000)).repeat(20));
    assert!(std::fs::metadata(&file).unwrap().len() < 256 << 10);
    let dir = tmp.arg("log");
    let mut ingest =
        start(&format!("ingest {file} --dir {dir} --batch 1 --durability buffered --acks /dev/stdout"));
    ingest.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    signal(&ingest, "INT");
    let stderr = CliOutput::from(ingest.wait_with_output().unwrap()).failure(130);
    assert!(!stderr.contains("200,000 records"), "{stderr}");
}

#[test]
fn resume_ignores_records_from_other_writers() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let file = tmp.file("input", &[numbered(0..10), b"?".to_vec()].concat());
    run(&format!("ingest {file} --dir {dir} --batch 5")).failure(3);
    {
        let log = stratalog::Log::open(tmp.path("log")).unwrap();
        log.stream(stratalog::StreamId::from_u128(5)).append(stratalog::Batch::one(b"other writer")).unwrap();
        log.close().unwrap();
    }
    tmp.file("input", &numbered(0..30));
    run(&format!("ingest {file} --dir {dir} --resume")).success();
    let records = run(&format!("cat --dir {dir} --collection default")).success();
    assert_eq!(ids(&records), numbered_ids(0..30));
}

#[test]
fn resume_without_previous_run_starts_new_ingest() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let output = run_with(&format!("ingest --dir {dir} --resume"), &numbered(0..3));
    assert!(output.stderr.contains("nothing to resume"), "{}", output.stderr);
    output.success();
}

/// An attempt can end between setting the first offset and writing its first batch.
#[test]
fn resume_starts_at_first_log_offset() {
    let tmp = TestDir::new();
    let log = stratalog::Log::open(tmp.path("log")).unwrap();
    log.stream(stratalog::StreamId::named("c")).continue_at(stratalog::LogOffset(9)).unwrap();
    log.close().unwrap();
    drop(log);
    let arguments = format!("--dir {} --collection c --first-log-offset 9", tmp.arg("log"));
    assert_eq!(resume(&arguments, &numbered(0..3)), [0, 3]);
}
