//! The daemon works for a service user that owns the log directory but cannot write to its parent.

use testkit::unprivileged as sandbox;

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use sandbox::{Sandbox, mode, set_mode};
use stratalog::ingest::{Ingest, OperationRecord, Producer as _};
use stratalog::{Log, StreamId};
use stratalog_client::ClientOptions;

const PROGRAM: &str = env!("CARGO_BIN_EXE_stratalogd");
const SEGMENT: &str = "00000000000000000001.segment";
const TIMEOUT: Duration = Duration::from_secs(120);

/// A daemon that is killed with SIGKILL when dropped.
struct Daemon(Child);

impl Daemon {
    fn start(sandbox: &Sandbox) -> (Daemon, Ingest) {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let mut command = sandbox.command(&format!("--listen {address}"));
        command.env("STRATALOG_DIRECTORY", sandbox.path("log")).stdout(Stdio::null());
        let (mut daemon, started) = (Daemon(command.spawn().unwrap()), Instant::now());
        while TcpStream::connect(address).is_err() {
            assert_eq!(daemon.0.try_wait().unwrap(), None, "the daemon exited");
            assert!(started.elapsed() < TIMEOUT, "the daemon is not listening");
            std::thread::sleep(Duration::from_millis(5));
        }
        (daemon, ClientOptions::new().deadline(TIMEOUT).connect(&format!("http://{address}")).unwrap())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn submit_500(client: &Ingest) {
    client.submit_embeddings(StreamId::from_u128(1), &vec![OperationRecord::delete("id"); 500]).unwrap();
}

fn count_records(directory: &Path) -> usize {
    let log = Log::open_read_only(directory).unwrap();
    log.stream_reader(StreamId::from_u128(1), ..).unwrap().collect::<Result<Vec<_>, _>>().unwrap().len()
}

#[test]
fn a_log_is_served_backed_up_and_moved_without_access_to_the_parent() {
    for parent_mode in [0o555, 0o111] {
        let sandbox = Sandbox::new(PROGRAM, parent_mode, &["log", "remote", "local", "moved"]);
        let (daemon, client) = Daemon::start(&sandbox);
        submit_500(&client);
        client.snapshot(&sandbox.path("remote")).unwrap();
        assert_eq!(count_records(&sandbox.path("remote")), 500);

        submit_500(&client);
        drop(daemon);
        Log::open_read_only(sandbox.path("log")).unwrap().snapshot(sandbox.path("local")).unwrap();
        assert_eq!(count_records(&sandbox.path("local")), 1_000);

        let moved = sandbox.command("migrate --from log --to moved").output().unwrap();
        assert!(moved.status.success(), "{moved:?}");
        assert_eq!(count_records(&sandbox.path("moved")), 1_000);
    }
}

#[test]
fn a_remote_snapshot_is_private_and_is_not_replaced_by_a_damaged_log() {
    let sandbox = Sandbox::new(PROGRAM, 0o555, &["log", "backups"]);
    let (segment, backup) = (sandbox.path("log").join(SEGMENT), sandbox.path("backups/nightly"));
    let (_daemon, client) = Daemon::start(&sandbox);
    submit_500(&client);
    set_mode(&segment, 0o600);
    client.snapshot(&backup).unwrap();
    assert_eq!((mode(&backup), mode(backup.join(SEGMENT))), (0o700, 0o600));

    submit_500(&client);
    fs::File::options().write(true).open(&segment).unwrap().write_all_at(b"damage", 6_000).unwrap();
    let error = client.snapshot(&backup).unwrap_err().to_string();
    assert!(error.contains(SEGMENT), "{error}");
    assert_eq!(count_records(&backup), 500);
    assert_eq!(fs::read_dir(sandbox.path("backups")).unwrap().count(), 1);
}
