//! A fork has what its source had not compacted, under the same numbers, and then goes its own way.

use stratalog_service::chroma::*;
use tonic::{Code, Status};

use crate::running::{Running, new_id, refused, run};

pub(crate) async fn fork(service: &mut Running, source: &str, target: &str) -> Result<(u64, u64), Status> {
    let request = ForkLogsRequest {
        source_collection_id: source.into(),
        target_collection_id: target.into(),
        database_name: "default".into(),
        cmek: None,
    };
    let forked = service.client.fork_logs(request).await?.into_inner();
    Ok((forked.compaction_offset, forked.enumeration_offset))
}

#[test]
fn a_fork_begins_where_its_source_is_compacted() {
    run(async {
        let (mut service, source, target) = (Running::with(|_| ()).await, new_id(), new_id());
        service.push(&source, 10).await.unwrap();
        service.update(&source, 4).await.unwrap();
        assert_eq!(fork(&mut service, &source, &target).await.unwrap(), (4, 10));
        assert_eq!(service.scout(&target).await, (11, 5));
        assert_eq!(service.pull(&target, 5, 6).await.unwrap(), service.pull(&source, 5, 6).await.unwrap());
        refused(service.pull(&target, 4, 1).await, Code::NotFound, "purged");
        service.push(&source, 1).await.unwrap();
        assert_eq!(service.push(&target, 2).await.unwrap().first_inserted_record_offset, Some(11));
        assert_eq!((service.scout(&source).await.0, service.scout(&target).await.0), (12, 13));
        refused(fork(&mut service, &source, &target).await, Code::AlreadyExists, &target);
        service.end().await;
    });
}

#[test]
fn a_source_without_records_can_be_forked() {
    run(async {
        let (mut service, target) = (Running::with(|_| ()).await, new_id());
        assert_eq!(fork(&mut service, &new_id(), &target).await.unwrap(), (0, 0));
        assert_eq!(service.push(&target, 1).await.unwrap().first_inserted_record_offset, Some(1));
        service.end().await;
    });
}
