//! With buffered durability, a power loss cannot take back what the service has told a reader.

use std::sync::Arc;

use stratalog::ingest::{IngestOptions, OperationRecord};
use stratalog::storage::{SimulatedStorage, Survives};
use stratalog::{Durability, LogOffset};
use stratalog_service::v1::{GetCollectionRequest, GetStatusRequest, ReadRequest, WatchRequest};

use crate::support::*;

/// Pushes three records, calls `read` and cuts the power. Returns the next log offset after the restart.
async fn next_offset_after(read: impl AsyncFnOnce(&mut TestServer, &str)) -> u64 {
    let storage = SimulatedStorage::new(1);
    let id = new_id();
    let options = IngestOptions::new().log(testkit::quiet_options().durability(Durability::Buffered(None)));
    let ingest = options.open_storage(Arc::new(storage.clone())).unwrap();
    let mut service = TestServer::with_ingest(ingest, |_| {}).await;
    service.push(&id, 3).await.unwrap();
    read(&mut service, &id).await;
    let restarted = options.open_storage(Arc::new(storage.after_power_cut(Survives::Nothing, 1))).unwrap();
    service.shutdown().await;
    let LogOffset(next) = restarted.collection(parse_id(&id)).log_offsets().unwrap().end;
    next
}

fn read_request(id: &str) -> ReadRequest {
    ReadRequest { collection: id.into(), ..ReadRequest::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledgement_does_not_wait_for_a_sync() {
    assert_eq!(next_offset_after(async |_, _| {}).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn compactor_sees_only_durable_records() {
    assert_eq!(next_offset_after(async |service, id| assert_eq!(service.scout(id).await, (4, 1))).await, 4);
    let pull = async |service: &mut TestServer, id: &str| drop(service.pull(id, 1, 3).await.unwrap());
    assert_eq!(next_offset_after(pull).await, 4);
    let list = async |service: &mut TestServer, _: &str| assert_eq!(service.dirty(1).await.len(), 1);
    assert_eq!(next_offset_after(list).await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_see_only_durable_records_and_positions() {
    for call in ["Read", "Subscribe", "Watch", "GetCollection", "GetStatus"] {
        let next = next_offset_after(async |service, id| {
            let mut client = service.ingest_client().await;
            match call {
                "Read" => drop(client.read(read_request(id)).await.unwrap()),
                "Subscribe" => {
                    let mut pages = client.subscribe(read_request(id)).await.unwrap().into_inner();
                    pages.message().await.unwrap().unwrap();
                }
                "Watch" => {
                    let request = WatchRequest { add: vec![id.into()], ..WatchRequest::default() };
                    let mut updates = client.watch(tokio_stream::iter([request])).await.unwrap().into_inner();
                    updates.message().await.unwrap().unwrap();
                }
                "GetCollection" => {
                    let request = GetCollectionRequest { collection: id.into(), with_cursors: false };
                    client.get_collection(request).await.unwrap();
                }
                _ => drop(client.get_status(GetStatusRequest::default()).await.unwrap()),
            }
        });
        assert_eq!(next.await, 4, "{call}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sync_makes_a_clients_batches_durable() {
    let next = next_offset_after(async |service, id| {
        tokio::task::block_in_place(|| {
            let client = connect(service.address);
            drop(client.collection(id).submit(&[OperationRecord::delete("a")]).unwrap());
            client.sync().unwrap();
        });
    });
    assert_eq!(next.await, 5);
}
