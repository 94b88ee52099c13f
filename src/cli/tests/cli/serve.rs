//! `serve` starts the log service, which is a program of its own.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

/// Runs `serve` of a `stratalog` in a directory of its own, with nothing in PATH.
fn serve(directory: &Path, arguments: &[&str]) -> Output {
    let program = directory.join("stratalog");
    fs::hard_link(env!("CARGO_BIN_EXE_stratalog"), &program).unwrap();
    Command::new(program).arg("serve").args(arguments).env("PATH", "").output().unwrap()
}

#[test]
fn the_program_beside_it_gets_all_arguments() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    symlink("/bin/echo", directory.path().join("stratalogd")).unwrap();
    let output = serve(directory.path(), &["--dir", "there", "--help"]);
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "--dir there --help\n");
}

#[test]
fn without_that_program_it_says_how_to_get_it() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let output = serve(directory.path(), &[]);
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && error.contains("cargo install --path src/service"), "{error}");
}
