//! Shell completions and man pages.

use std::fs;
use std::process::Command;

use testkit::environment::Feature;

use crate::support::{CliOutput, TestDir, run};

#[test]
fn bash_completes_a_flag() {
    let complete = "COMP_WORDS=(stratalog ingest --load) COMP_CWORD=2
                    _stratalog stratalog --load ingest
                    echo $COMPREPLY";
    let dir = TestDir::new();
    let script = dir.file("script", (run("completions bash").text() + complete).as_bytes());
    if Feature::Bash.allows("what the script completes") {
        assert_eq!(CliOutput::from(Command::new("bash").arg(script).output().unwrap()).text(), "--load-id\n");
    }
}

#[test]
fn commands_have_man_pages() {
    let dir = TestDir::new();
    run(&format!("man {}", dir.arg("man1"))).success();
    for (page, text) in [("stratalog.1", "Exit codes"), ("stratalog-ingest.1", r"\-\-load\-id")] {
        assert!(fs::read_to_string(dir.path("man1").join(page)).unwrap().contains(text), "{page}");
    }
}
