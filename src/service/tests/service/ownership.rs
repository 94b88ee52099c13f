//! Chroma's compactor lists, purges and deletes only Chroma's collections.

use std::time::Duration;

use stratalog::ingest::{self, Ingest, Producer as _};
use stratalog::{LogOffset, StreamId};
use stratalog_service::chroma::garbage_collect_phase2_request::LogToCollect;
use stratalog_service::chroma::*;
use stratalog_service::migrate;
use stratalog_service::v1::{self, ingest_client::IngestClient};
use stratalog_service::{COMPACTION_CURSOR, Config, Server};

use crate::backend::TestLog;
use crate::forks::fork;
use crate::running::{Running, new_id, record, run};

fn purge_promptly(config: &mut Config) {
    (config.retention.compacted_seconds, config.retention.deleted_seconds) = (0, 1);
}

/// Writes five records through the library, and optionally a `compaction` cursor.
fn write(log: &Ingest, id: &str, compacted: Option<usize>) {
    let id = StreamId::named(id);
    let seq_ids = log.submit_embeddings(id, &vec![ingest::OperationRecord::delete("a"); 5]).unwrap();
    if let Some(offset) = compacted {
        log.advance_cursor(id, COMPACTION_CURSOR, seq_ids[offset - 1]).unwrap();
    }
}

fn stored(service: &Running, id: &str) -> u64 {
    let range = service.ingest.log_offsets(StreamId::named(id)).unwrap();
    range.end.0 - range.start.0
}

async fn listed(service: &mut Running) -> Vec<String> {
    let ids: Vec<_> = service.dirty(1).await.into_iter().map(|(id, _)| id).collect();
    let inspected = service.client.inspect_dirty_log(InspectDirtyLogRequest {}).await.unwrap();
    assert_eq!(inspected.into_inner().markers.len(), ids.len());
    ids
}

async fn collect(service: &mut Running, id: &str) {
    let log_to_collect = Some(LogToCollect::CollectionId(id.into()));
    let request = GarbageCollectPhase2Request { log_to_collect, database_name: "default".into() };
    // Each round purges up to one reported position.
    for _ in 0..2 {
        service.client.garbage_collect_phase2(request.clone()).await.unwrap();
    }
}

async fn report_deleted(service: &mut Running, ids: &[String]) {
    let request = PurgeDirtyForCollectionRequest { collection_ids: ids.to_vec(), topology_name: None };
    service.client.purge_dirty_for_collection(request.clone()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    service.client.purge_dirty_for_collection(request).await.unwrap();
}

#[test]
fn other_collections_survive_the_compactor_after_a_move() {
    run(async {
        let (source, target) = (TestLog::directory_only(), TestLog::new());
        let mut service = Running::on(&source, |_| ()).await;
        let ids = [(); 5].map(|()| new_id());
        let [pushed, chroma_fork, submitted, library, library_fork] = &ids;
        service.push(pushed, 5).await.unwrap();
        service.update(pushed, 2).await.unwrap();
        fork(&mut service, pushed, chroma_fork).await.unwrap();
        let mut own = IngestClient::connect(format!("http://{}", service.address)).await.unwrap();
        let operations = (0..5).map(record).collect();
        own.submit(v1::SubmitRequest { collection: submitted.clone(), operations, ..Default::default() })
            .await
            .unwrap();
        write(&service.ingest, library, None);
        service
            .ingest
            .fork_log(StreamId::named(pushed), StreamId::named(library_fork), LogOffset(1))
            .unwrap();
        assert_eq!(listed(&mut service).await, ids[..2]);
        service.end().await;

        let [from, to] = [&source, &target].map(|log| migrate::open(&log.arguments()[1], true).unwrap());
        migrate::run(&from, &to, &[], false, |_, _| ()).unwrap();
        drop((from, to));
        let mut service = Running::on(&target, purge_promptly).await;
        assert_eq!(listed(&mut service).await, ids[..2]);
        for id in &ids {
            service.scout(id).await;
            service.update(id, 3).await.unwrap();
            collect(&mut service, id).await;
        }
        assert_eq!(ids.each_ref().map(|id| stored(&service, id)), [2, 2, 5, 5, 5]);
        report_deleted(&mut service, &ids).await;
        assert_eq!(ids.each_ref().map(|id| stored(&service, id)), [0, 0, 5, 5, 5]);

        // The id of a deleted collection is no longer Chroma's.
        write(&service.ingest, pushed, None);
        assert!(!listed(&mut service).await.contains(pushed));
        service.end().await;
    });
}

#[test]
fn a_fork_made_by_chroma_is_chromas_without_a_push() {
    run(async {
        let (mut service, ids) = (Running::with(purge_promptly).await, [new_id(), new_id()]);
        write(&service.ingest, &ids[0], None);
        fork(&mut service, &ids[0], &ids[1]).await.unwrap();
        assert_eq!(listed(&mut service).await, ids[1..]);
        report_deleted(&mut service, &ids).await;
        assert_eq!(ids.map(|id| stored(&service, &id)), [5, 0]);
        service.end().await;
    });
}

#[test]
fn collections_in_a_log_without_markers_are_still_compacted() {
    run(async {
        let (log, ids) = (TestLog::new(), [(); 4].map(|()| new_id()));
        let [compacted, imported, queried, pushed] = &ids;
        let earlier = log.open();
        ids.iter().for_each(|id| write(&earlier, id, (id == compacted).then_some(2)));
        let mut config = Config::default();
        config.listen.set_port(0);
        log.configure(&mut config);
        let server = Server::bind(earlier, config).await.unwrap();
        server.continue_collection(StreamId::named(imported), LogOffset(0)).unwrap();
        let behind = server.continue_collection(StreamId::named(pushed), LogOffset(100)).unwrap_err();
        assert!(behind.to_string().contains("stratalogd advance"), "{behind}");
        drop(server);

        let mut service = Running::on(&log, purge_promptly).await;
        assert_eq!(listed(&mut service).await, ids[..2]);
        service.scout(queried).await;
        service.push(pushed, 1).await.unwrap();
        assert_eq!(listed(&mut service).await, ids);
        for id in &ids {
            for position in [3, 4] {
                service.update(id, position).await.unwrap();
            }
            collect(&mut service, id).await;
        }
        assert_eq!(ids.map(|id| stored(&service, &id)), [1, 1, 1, 2]);
        service.end().await;
    });
}
