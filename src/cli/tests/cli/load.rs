//! `ingest --load-id` after failures, signals, purges and migrations.

use std::io::{BufRead, BufReader, Read, Write};

use stratalog::{Log, LogOffset};

use crate::support::*;

fn collection_ids(dir: &str, collection: &str) -> Vec<String> {
    ids(&run(&format!("cat {dir} --collection {collection}")).success())
}

/// Runs a load and returns the numbers of skipped and appended records.
#[track_caller]
fn load(arguments: &str, input: &[u8]) -> [u64; 2] {
    let summary = run_with(&format!("ingest --json {arguments}"), input).json();
    ["skipped_records", "records"].map(|name| summary[name].as_u64().unwrap())
}

/// Runs the checks that `remote` runs on the service.
#[test]
fn checks_pass_on_directory() {
    for check in [plain_ingest_appends, load_skips_what_its_id_has_stored, changed_input_is_rejected] {
        check(&TestDir::new().arg("log"));
    }
}

pub(crate) fn plain_ingest_appends(log: &str) {
    let [first, second] = [(); 2].map(|()| {
        let output = run_with(&format!("ingest --log {log} --json"), &numbered(0..3));
        let id = load_id(&output.stderr).to_owned();
        assert_eq!(output.json()["load_id"], id);
        id
    });
    assert_eq!(load(&format!("--log {log} --load-id {first}"), &numbered(0..4)), [3, 1]);
    assert_eq!(load(&format!("--log {log} --load-id {second}"), &numbered(0..3)), [3, 0]);
    assert_eq!(log_ids(log), [0..3, 0..3, 3..4].map(numbered_ids).concat());
}

pub(crate) fn load_skips_what_its_id_has_stored(log: &str) {
    let tmp = TestDir::new();
    let target = format!("--log {log} --load-id a");
    // The first batch is invalid, and another load writes before the next attempt.
    run_with(&format!("ingest {target}"), b"?").failure(3);
    run_with(&format!("ingest --log {log} --collection other"), &numbered(0..1)).success();
    run_with(&format!("ingest {target} --batch 5"), &[numbered(0..20), b"?".to_vec()].concat()).failure(3);
    let compressed = tmp.file("input.gz", &gzip(&numbered(0..23)));
    assert_eq!(load(&format!("{compressed} {target} --batch 7"), b""), [20, 3]);
    let reformatted = String::from_utf8(numbered(0..26)).unwrap().replace(':', ": ").replace('\n', "\r\n\n");
    assert_eq!(load(&format!("{target} --collection default"), reformatted.as_bytes()), [23, 3]);
    let [head, tail] = [("head", 0..9), ("tail", 9..30)].map(|(name, ids)| tmp.file(name, &numbered(ids)));
    assert_eq!(load(&format!("{head} {tail} {target} --batch 3"), b""), [26, 4]);
    assert_eq!(collection_ids(log, "default"), numbered_ids(0..30));

    // Repeating the load does not bring deleted records back, and says so.
    run(&format!("delete --log {log} --collection default --yes")).success();
    let output = run_with(&format!("ingest {target}"), &numbered(0..32));
    assert!(output.stderr.contains("deleted or purged"), "{}", output.stderr);
    assert_eq!(collection_ids(log, "default"), numbered_ids(30..32));

    let mixed = |end: u32| (0..end).map(|n| line(n, Some(["x", "y"][n as usize % 2]))).collect::<String>();
    assert_eq!(load(&format!("--log {log} --load-id b"), mixed(5).as_bytes()), [0, 5]);
    assert_eq!(load(&format!("--log {log} --load-id b --batch 2"), mixed(8).as_bytes()), [5, 3]);
    assert_eq!(collection_ids(log, "y"), ["r1", "r3", "r5", "r7"]);
}

pub(crate) fn changed_input_is_rejected(log: &str) {
    let ingest =
        |flags: &str, input: &[u8]| run_with(&format!("ingest --log {log} --load-id a {flags}"), input);
    ingest("--collection a", &numbered(0..20)).success();
    for edited in [[numbered(0..7), numbered(107..140)].concat(), numbered(1..30)] {
        ingest("--collection a", &edited).fails_with(3, "checksum mismatch");
    }
    ingest("--collection a", &numbered(0..9)).fails_with(3, "it ends after 9 records");
    ingest("--collection a", b"").fails_with(3, "it ends after 0 records");
    ingest("--collection b", &numbered(0..20)).fails_with(3, "checksum mismatch");
    let moved: String = (0..20).map(|n| line(n, Some(if n == 12 { "b" } else { "a" }))).collect();
    ingest("", moved.as_bytes()).fails_with(3, "checksum mismatch");
    assert_eq!(log_ids(log), numbered_ids(0..20));
}

#[test]
#[cfg(feature = "remote")]
fn forgotten_load_is_refused() {
    for flags in ["", "--collection default"] {
        for name in ["", "--load-id a"] {
            let tmp = TestDir::new();
            let dir = tmp.arg("log");
            let migrated = tmp.arg("migrated");
            let output = run_with(&format!("ingest --log {dir} {flags} {name}"), &numbered(0..3));
            let repeat = |log: &str| {
                let command = format!("ingest --log {log} {flags} --load-id {}", load_id(&output.stderr));
                run_with(&command, &numbered(0..5)).fails_with(2, "may have forgotten");
            };
            servicekit::migrate::run(&dir, &migrated, false, |_, _| ()).unwrap();
            std::fs::remove_file(tmp.path("log").join(stratalog::internal::MIGRATED)).unwrap();
            let log = Log::open(&dir).unwrap();
            assert_eq!(log.admin().forget_producers(log.committed()).unwrap(), 1);
            log.close().unwrap();
            for log in [&dir, &migrated] {
                repeat(log);
                assert_eq!(log_ids(log), numbered_ids(0..3));
            }
            run(&format!("delete {dir} --collection default --yes")).success();
            repeat(&dir);
            assert!(log_ids(&dir).is_empty());
        }
    }
}

#[test]
fn load_that_was_killed_before_its_first_batch_can_be_repeated() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --log {dir} --collection a"), &numbered(0..1)).success();
    for flags in ["", "--collection a", "--collection b --first-log-offset 9"] {
        let mut ingest = start(&format!("ingest --log {dir} {flags}"));
        let note = BufReader::new(ingest.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
        ingest.kill().unwrap();
        ingest.wait().unwrap();
        if flags.ends_with('9') {
            // The load may have got this far.
            let log = Log::open(&dir).unwrap();
            log.stream("b").continue_at(LogOffset(9)).unwrap();
            log.close().unwrap();
        }
        let arguments = format!("--log {dir} {flags} --load-id {}", load_id(&note));
        assert_eq!(load(&arguments, line(1, Some("a")).as_bytes()), [0, 1]);
    }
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
        wait_until("two batches are committed", || {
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
        let repeat = format!("--load-id {}", load_id(&stderr));
        assert!(stderr.contains(&repeat), "{stderr}");
        // The log was closed.
        assert!(run(&format!("recover --dir {dir}")).text().contains("closed cleanly"));
        // The pipe can either replay from the start or continue with new records.
        run_with(&format!("ingest --dir {dir} {repeat}"), &numbered(0..300)).success();
        assert_eq!(collection_ids(&dir, "default"), numbered_ids(0..300));
        run_with(&format!("ingest --dir {dir}"), &numbered(300..310)).success();
        assert_eq!(collection_ids(&dir, "default"), numbered_ids(0..310));
        drop(stdin);
    }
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
