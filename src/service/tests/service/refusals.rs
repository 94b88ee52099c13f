//! What cannot be done is refused: with the code that clients act on, and nothing is written.

use stratalog_service::chroma::*;
use tonic::Code;

use crate::running::{Running, new_id, push, record, refused, run};

#[test]
fn a_push_that_is_wrong_is_refused_and_writes_nothing() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        let of = |change: &dyn Fn(&mut PushLogsRequest)| {
            let mut request = PushLogsRequest { records: vec![record(1), record(2)], ..push(&id) };
            change(&mut request);
            request
        };
        let vector = |dimension, bytes: usize, encoding| {
            Some(Vector { dimension, vector: vec![0; bytes].into(), encoding })
        };
        let wrong: [(PushLogsRequest, &str); 12] = [
            (of(&|push| push.records.clear()), "Too few records"),
            (of(&|push| push.collection_id = "seven".into()), "Failed to parse collection id"),
            (of(&|push| push.collection_id = String::new()), "Failed to parse collection id"),
            (of(&|push| push.database_name = "ab".into()), "Database name invalid"),
            (of(&|push| push.cmek = Some(Cmek::default())), "cmek"),
            (of(&|push| push.records[1].operation = 5), "record 1: operation"),
            (of(&|push| push.records[1].operation = -1), "record 1: operation"),
            (of(&|push| push.records[1].vector = vector(3, 8, 0)), "expected 3 numbers"),
            (of(&|push| push.records[1].vector = vector(-1, 0, 0)), "expected -1 numbers"),
            (of(&|push| push.records[1].vector = vector(2, 7, 0)), "found 7 bytes"),
            (of(&|push| push.records[1].vector = vector(1, 4, 9)), "found 9"),
            (of(&|push| push.records[1].id = "x".repeat(70_000)), "id"),
        ];
        for (request, said) in wrong {
            refused(service.client.push_logs(request).await, Code::InvalidArgument, said);
        }
        let topology = of(&|push| push.database_name = "eu+default".into());
        refused(service.client.push_logs(topology).await, Code::NotFound, "topology");
        assert_eq!(service.scout(&id).await, (1, 1));
        service.end().await;
    });
}

#[test]
fn a_pull_beyond_what_is_there_is_refused() {
    run(async {
        let (mut service, id) = (Running::with(|_| ()).await, new_id());
        service.push(&id, 5).await.unwrap();
        for (start, size) in [(1, 6), (5, 2), (6, 1), (0, 1), (-3, 1), (i64::MAX, i32::MAX)] {
            refused(service.pull(&id, start, size).await, Code::NotFound, "pull-logs-reason");
        }
        refused(service.pull(&id, 1, -1).await, Code::InvalidArgument, "batch_size");
        service.end().await;
    });
}

#[test]
fn a_message_over_the_limit_is_refused_and_one_that_would_be_is_not_sent() {
    run(async {
        let mut service = Running::with(|config| config.limits.max_message_bytes = 100_000).await;
        let id = new_id();
        for _ in 0..3 {
            service.push(&id, 1_000).await.unwrap();
        }
        let too_large = service.push(&id, 10_000).await;
        refused(too_large, Code::OutOfRange, "100000");
        refused(service.pull(&id, 1, 3_000).await, Code::ResourceExhausted, "reduce batch_size");
        assert_eq!(service.pull(&id, 1, 500).await.unwrap().len(), 500);
        service.end().await;
    });
}

#[test]
fn what_needs_another_storage_is_refused_as_chromas_own_logs_do() {
    run(async {
        let (mut service, collection_id) = (Running::with(|_| ()).await, new_id());
        let seal = SealLogRequest { collection_id: collection_id.clone() };
        refused(service.client.seal_log(seal).await, Code::FailedPrecondition, "sealing");
        let migrate = MigrateLogRequest { collection_id: collection_id.clone() };
        refused(service.client.migrate_log(migrate).await, Code::FailedPrecondition, "migration");
        let fragments = ScoutLogFragmentsRequest { collection_id, ..Default::default() };
        refused(service.client.scout_log_fragments(fragments).await, Code::Unimplemented, "PullLogs");
        service.end().await;
    });
}
