//! Killing an ingest preserves acknowledged records and batch atomicity, and leaves a usable log.

use std::io::Write;
use std::time::Duration;

use crate::support::*;

const BATCH: usize = 5;

fn acknowledged(tmp: &TestDir) -> u64 {
    let text = std::fs::read_to_string(tmp.path("acks")).unwrap_or_default();
    let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    lines.map(|line| line.parse::<u64>().unwrap()).max().unwrap_or(0)
}

#[test]
fn killed_ingest_keeps_acked_records_and_resumes_without_duplicates() {
    let tmp = TestDir::new();
    let input = tmp.file("input", &sample());
    let reference = tmp.arg("reference");
    run(&format!("ingest {input} --dir {reference} --load-id a")).success();
    let reference = strip_timestamps(&run(&format!("cat --dir {reference}")).success());
    for round in 0..2 {
        let dir = tmp.arg(&format!("log{round}"));
        let durability = ["sync", "buffered"][round % 2];
        let _ = std::fs::remove_file(tmp.path("acks"));
        let mut killed = 0;
        for attempt in 0..6 {
            let acks = tmp.arg("acks");
            let command = format!(
                "ingest {input} --dir {dir} --batch {BATCH} --producers 3 --durability {durability} --acks \
                 {acks} --load-id a"
            );
            let mut child = start(&command);
            std::thread::sleep(Duration::from_micros(fastrand::u64(..80_000)));
            let _ = child.kill();
            let status = child.wait().unwrap();
            if status.success() {
                break;
            }
            killed += 1;
            let acked = acknowledged(&tmp);
            if tmp.path(&format!("log{round}")).is_dir()
                && run(&format!("recover --dir {dir}")).code == Some(0)
            {
                let actual = strip_timestamps(&run(&format!("cat --dir {dir}")).success());
                let context = format!("round {round}, attempt {attempt}, SeqId {acked} acknowledged");
                let seq_ids = json_lines(&run(&format!("cat --dir {dir} --fields seq_id")).success());
                assert!(acked == 0 || seq_ids.iter().any(|line| line["seq_id"] == acked), "{context}: lost");
                assert_eq!(line_count(&actual) % BATCH, 0, "{context}: partial batch");
                assert!(reference.starts_with(&actual), "{context}: not a prefix of the input");
            } else {
                assert_eq!(acked, 0);
            }
        }
        // The process may have been killed after writing the last record.
        run(&format!("ingest {input} --dir {dir} --load-id a")).success();
        let actual = strip_timestamps(&run(&format!("cat --dir {dir}")).success());
        assert!(actual == reference, "round {round}: killed {killed} times, {} records", line_count(&actual));
    }
}

#[test]
fn follower_survives_writer_crashes() {
    let tmp = TestDir::new();
    let input = tmp.file("input", &bulk_records(1000));
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..10)).success();
    let mut tail = stratalog();
    tail.args(["tail", "-f", "-n", "10", "--dir", dir.as_str()]);
    tail.stdout(std::fs::File::create(tmp.path("followed")).unwrap());
    let mut tail = tail.spawn().unwrap();
    let follower_output = || std::fs::read(tmp.path("followed")).unwrap();
    // Wait before appending more, or the follower would start at a later record.
    wait_until("the follower prints the existing records", || line_count(&follower_output()) == 10);
    for round in 0..5 {
        let _ = std::fs::remove_file(tmp.path("acks"));
        let load = format!("ingest --dir {dir} --load-id {round}");
        let mut ingest = start(&format!("{load} {input} --batch 7 --acks {}", tmp.arg("acks")));
        wait_until("an acknowledgement", || acknowledged(&tmp) > 0);
        std::thread::sleep(Duration::from_millis(2 * round));
        let _ = ingest.kill();
        ingest.wait().unwrap();
        run(&format!("{load} {input}")).success();
        run_with(&format!("ingest --dir {dir} --batch 1"), &numbered(0..20)).success();
    }
    let all = run(&format!("cat --dir {dir}")).success();
    wait_until("the follower catches up", || follower_output().len() >= all.len());
    tail.kill().unwrap();
    tail.wait().unwrap();
    assert!(follower_output() == all, "the follower's output differs from the log");
}

/// Commands that need neither a collection nor an input.
const COMMANDS: [&str; 6] = ["cat", "tail", "stat", "cursors", "verify", "recover"];

fn assert_every_command_runs(dir: &str) {
    run(&format!("repair {dir} --to {}", TestDir::new().arg("repaired"))).success();
    for command in COMMANDS {
        run(&format!("{command} --dir {dir}")).success();
    }
}

/// A directory is a valid log even before it has a segment or a checkpoint.
#[test]
fn log_is_usable_before_first_batch() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let mut ingest = start(&format!("ingest - --dir {dir}"));
    let is_created = || std::fs::metadata(tmp.path("log/LOCK")).is_ok_and(|lock| lock.len() > 0);
    wait_until("the log is created", is_created);
    for command in ["cat", "tail", "stat", "cursors", "verify"] {
        run(&format!("{command} --dir {dir}")).success();
    }
    ingest.kill().unwrap();
    ingest.wait().unwrap();
    assert_every_command_runs(&dir);
    run_with(&format!("ingest - --dir {dir}"), &numbered(0..5)).success();
    assert_eq!(log_ids(&dir), numbered_ids(0..5));
}

#[test]
fn empty_input_creates_log() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run(&format!("ingest /dev/null --dir {dir}")).success();
    assert_every_command_runs(&dir);
    run_with(&format!("ingest - --dir {dir}"), &numbered(0..5)).success();
    assert_eq!(log_ids(&dir), numbered_ids(0..5));
}

#[test]
fn empty_volume_is_not_a_log_until_written() {
    let tmp = TestDir::new();
    std::fs::create_dir_all(tmp.path("volume/lost+found")).unwrap();
    let dir = tmp.arg("volume");
    for command in ["cat", "tail", "stat", "verify", "recover"] {
        run(&format!("{command} --dir {dir}")).failure(6);
    }
    run_with(&format!("ingest --dir {dir}"), &numbered(0..5)).success();
    assert_eq!(log_ids(&dir), numbered_ids(0..5));
}

#[test]
fn ingest_fails_once_another_writer_has_taken_over() {
    let tmp = TestDir::new();
    let mut child = start(&format!("ingest --dir {} --batch 1 --acks {}", tmp.arg("log"), tmp.arg("acks")));
    let mut input = child.stdin.take().unwrap();
    input.write_all(&numbered(0..1)).unwrap();
    wait_until("the first record is acknowledged", || acknowledged(&tmp) > 0);
    let before = acknowledged(&tmp);

    testkit::takeover::store_other_token(&tmp.path("log"));
    input.write_all(&numbered(1..2)).unwrap();
    drop(input);
    CliOutput::from(child.wait_with_output().unwrap()).fails_with(1, "has two writers");
    assert_eq!(acknowledged(&tmp), before);
}
