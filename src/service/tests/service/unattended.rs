//! The daemon survives, or clearly refuses, what its environment can do to it.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use stratalog::LogOffset;
use stratalog::ingest::OperationRecord;
use stratalog_service::chroma::ScoutLogsRequest;
use testkit::{TIMEOUT, wait_until};
use tokio::time::Instant;
use tonic::Request;

use crate::support::*;

#[test]
fn missing_log_is_created_with_a_warning() {
    let log = TestLog::new();
    for is_new in [true, false] {
        let output = temp_file("");
        Daemon::spawn_logged(&mut Daemon::command(&log), output.path()).0.terminate();
        let output = fs::read_to_string(output).unwrap();
        assert_eq!(output.contains("created a new log"), is_new, "{output}");
    }
}

#[test]
fn missing_log_is_refused_until_it_is_created() {
    let log = TestLog::new();
    let mut command = Daemon::command(&log);
    command.env_remove("STRATALOG_CREATE_LOG");
    // A volume that is not mounted leaves either nothing or an empty mount point.
    // A cleanup can also miss the files that hold no records.
    for path in ["", "lost+found", "LOCK", "stratalog.ages", "checkpoint-0", ""] {
        let output = command.output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && error.contains("stratalogd create"), "{output:?}");
        match path {
            "" | "lost+found" => fs::create_dir_all(log.directory().join(path)).unwrap(),
            _ => fs::write(log.directory().join(path), "").unwrap(),
        }
    }
    fs::remove_file(log.directory().join("checkpoint-0")).unwrap();
    for _ in 0..2 {
        let arguments = ["create", "--allow-single-node", "--log", &log.arguments()[1]];
        assert!(Command::new(STRATALOGD).args(arguments).output().unwrap().status.success());
        // The log survives a kill even though it is empty.
        drop(Daemon::spawn(&mut command));
        drop(Daemon::spawn(&mut command));
    }
}

#[test]
fn blocked_output_stops_neither_requests_nor_shutdown() {
    let log = TestLog::new();
    let (mut stream, _collector) = UnixStream::pair().unwrap();
    stream.set_nonblocking(true).unwrap();
    while stream.write(&[0; 4_096]).is_ok() {}
    stream.set_nonblocking(false).unwrap();
    let address = std::net::TcpListener::bind(private_address()).unwrap().local_addr().unwrap();
    let mut command = Command::new(STRATALOGD);
    command.args(["--listen", &address.to_string()]).args(log.arguments()).env("STRATALOG_DRAIN_MS", "0");
    command.envs(CREATE_LOG).stdout(OwnedFd::from(stream.try_clone().unwrap())).stderr(OwnedFd::from(stream));
    let daemon = Daemon(command.spawn().unwrap());
    connect(address).submit_embedding(testkit::stream(1), &OperationRecord::delete("a")).unwrap();
    daemon.terminate();
}

#[test]
fn output_beyond_the_file_size_limit_is_counted() {
    let log = TestLog::new();
    let stderr = temp_file("");
    // The file is sparse, and larger than the limit in any shell's unit.
    stderr.as_file().set_len(1 << 30).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -f 1000000 && exec "$@""#, "sh", STRATALOGD]).args(log.arguments());
    command.args(["--listen", "127.0.0.1:0", "--status-listen", "127.0.0.1:0"]).envs(CREATE_LOG);
    command.stderr(fs::File::options().append(true).open(&stderr).unwrap());
    let (daemon, suffix) = Daemon::spawn_until(&mut command, "status page: http://");
    let status = suffix.trim_end_matches('/').parse().unwrap();
    wait_until("the warning is dropped", || metric(status, "dropped_messages_total") > Some(0));
    daemon.terminate();
}

#[test]
#[cfg(target_os = "linux")]
fn segments_are_mapped_only_on_request() {
    let log = TestLog::directory_only();
    let id = testkit::stream(1);
    for (mode, is_mapped) in [(Some("mapped"), true), (Some("positioned"), false), (None, false)] {
        let (daemon, address) =
            Daemon::spawn(Daemon::command(&log).envs(mode.map(|mode| ("STRATALOG_READ_MODE", mode))));
        let client = connect(address);
        client.submit_embedding(id, &OperationRecord::delete("a")).unwrap();
        client.collection(id).read_page(LogOffset(1), 10, 1 << 20).unwrap();
        let mut maps = String::new();
        fs::File::open(format!("/proc/{}/maps", daemon.0.id())).unwrap().read_to_string(&mut maps).unwrap();
        assert_eq!(maps.contains(".segment"), is_mapped, "{maps}");
    }
}

#[tokio::test]
async fn rotated_tokens_are_reloaded_without_a_signal() {
    let file = temp_file("old\n");
    let mut service = TestServer::with_config(|config| config.token_file = Some(file.path().into())).await;
    let mut accepts = async |token: &str| {
        let mut request =
            Request::new(ScoutLogsRequest { collection_id: new_id(), database_name: "default".into() });
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        service.client.scout_logs(request).await.is_ok()
    };
    // An invalid file leaves the tokens as they are.
    fs::write(&file, "").unwrap();
    for _ in 0..4 {
        advance_clock(Duration::from_secs(5)).await;
        assert!(accepts("old").await);
    }
    fs::write(&file, "new\n").unwrap();
    let mut deadline = Instant::now() + TIMEOUT;
    while !accepts("new").await {
        assert!(Instant::now() < deadline, "the file was not reloaded");
        advance_clock(Duration::from_secs(5)).await;
        deadline += Duration::from_secs(5);
    }
    assert!(!accepts("old").await);
    service.shutdown().await;
}
