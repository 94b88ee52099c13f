//! Calls on different collections share their syncs.

use stratalog::Durability;
use testkit::shared_syncs::SlowLog;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn durable_operations_share_their_syncs() {
    let log = SlowLog::new(Durability::Sync);
    let service = TestServer::with_ingest(log.ingest(), |_| {}).await;
    tokio::task::block_in_place(|| log.assert_syncs_are_shared(&connect(service.address)));
    service.shutdown().await;
}
