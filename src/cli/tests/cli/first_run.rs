//! Whatever a first run left, killed at any moment: every command takes the directory for what it is.

use std::time::Duration;

use crate::program::*;

/// Commands that need neither a collection nor an input.
const COMMANDS: [&str; 8] = ["cat", "tail", "stat", "cursors", "verify", "recover", "repair", "repair --yes"];

fn assert_every_command_runs(dir: &str) {
    for command in COMMANDS {
        run(&format!("{command} --dir {dir}")).fine();
    }
}

/// It is a log from its first durable byte on, before there is a segment or a checkpoint.
#[test]
fn a_log_that_waits_for_its_first_batch_is_read_and_killed_and_resumed() {
    let place = Place::new();
    let dir = place.shown("log");
    let mut ingest = start(&format!("ingest - --dir {dir}"));
    let marked = || std::fs::metadata(place.path("log/LOCK")).is_ok_and(|lock| lock.len() > 0);
    eventually("the log is there", marked);
    for command in ["cat", "tail", "stat", "cursors", "verify"] {
        run(&format!("{command} --dir {dir}")).fine();
    }
    ingest.kill().unwrap();
    ingest.wait().unwrap();
    assert_every_command_runs(&dir);
    run_with(&format!("ingest - --dir {dir} --resume"), &numbered(0..5)).fine();
    assert_eq!(ids(&run(&format!("cat --dir {dir}")).fine()), numbered_ids(0..5));
}

#[test]
fn a_first_run_without_records_leaves_a_log() {
    let place = Place::new();
    let dir = place.shown("log");
    run(&format!("ingest /dev/null --dir {dir}")).fine();
    assert_every_command_runs(&dir);
    run_with(&format!("ingest - --dir {dir}"), &numbered(0..5)).fine();
    assert_eq!(ids(&run(&format!("cat --dir {dir}")).fine()), numbered_ids(0..5));
}

#[test]
fn a_first_run_that_is_stopped_at_any_moment_is_resumed() {
    let mut random = Random::new();
    for signal_name in ["KILL", "INT", "TERM"].into_iter().cycle().take(6) {
        let place = Place::new();
        let dir = place.shown("log");
        let mut ingest = start(&format!("ingest {SAMPLE} --dir {dir}"));
        std::thread::sleep(Duration::from_micros(random.below(60_000)));
        signal(&ingest, signal_name);
        ingest.wait().unwrap();
        let left = std::fs::read_dir(place.path("log")).map_or(0, Iterator::count);
        if left > 0 {
            assert_every_command_runs(&dir);
        }
        run(&format!("ingest {SAMPLE} --dir {dir} --resume")).fine();
        assert_eq!(ids(&run(&format!("cat --dir {dir}")).fine()).len(), 1000);
    }
}

/// Commands that read make no log of it, as in any empty directory.
#[test]
fn an_empty_volume_is_no_log_until_something_is_written_to_it() {
    let place = Place::new();
    std::fs::create_dir_all(place.path("volume/lost+found")).unwrap();
    let dir = place.shown("volume");
    for command in ["cat", "tail", "stat", "verify", "recover"] {
        run(&format!("{command} --dir {dir}")).refused(6);
    }
    run_with(&format!("ingest --dir {dir}"), &numbered(0..5)).fine();
    assert_eq!(ids(&run(&format!("cat --dir {dir}")).fine()), numbered_ids(0..5));
}
