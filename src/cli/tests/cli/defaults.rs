//! What the commands must not expose or lose with their default settings, and what earlier releases have written.

use std::fs;

use testkit::frozen;

use crate::support::*;

fn copy_frozen_log(tmp: &TestDir, name: &str) -> String {
    fs::create_dir(tmp.path("log")).unwrap();
    for (file, bytes) in files(&frozen::path(name)) {
        fs::write(tmp.path("log").join(file), bytes).unwrap();
    }
    tmp.arg("log")
}

#[test]
fn frozen_output_file_is_continued() {
    for start in ["--cursor copy", ""] {
        let tmp = TestDir::new();
        let dir = copy_frozen_log(&tmp, "ca9fb172/subscribe");
        let frozen = fs::read(frozen::path("ca9fb172/subscribe.jsonl")).unwrap();
        let file = tmp.file("output", &frozen);
        run(&format!("subscribe --dir {dir} --collection notes --output {file} --until-idle 1ms {start}"))
            .success();
        let output = fs::read(&file).unwrap();
        assert_eq!(ids(output.strip_prefix(&frozen[..]).unwrap()), ["after the output"]);
    }
}

#[test]
fn read_to_the_end_after_a_kill_is_complete_or_fails() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let acks = tmp.arg("acks");
    let mut writer = start(&format!("ingest --dir {dir} --batch 1 --acks {acks}"));
    std::io::Write::write_all(writer.stdin.as_mut().unwrap(), &numbered(0..1)).unwrap();
    wait_until("the record is acknowledged", || fs::read(&acks).is_ok_and(|acks| !acks.is_empty()));
    run(&format!("cat --dir {dir}")).success();
    writer.kill().unwrap();
    writer.wait().unwrap();

    let commands =
        ["cat", "cat --collection default", "tail", "subscribe --collection default --until-idle 1ms"];
    for command in commands {
        let output = run(&format!("{command} --dir {dir}"));
        if output.code == Some(0) {
            // A writer that is idle for long enough confirms its last commit.
            assert_eq!(ids(&output.stdout), numbered_ids(0..1), "{command}");
        } else {
            output.fails_with(1, "recover");
        }
    }
    run(&format!("recover --dir {dir}")).success();
    for command in commands {
        assert_eq!(ids(&run(&format!("{command} --dir {dir}")).success()), numbered_ids(0..1), "{command}");
    }
}

#[test]
fn cursor_passes_a_deletion_only_on_request() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let subscribe = format!("subscribe --dir {dir} --collection default --cursor c --until-idle 1ms");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..2)).success();
    run(&subscribe).success();
    run(&format!("delete --dir {dir} --collection default --yes")).success();
    run_with(&format!("ingest --dir {dir}"), &numbered(2..3)).success();

    run(&subscribe).fails_with(1, "--skip-deletion");
    assert_eq!(run(&format!("stat --dir {dir} --json")).json()["overrun_cursors"], serde_json::json!([]));
    assert!(run(&format!("cursors --dir {dir}")).text().contains("a deletion and 1"));
    let advance = format!("cursors --dir {dir} --collection default --advance c --to 0");
    run(&advance).fails_with(1, "--skip-deletion");
    run(&format!("{advance} --skip-deletion")).success();
    assert_eq!(ids(&run(&subscribe).success()), numbered_ids(2..3));
}

#[test]
fn collection_is_found_by_the_text_of_its_id() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir} --collection notes"), &numbered(0..1)).success();
    let id = stratalog::StreamId::named("notes");
    assert_eq!(ids(&run(&format!("cat --dir {dir} --collection {id}")).success()), numbered_ids(0..1));
}

#[test]
#[cfg(unix)]
fn new_files_are_private_and_existing_ones_keep_their_mode() {
    use testkit::unprivileged::{mode, set_mode};

    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..1)).success();
    assert_eq!(mode(&dir), 0o700);
    let file = tmp.arg("output");
    let subscribe = format!("subscribe --dir {dir} --collection default --output {file} --until-idle 1ms");
    run(&subscribe).success();
    assert_eq!(mode(&file), 0o600);
    set_mode(&file, 0o640);
    run(&subscribe).success();
    assert_eq!(mode(&file), 0o640);
}
