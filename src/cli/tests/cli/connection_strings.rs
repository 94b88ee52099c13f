//! A connection string given in place of a directory is neither printed nor created.

use std::process::Command;

use stratalog::StreamId;
use stratalog::ingest::{Ingest as _, LocalIngest, OperationRecord, Producer as _};

#[test]
fn a_connection_string_is_refused_without_showing_its_password() {
    let directory = tempfile::tempdir().unwrap();
    let log = LocalIngest::open(directory.path().join("log")).unwrap();
    log.submit_embedding(StreamId::from_u128(1), &OperationRecord::delete("a")).unwrap();
    log.close().unwrap();
    let run = |arguments: &[&str]| {
        Command::new(env!("CARGO_BIN_EXE_stratalog"))
            .current_dir(&directory)
            .args(arguments)
            .output()
            .unwrap()
    };
    assert!(run(&["snapshot", "--dir", "log", "backup"]).status.success());
    for address in ["postgres://log:hunter2@db/log", "host=db password=hunter2"] {
        for arguments in [
            &["stat", address][..],
            &["verify", address],
            &["ingest", "--collection", "a", "--dir", address],
            &["snapshot", "--dir", "log", address],
            &["restore", "backup", "--dir", address],
            &["restore", address, "--dir", "restored"],
        ] {
            let error = String::from_utf8(run(arguments).stderr).unwrap();
            assert!(
                error.contains("connection string") && !error.contains("hunter2"),
                "{arguments:?}: {error}"
            );
            assert_eq!(directory.path().read_dir().unwrap().count(), 2, "{arguments:?}");
        }
    }
}
