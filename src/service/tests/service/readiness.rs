//! A service that cannot write is not ready, even if no client has tried to.

use std::net::SocketAddr;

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
    let (_daemon, address, status) = Daemon::spawn_logged(&mut command, output.path());
    for (mode, is_ready) in [(0o700, true), (0o500, false), (0o700, true)] {
        set_mode(sandbox.path("log"), mode);
        wait_until("the readiness changes", || http_get(status, "/readyz").ends_with("ready\n") == is_ready);
        assert_health(address, status, is_ready).await;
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
