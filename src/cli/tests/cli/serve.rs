//! The `serve` command.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

/// Runs `serve` from a link to the binary in `directory`, with an empty PATH.
fn serve(directory: &Path, arguments: &[&str]) -> Output {
    let program = directory.join("stratalog");
    fs::hard_link(env!("CARGO_BIN_EXE_stratalog"), &program).unwrap();
    Command::new(program).arg("serve").args(arguments).env("PATH", "").output().unwrap()
}

#[test]
fn arguments_are_forwarded_to_sibling_binary() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    symlink("/bin/echo", directory.path().join("stratalogd")).unwrap();
    let output = serve(directory.path(), &["--dir", "log", "--help"]);
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "--dir log --help\n");
}

#[test]
fn missing_binary_suggests_installation() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let output = serve(directory.path(), &[]);
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && error.contains("cargo install --path src/service"), "{error}");
}
