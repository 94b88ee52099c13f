//! A service that cannot write is not ready, even if no client has tried to.

use std::net::SocketAddr;
use std::time::Duration;

use stratalog::ingest::OperationRecord;
use stratalog_service::chroma::ScoutLogsRequest;
use stratalog_service::chroma::log_service_client::LogServiceClient;
use testkit::takeover::store_other_token;
use testkit::unprivileged::{Sandbox, set_mode};
use testkit::wait_until;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::*;

async fn assert_health(address: SocketAddr, status: SocketAddr, is_ready: bool) {
    for path in ["/readyz", "/healthz"] {
        assert_eq!(http_get(status, path).starts_with("HTTP/1.1 200"), is_ready, "{path}");
    }
    let response = HealthClient::new(channel(address)).check(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(response.into_inner().status() == ServingStatus::Serving, is_ready);
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_that_becomes_read_only() {
    let sandbox = Sandbox::new(STRATALOGD, 0o555, &["log"]);
    let output = temp_file("");
    let mut command = sandbox.command("--listen 127.0.0.1:0 --dir log");
    let (_daemon, address, status) = Daemon::spawn_logged(command.envs(CREATE_LOG), output.path());
    for (mode, is_ready) in [(0o700, true), (0o500, false), (0o700, true)] {
        set_mode(sandbox.path("log"), mode);
        wait_until("the readiness changes", || http_get(status, "/readyz").ends_with("ready\n") == is_ready);
        assert_health(address, status, is_ready).await;
    }
}

/// If the service exited, its supervisor would restart it, and it would take the log back.
#[tokio::test(flavor = "multi_thread")]
async fn service_that_is_taken_over_keeps_running_and_refuses_requests() {
    for is_idle in [true, false] {
        let log = TestLog::directory_only();
        let output = temp_file("");
        let (mut daemon, address, status) = Daemon::spawn_logged(&mut Daemon::command(&log), output.path());
        let client = connect_with_deadline(address, Duration::from_secs(1));
        store_other_token(&log.directory());
        if !is_idle {
            client.submit_embedding(testkit::stream(1), &OperationRecord::delete("a")).unwrap_err();
        }
        wait_until("the service notices", || http_get(status, "/readyz").contains("two writers"));
        assert_health(address, status, false).await;
        let request = ScoutLogsRequest { collection_id: new_id(), database_name: "default".into() };
        let refusal = LogServiceClient::new(channel(address)).scout_logs(request).await.unwrap_err();
        assert!(refusal.message().contains("two writers"), "{refusal}");
        assert!(daemon.0.try_wait().unwrap().is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn database_that_rejects_records_from_the_start() {
    let log = TestLog::new();
    let schema = log.postgres_schema();
    log.open().close().unwrap();
    assert!(
        psql(&format!("alter table {schema}.batches add constraint never check (false)")).unwrap().success()
    );
    let service = TestServer::with_log(&log, enable_status).await;
    let status = service.status_address.unwrap();
    assert_health(service.address, status, false).await;
    assert!(psql(&format!("alter table {schema}.batches drop constraint never")).unwrap().success());
    wait_for_metric(status, "ready", 1);
    assert_health(service.address, status, true).await;
    service.shutdown().await;
}
