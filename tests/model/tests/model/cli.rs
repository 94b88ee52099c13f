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
fn every_subcommand_has_help() {
    for arguments in [&["--help"][..], &["check", "--help"], &["replay", "-h"]] {
        let output = run(arguments);
        assert!(output.status.success() && stdout(&output).contains("Usage:"), "{output:?}");
    }
}

#[test]
fn replay_is_deterministic() {
    let first = run(&["replay", "--seed", "8"]);
    assert!(first.status.success());
    assert_eq!(stdout(&first), stdout(&run(&["replay", "--seed", "8"])));
}

#[test]
fn invalid_arguments_are_rejected() {
    let test_cases: [(&[&str], &str); 11] = [
        (&[], "Usage:"),
        (&["chekc"], "unrecognized subcommand 'chekc'"),
        (&["check", "--second", "5"], "unexpected argument '--second'"),
        (&["check", "--seconds", "x"], "invalid value 'x'"),
        (&["check", "--seconds", "0"], "invalid value '0'"),
        (&["replay", "--seed", "-1"], "'-1'"),
        (&["check", "--seconds"], "a value is required"),
        (&["check", "--threads", "0"], "0 is not in 1..=1024"),
        (&["check", "--seeds", "5..5"], "must be a non-empty range"),
        (&["replay"], "--seed <SEED>"),
        (&["replay", "--seed", "1", "--seed", "2"], "cannot be used multiple times"),
    ];
    for (arguments, expected) in test_cases {
        let output = run(arguments);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
    }
}
