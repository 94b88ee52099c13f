//! Nothing that was acknowledged is lost when the service ends, and every request gets an answer.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use stratalog::LogOffset;
use stratalog::ingest::IngestOptions;
use stratalog::storage::SimulatedStorage;
use stratalog_service::chroma::PushLogsRequest;
use stratalog_service::chroma::log_service_client::LogServiceClient;
use tonic::Code;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::backend::TestLog;
use crate::running::{Running, new_id, push, record, refused, run};

#[test]
fn what_was_acknowledged_is_there_after_an_end_under_load() {
    run(async {
        let log = TestLog::new();
        let service = Running::on(&log, |config| config.drain_ms = 50).await;
        let producers: Vec<_> = (0..8)
            .map(|_| {
                let (mut client, id) = (service.client.clone(), new_id());
                tokio::spawn(async move {
                    let mut acknowledged = 0;
                    loop {
                        let records = vec![record(acknowledged)];
                        let request = PushLogsRequest { records, ..push(&id) };
                        if client.push_logs(request).await.is_err() {
                            return (id, acknowledged);
                        }
                        acknowledged += 1;
                    }
                })
            })
            .collect();
        // With more records than producers, at least one push has been acknowledged.
        while service.ingest.status().unwrap().newest_seq_id.0 < 20 {
            assert!(producers.iter().all(|producer| !producer.is_finished()), "a push failed");
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        service.end().await;
        let mut told = Vec::new();
        for producer in producers {
            told.push(producer.await.unwrap());
        }
        let mut again = Running::on(&log, |_| ()).await;
        assert!(told.iter().map(|(_, acknowledged)| acknowledged).sum::<u64>() > 0);
        for (id, acknowledged) in told {
            // One more may have been written, of which nobody was told.
            let next = again.scout(&id).await.0 as u64 - 1;
            assert!(
                next == acknowledged || next == acknowledged + 1,
                "expected {acknowledged}, found {next}"
            );
        }
        again.end().await;
    });
}

#[test]
fn before_it_ends_its_health_says_so_and_requests_are_answered() {
    run(async {
        let service = Running::with(|config| config.drain_ms = 2_000).await;
        let channel = Endpoint::from_shared(format!("http://{}", service.address)).unwrap().connect_lazy();
        let (mut health, mut client) = (HealthClient::new(channel), service.client.clone());
        let mut serving = async |name: &str| {
            let asked = HealthCheckRequest { service: name.into() };
            health.check(asked).await.unwrap().into_inner().status == ServingStatus::Serving as i32
        };
        for name in ["", "chroma.LogService", "stratalog.v1.Ingest"] {
            assert!(serving(name).await, "{name:?}");
        }
        let ended = tokio::spawn(service.end());
        while serving("chroma.LogService").await {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        let records = vec![record(1)];
        client.push_logs(PushLogsRequest { records, ..push(&new_id()) }).await.unwrap();
        ended.await.unwrap();
    });
}

/// The record may be in the log. A client that is told to try again would write it twice.
#[test]
fn after_a_sync_that_failed_nobody_is_told_to_try_again_and_the_service_ends() {
    run(async {
        let storage = SimulatedStorage::new(1);
        let ingest = IngestOptions::new().open_storage(Arc::new(storage.clone())).unwrap();
        let (mut service, id) = (Running::over(ingest, |_| ()).await, new_id());
        service.push(&id, 1).await.unwrap();
        (1..100).for_each(|sync| storage.fail_sync(sync));
        refused(service.push(&id, 1).await, Code::Internal, "is unknown");
        while service.push(&id, 1).await.is_err_and(|status| status.code() == Code::Internal) {}
        assert!(service.failed().await.contains("restart the service"));
    });
}

/// Starts `stratalogd` on `log` and waits until it listens.
fn serving(log: &TestLog, extra: &[&str]) -> (Child, String) {
    let location = log.arguments();
    let location: Vec<_> = location.iter().map(String::as_str).collect();
    started(&[&["--listen", "127.0.0.1:0"], &location[..], extra].concat(), "listening on")
}

/// Starts `stratalogd`, returns the first line of output that contains `awaited`, and closes the pipe.
fn started(arguments: &[&str], awaited: &str) -> (Child, String) {
    let mut service = Command::new(env!("CARGO_BIN_EXE_stratalogd"))
        .args(arguments)
        .env("STRATALOG_DRAIN_MS", "0")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(service.stdout.take().unwrap()).lines();
    let said = lines.map(Result::unwrap).find(|line| line.contains(awaited)).unwrap_or_default();
    (service, said)
}

/// Sends SIGTERM.
fn end(mut service: Child) {
    assert!(Command::new("kill").arg(service.id().to_string()).status().unwrap().success());
    assert_eq!(service.wait().unwrap().code(), Some(0));
}

#[test]
fn a_service_that_nobody_hears_ends_cleanly() {
    let log = TestLog::new();
    let (service, said) = serving(&log, &[]);
    assert!(said.contains("listening on 127.0.0.1:"), "{said}");
    end(service);
}

/// As the first process of a container, too, where nothing else ends it.
#[test]
#[cfg(feature = "postgres")]
fn a_service_that_waits_for_its_database_says_so_and_can_be_ended() {
    let (service, said) = started(&["--backend", "postgres://log@127.0.0.1:1/log"], "waiting");
    assert!(said.contains("waiting for the database"), "{said}");
    end(service);
}

#[test]
fn a_collection_of_another_log_goes_on_after_its_position() {
    let (directory, id) = (tempfile::tempdir().unwrap(), new_id());
    let (log, positions) = (TestLog::new(), directory.path().join("positions"));
    std::fs::write(&positions, format!("{id} 5000\n")).unwrap();
    end(serving(&log, &["--positions", positions.to_str().unwrap()]).0);
    let (ingest, id) = (log.open(), id.parse().unwrap());
    assert_eq!(ingest.log_offsets(id).unwrap(), LogOffset(5_001)..LogOffset(5_001));
    assert_eq!(ingest.cursors(id).unwrap()[0].log_offset, LogOffset(5_000));
}

#[test]
fn a_service_whose_log_fails_ends_with_exit_code_1() {
    let location = TestLog::directory_only();
    let log = location.directory();
    let (mut service, said) = serving(&location, &[]);
    let address = said.split([' ', ',']).find(|word| word.starts_with("127.0.0.1:")).unwrap().to_owned();
    run(async {
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
        let mut client = LogServiceClient::new(channel);
        let request = || PushLogsRequest { records: vec![record(1)], ..push(&new_id()) };
        client.push_logs(request()).await.unwrap();
        while log.exists() {
            // The service may make a file meanwhile.
            let _ = std::fs::remove_dir_all(&log);
        }
        while service.try_wait().unwrap().is_none() {
            let _ = client.push_logs(request()).await;
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    });
    assert_eq!(service.wait().unwrap().code(), Some(1));
}
