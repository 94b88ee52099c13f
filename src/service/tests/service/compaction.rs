//! The compactor is told what there is to compact, and its place never gets lost.

use std::time::{Duration, Instant};

use stratalog_service::chroma::*;
use tonic::Code;

use crate::running::{Running, new_id, refused, run};

fn collect(id: &str) -> GarbageCollectPhase2Request {
    GarbageCollectPhase2Request {
        log_to_collect: Some(garbage_collect_phase2_request::LogToCollect::CollectionId(id.to_owned())),
        database_name: "default".into(),
    }
}

#[test]
fn a_collection_is_named_from_so_many_records_on_until_it_is_compacted() {
    run(async {
        let (mut service, id, small) = (Running::with(|_| ()).await, new_id(), new_id());
        service.push(&id, 10).await.unwrap();
        service.push(&small, 9).await.unwrap();
        assert_eq!(service.dirty(10).await, [(id.clone(), 1)]);
        service.update(&id, 4).await.unwrap();
        assert_eq!((service.scout(&id).await, service.dirty(10).await), ((11, 5), vec![]));
        let mut all = service.dirty(1).await;
        all.sort();
        assert_eq!(all, [(id.clone(), 5), (small.clone(), 1)]);
        service.update(&id, 10).await.unwrap();
        service.update(&small, 9).await.unwrap();
        assert_eq!(service.dirty(0).await, []);
        service.rollback(&id, 3).await.unwrap();
        assert_eq!((service.scout(&id).await, service.dirty(1).await), ((11, 4), vec![(id, 4)]));
        service.end().await;
    });
}

#[test]
fn a_collection_that_waits_for_long_is_named_whatever_its_size() {
    run(async {
        let mut service = Running::with(|config| config.limits.compact_after_seconds = 1).await;
        let id = new_id();
        service.push(&id, 1).await.unwrap();
        assert_eq!(service.dirty(10).await, []);
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        assert_eq!(service.dirty(10).await, [(id, 1)]);
        service.end().await;
    });
}

#[test]
fn an_update_never_goes_back_and_never_past_the_end() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        service.push(&id, 10).await.unwrap();
        for (to, compacted) in [(5, 6), (3, 6), (5, 6), (0, 6), (10, 11)] {
            service.update(&id, to).await.unwrap();
            assert_eq!(service.scout(&id).await, (11, compacted));
        }
        refused(service.update(&id, 11).await, Code::FailedPrecondition, "position 11");
        refused(service.update(&id, -1).await, Code::InvalidArgument, "found -1");
        refused(service.rollback(&id, 11).await, Code::FailedPrecondition, "position 11");
        refused(service.rollback(&new_id(), 0).await, Code::NotFound, "compaction");
        service.end().await;
    });
}

/// A cluster moves here: its compactor says where each collection stands, and this log has no record of any.
#[test]
fn a_collection_that_moves_here_goes_on_where_it_was() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        for (to, next) in [(100, 101), (150, 151), (50, 151), (150, 151), (5_000, 5_001)] {
            service.update(&id, to).await.unwrap();
            assert_eq!(service.scout(&id).await, (next, next));
        }
        assert_eq!(service.push(&id, 3).await.unwrap().first_inserted_record_offset, Some(5_001));
        assert_eq!(service.dirty(1).await, [(id.clone(), 5_001)]);
        assert_eq!(service.pull(&id, 5_001, 3).await.unwrap().len(), 3);
        refused(service.update(&new_id(), i64::MAX - 1).await, Code::InvalidArgument, "log_offset");
        service.end().await;
    });
}

#[test]
fn a_deleted_collection_is_not_named_until_it_is_written_to() {
    run(async {
        let (mut service, id, other) = (Running::with(|_| ()).await, new_id(), new_id());
        service.push(&id, 5).await.unwrap();
        service.push(&other, 5).await.unwrap();
        let request =
            PurgeDirtyForCollectionRequest { collection_ids: vec![id.clone()], topology_name: None };
        service.client.purge_dirty_for_collection(request).await.unwrap();
        assert_eq!(service.dirty(1).await, [(other, 1)]);
        service.push(&id, 1).await.unwrap();
        assert!(service.dirty(1).await.contains(&(id, 1)));
        service.end().await;
    });
}

#[test]
fn a_deleted_collection_is_dropped_when_that_is_said_again_and_not_if_it_is_in_use() {
    run(async {
        let mut service = Running::with(|config| config.retention.deleted_seconds = 1).await;
        let (id, used) = (new_id(), new_id());
        for id in [&id, &used] {
            service.push(id, 5).await.unwrap();
        }
        for round in 0..2 {
            let collection_ids = vec![id.clone(), used.clone()];
            let request = PurgeDirtyForCollectionRequest { collection_ids, topology_name: None };
            service.client.purge_dirty_for_collection(request).await.unwrap();
            if round == 0 {
                tokio::time::sleep(Duration::from_millis(1_100)).await;
                service.scout(&used).await;
            }
        }
        refused(service.pull(&id, 1, 5).await, Code::NotFound, "purged");
        assert_eq!(service.pull(&used, 1, 5).await.unwrap().len(), 5);
        service.end().await;
    });
}

#[test]
fn records_stay_where_the_configuration_says_so() {
    run(async {
        let mut service = Running::with(|config| config.retention.deleted_seconds = 0).await;
        let (deleted, compacted) = (new_id(), new_id());
        for id in [&deleted, &compacted] {
            service.push(id, 10).await.unwrap();
        }
        for _ in 0..3 {
            let collection_ids = vec![deleted.clone()];
            let request = PurgeDirtyForCollectionRequest { collection_ids, topology_name: None };
            service.client.purge_dirty_for_collection(request).await.unwrap();
        }
        // An hour, by default.
        service.update(&compacted, 6).await.unwrap();
        service.client.garbage_collect_phase2(collect(&compacted)).await.unwrap();
        for id in [&deleted, &compacted] {
            assert_eq!(service.pull(id, 1, 10).await.unwrap().len(), 10);
        }
        service.end().await;
    });
}

/// A log server is not asked to purge. It looks every ten seconds.
#[test]
fn what_was_compacted_is_purged_without_a_request() {
    run(async {
        let mut service = Running::with(|config| config.retention.compacted_seconds = 0).await;
        let id = new_id();
        service.push(&id, 10).await.unwrap();
        service.update(&id, 6).await.unwrap();
        let over = Instant::now() + Duration::from_secs(120);
        while service.pull(&id, 1, 1).await.is_ok() {
            assert!(Instant::now() < over, "expected them to be purged");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(service.pull(&id, 7, 4).await.unwrap().len(), 4);
        service.end().await;
    });
}

#[test]
fn a_collection_too_far_ahead_of_the_compactor_takes_no_more() {
    run(async {
        let mut service = Running::with(|config| config.limits.max_uncompacted_records = 10).await;
        let id = new_id();
        service.push(&id, 10).await.unwrap();
        let full = service.push(&id, 1).await.unwrap_err();
        assert_eq!(full.metadata().get("backoff-reason").unwrap(), "compaction");
        refused(service.push(&id, 1).await, Code::ResourceExhausted, "log needs compaction; too full");
        service.update(&id, 1).await.unwrap();
        service.push(&id, 1).await.unwrap();
        service.end().await;
    });
}

#[test]
fn what_was_compacted_long_enough_ago_is_purged_and_a_pull_says_so() {
    run(async {
        let mut service = Running::with(|config| config.retention.compacted_seconds = 0).await;
        let id = new_id();
        service.push(&id, 10).await.unwrap();
        service.client.garbage_collect_phase2(collect(&id)).await.unwrap();
        assert_eq!(service.pull(&id, 1, 10).await.unwrap().len(), 10, "nobody has compacted them");
        service.update(&id, 6).await.unwrap();
        service.client.garbage_collect_phase2(collect(&id)).await.unwrap();
        let purged = service.pull(&id, 6, 2).await.unwrap_err();
        assert_eq!(purged.metadata().get("pull-logs-reason").unwrap(), "purged");
        refused(service.pull(&id, 6, 2).await, Code::NotFound, "Some entries have been purged");
        assert_eq!(service.pull(&id, 7, 4).await.unwrap().len(), 4);
        service.end().await;
    });
}
