//! Tests of the command line.

use std::process::{Command, Output};

fn run(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_stratalog-model")).args(arguments).output().unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn check_prints_stats() {
    let output = run(&["check", "--seeds", "0..40", "--threads", "2"]);
    assert!(output.status.success(), "{output:?}");
    for expected in ["crashes, 40 programs", "faults injected", "crashes per minute"] {
        assert!(stdout(&output).contains(expected), "{}", stdout(&output));
    }
}

#[test]
fn check_stops_at_maximum_seed() {
    let output = run(&["check", "--seeds", "18446744073709551613..18446744073709551615", "--threads", "2"]);
    assert!(output.status.success() && stdout(&output).contains(", 2 programs"), "{output:?}");
}

#[test]
fn replay_is_deterministic() {
    let first = run(&["replay", "--seed", "8"]);
    assert!(first.status.success());
    assert_eq!(stdout(&first), stdout(&run(&["replay", "--seed", "8"])));
}

#[test]
fn empty_seed_range_is_rejected() {
    let output = run(&["check", "--seeds", "5..5"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("must be a non-empty range"), "{output:?}");
}
