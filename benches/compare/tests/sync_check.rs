//! End-to-end tests of the sync check. `.ci/run compare` installs `strace` and runs them.

use std::io;
use std::process::{Command, Output};

fn check_sync(engine: &str, mode: &str) -> io::Result<Output> {
    Command::new(env!("CARGO_BIN_EXE_stratalog-compare"))
        .args(["check-sync", engine, env!("CARGO_TARGET_TMPDIR"), mode])
        .output()
}

#[test]
#[ignore = "needs strace"]
fn durable_log_passes() {
    let output = check_sync("stratalog", "durable").unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "needs strace"]
fn all_ingest_queues_pass() {
    for engine in ["stratalog", "stratalog-no-recycling", "sqlite", "sqlite-grouped"] {
        let output = check_sync(engine, "ingest").unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
#[ignore = "needs strace"]
fn engine_that_never_syncs_fails() {
    let output = check_sync("baseline", "buffered").unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(stderr.contains("100 of 100 appends returned without a sync"), "{stderr}");
}
