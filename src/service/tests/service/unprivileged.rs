//! The daemon works for a service user that owns the log directory but cannot write to its parent.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{Log, StreamId};
use testkit::unprivileged::{Sandbox, mode, set_mode};

use crate::support::*;

const SEGMENT: &str = "00000000000000000001.segment";

fn start(sandbox: &Sandbox) -> (Daemon, Ingest) {
    let mut command = sandbox.command("--listen 127.0.0.1:0");
    let (daemon, address) = Daemon::spawn(command.env("STRATALOG_DIRECTORY", sandbox.path("log")));
    (daemon, connect(address))
}

fn submit_500(client: &Ingest) {
    client.submit_embeddings(StreamId::from_u128(1), &vec![OperationRecord::delete("id"); 500]).unwrap();
}

fn count_records(directory: &Path) -> usize {
    testkit::read_stream(&Log::open_read_only(directory).unwrap(), StreamId::from_u128(1)).len()
}

#[test]
fn serve_snapshot_and_migrate_without_parent_access() {
    for parent_mode in [0o555, 0o111] {
        let sandbox = Sandbox::new(STRATALOGD, parent_mode, &["log", "remote", "local", "moved"]);
        let (daemon, client) = start(&sandbox);
        submit_500(&client);
        client.snapshot(sandbox.path("remote")).unwrap();
        assert_eq!(count_records(&sandbox.path("remote")), 500);

        submit_500(&client);
        drop(daemon);
        Log::open_read_only(sandbox.path("log")).unwrap().snapshot(sandbox.path("local")).unwrap();
        assert_eq!(count_records(&sandbox.path("local")), 1_000);

        let output = sandbox.command("migrate --from log --to moved").output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(count_records(&sandbox.path("moved")), 1_000);
    }
}

#[test]
fn remote_snapshot_is_private_and_verified() {
    let sandbox = Sandbox::new(STRATALOGD, 0o555, &["log", "backups"]);
    let segment = sandbox.path("log").join(SEGMENT);
    let backup = sandbox.path("backups/nightly");
    let (_daemon, client) = start(&sandbox);
    submit_500(&client);
    set_mode(&segment, 0o600);
    client.snapshot(&backup).unwrap();
    assert_eq!((mode(&backup), mode(backup.join(SEGMENT))), (0o700, 0o600));

    submit_500(&client);
    fs::File::options().write(true).open(&segment).unwrap().write_all_at(b"garbage", 6_000).unwrap();
    let error = client.snapshot(sandbox.path("backups/next")).unwrap_err().to_string();
    assert!(error.contains(SEGMENT), "{error}");
    assert_eq!(fs::read_dir(sandbox.path("backups")).unwrap().count(), 1);
}
