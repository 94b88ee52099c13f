//! A push under a condition is written only if nobody else wrote those ids since the writer looked.

use stratalog::LogOffset;
use stratalog_service::chroma::*;
use tonic::{Code, Status};

use crate::running::{Running, new_id, push, record, refused, run};

async fn push_if(service: &mut Running, id: &str, next: i64, read: &[&str], n: u64) -> Result<(), Status> {
    let read_ids = read.iter().map(|id| (*id).to_owned()).collect();
    let condition = Some(PushLogsCondition { observed_log_offset: next, read_ids });
    let request = PushLogsRequest { records: vec![record(n)], condition, ..push(id) };
    service.client.push_logs(request).await.map(drop)
}

#[test]
fn an_id_that_was_read_or_is_written_and_was_written_since_is_a_conflict() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        service.push(&id, 3).await.unwrap();
        push_if(&mut service, &id, 4, &["id 0", "id 1"], 7).await.unwrap();
        // A writer that looked before that.
        for (read, written) in [(&["id 7"][..], 9), (&[][..], 7)] {
            let conflict = push_if(&mut service, &id, 4, read, written).await.unwrap_err();
            assert_eq!((conflict.code(), conflict.message()), (Code::Aborted, "conditional write conflict"));
        }
        push_if(&mut service, &id, 4, &["id 1"], 9).await.unwrap();
        assert_eq!(service.scout(&id).await.0, 6);
        service.end().await;
    });
}

#[test]
fn a_condition_that_says_nothing_sensible_is_refused() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        service.push(&id, 5).await.unwrap();
        for next in [-1, 7, i64::MAX] {
            refused(push_if(&mut service, &id, next, &[], 9).await, Code::InvalidArgument, "expected");
        }
        refused(push_if(&mut service, &id, 6, &[""], 9).await, Code::InvalidArgument, "empty");
        refused(push_if(&mut service, &id, 0, &[], 9).await, Code::FailedPrecondition, "found 0");
        service.update(&id, 3).await.unwrap();
        let third = service.ingest.seq_id_at(id.parse().unwrap(), LogOffset(3)).unwrap().unwrap();
        service.ingest.purge_upto(id.parse().unwrap(), third).unwrap();
        refused(push_if(&mut service, &id, 2, &[], 9).await, Code::FailedPrecondition, "purged");
        assert_eq!(service.scout(&id).await.0, 6);
        service.end().await;
    });
}
