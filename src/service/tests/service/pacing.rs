//! The pacing of anonymous connections must not starve the clients of a busy service.

use stratalog_service::chroma::log_service_client::LogServiceClient;
use stratalog_service::chroma::{OperationRecord, PushLogsRequest};
use testkit::TIMEOUT;
use tokio::runtime::{Builder, Runtime};
use tokio::{task, time};
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::support::*;

/// Runs `client` on a new connection to a service whose queue of tasks stays long, as it does under a heavy load.
fn with_busy_service(client: impl AsyncFnOnce(Channel)) {
    let runtime =
        Builder::new_multi_thread().worker_threads(1).global_queue_interval(2).enable_all().build().unwrap();
    let service = runtime.block_on(TestServer::start());
    // The worker's own queue holds only 256 of these, so most are always in the shared queue.
    for _ in 0..1_000 {
        runtime.spawn(async {
            loop {
                task::yield_now().await;
            }
        });
    }
    let calls = async { time::timeout(TIMEOUT, client(channel(service.address))).await };
    Runtime::new().unwrap().block_on(calls).unwrap();
}

#[test]
fn busy_service_reads_large_and_small_appends() {
    with_busy_service(async |channel| {
        let mut client = LogServiceClient::new(channel);
        for count in [64, 1] {
            let records = vec![OperationRecord { id: "x".repeat(32 << 10), ..record(1) }; count];
            let response = client.push_logs(PushLogsRequest { records, ..push_request(&new_id()) }).await;
            assert_eq!(response.unwrap().into_inner().record_count as usize, count);
        }
    });
}

#[test]
fn busy_service_keeps_answering_health_checks_on_one_connection() {
    with_busy_service(async |channel| {
        let mut client = HealthClient::new(channel);
        // Together, these are more than an anonymous connection may send without waiting in line.
        for _ in 0..100 {
            client.check(HealthCheckRequest::default()).await.unwrap();
        }
    });
}
