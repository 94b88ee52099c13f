//! Compaction offsets and retention, which apply only to the collections that Chroma owns.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stratalog::LogOffset;
use stratalog::ingest::{self, Ingest, IngestOptions};
use stratalog::storage::MemoryStorage;
use stratalog_service::chroma::*;
use stratalog_service::v1;
use stratalog_service::{COMPACTION_CURSOR, Config, migrate};
use testkit::TIMEOUT;
use testkit::clock::ClockedStorage;
use testkit::faults::FaultyStorage;
use tonic::Code;

use crate::chroma::{Chroma, SHARED};
use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn collection_is_dirty_from_min_size_until_compacted() {
    let mut service = TestServer::start().await;
    let id = new_id();
    let small = new_id();
    service.push(&id, 10).await.unwrap();
    service.push(&small, 9).await.unwrap();
    assert_eq!(service.dirty(10).await, [(id.clone(), 1)]);
    service.update(&id, 4).await.unwrap();
    assert_eq!((service.scout(&id).await, service.dirty(10).await), ((11, 5), vec![]));
    let mut dirty = service.dirty(1).await;
    dirty.sort();
    assert_eq!(dirty, [(id.clone(), 5), (small.clone(), 1)]);
    service.update(&id, 10).await.unwrap();
    service.update(&small, 9).await.unwrap();
    assert_eq!(service.dirty(0).await, []);
    SHARED.set_position(&id, 3);
    service.rollback(&id, 3).await.unwrap();
    assert_eq!((service.scout(&id).await, service.dirty(1).await), ((11, 4), vec![(id, 4)]));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_rollback_keeps_its_records() {
    let options = IngestOptions::new().log(testkit::quiet_options());
    let configure = |config: &mut Config| config.retention.compacted_seconds = 0;
    for failing_call in 1.. {
        let memory = MemoryStorage::with_system_clock();
        let id = new_id();
        let storage = FaultyStorage::wrap(memory.clone());
        let mut first =
            TestServer::with_ingest(options.open_storage(Arc::new(storage.clone())).unwrap(), |_| ()).await;
        first.push(&id, 10).await.unwrap();
        first.update(&id, 8).await.unwrap();
        SHARED.set_position(&id, 3);
        storage.fail_nth(storage.calls() + failing_call, true);
        let is_complete = first.rollback(&id, 3).await.is_ok();
        first.stop().await.ok();

        let mut second =
            TestServer::with_ingest(options.open_storage(Arc::new(memory)).unwrap(), configure).await;
        second.report(&id, 8).await.unwrap();
        second.collect_garbage(&id).await;
        assert_eq!(second.pull(&id, 4, 7).await.unwrap().len(), 7);
        second.shutdown().await;
        if is_complete {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_report_leaves_no_compacted_record_without_a_timer() {
    let options = IngestOptions::new().log(testkit::quiet_options());
    for failing_call in 1.. {
        let memory = MemoryStorage::with_system_clock();
        let id = new_id();
        let storage = FaultyStorage::wrap(memory.clone());
        let mut first =
            TestServer::with_ingest(options.open_storage(Arc::new(storage.clone())).unwrap(), |_| ()).await;
        first.push(&id, 10).await.unwrap();
        storage.fail_nth(storage.calls() + failing_call, true);
        let is_complete = first.update(&id, 8).await.is_ok();
        first.stop().await.ok();

        let mut second =
            TestServer::with_ingest(options.open_storage(Arc::new(memory)).unwrap(), purge_promptly).await;
        let (end, uncompacted) = second.scout(&id).await;
        purge_compacted(&mut second, &[id], &[(end - uncompacted) as u64]).await;
        second.shutdown().await;
        if is_complete {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn step_of_the_clock_purges_nothing() {
    let log = TestLog::new();
    let id = new_id();
    let hour = 3_600_000_000;
    let clock = ClockedStorage::at(1_000_000 * hour);
    let mut service = match log.schema {
        Some(_) => TestServer::with_log(&log, |_| ()).await,
        None => {
            TestServer::with_ingest(
                IngestOptions::new().open_storage(Arc::new(clock.clone())).unwrap(),
                |_| (),
            )
            .await
        }
    };
    service.push(&id, 5).await.unwrap();
    service.update(&id, 3).await.unwrap();
    let update_clock = |change: String| {
        assert!(
            psql(&format!("update {}.clock set {change}", log.schema.as_ref().unwrap())).unwrap().success()
        );
    };
    for step in [48 * hour, -96 * hour] {
        match log.schema {
            Some(_) => update_clock(format!("unix_micros = unix_micros - ({step})")),
            None => clock.set(1_000_000 * hour + step),
        }
        service.collect_garbage(&id).await;
        assert_eq!(record_count(&service, &id), 5);
    }
    match log.schema {
        Some(_) => update_clock(format!("log_micros = log_micros + {hour}")),
        None => clock.advance(hour),
    }
    purge_compacted(&mut service, &[id], &[2]).await;
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_collection_is_dirty_regardless_of_size() {
    let mut service = TestServer::with_config(|config| config.limits.compact_after_seconds = 1).await;
    let id = new_id();
    let start = Instant::now();
    service.push(&id, 1).await.unwrap();
    assert!(service.dirty(10).await.is_empty() || start.elapsed() >= Duration::from_secs(1));
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    assert_eq!(service.dirty(10).await, [(id, 1)]);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn times_in_the_future_delay_neither_compaction_nor_purges() {
    let year_2200_millis = 7_258_118_400_000;
    let id = new_id();
    let storage = Arc::new(ClockedStorage::at(year_2200_millis * 1_000));
    let mut service =
        TestServer::with_ingest(IngestOptions::new().open_storage(storage).unwrap(), purge_promptly).await;
    service.push(&id, 5).await.unwrap();
    assert_eq!(service.dirty(10).await, [(id.clone(), 1)]);
    // The log's clock starts again if its file is lost.
    let timer = format!("stratalog.chroma.compacted.{year_2200_millis:020}");
    service.ingest.collection(parse_id(&id)).set_attribute(&timer, "3").unwrap();
    service.update(&id, 3).await.unwrap();
    purge_compacted(&mut service, &[id], &[2]).await;
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_offset_is_monotonic_and_bounded() {
    let mut service = TestServer::start().await;
    let id = new_id();
    service.push(&id, 10).await.unwrap();
    for (position, compacted) in [(5, 6), (3, 6), (5, 6), (0, 6), (10, 11)] {
        service.update(&id, position).await.unwrap();
        assert_eq!(service.scout(&id).await, (11, compacted));
    }
    service.report(&id, 11).await.unwrap();
    assert_eq!(service.scout(&id).await, (11, 11));
    assert_rejected(service.update(&id, -1).await, Code::InvalidArgument, "found -1");
    assert_rejected(service.rollback(&id, 11).await, Code::FailedPrecondition, "position 11");
    assert_rejected(service.rollback(&new_id(), 0).await, Code::NotFound, "compaction");
    let uncompacted = new_id();
    service.push(&uncompacted, 2).await.unwrap();
    service.rollback(&uncompacted, 1).await.unwrap_err();
    service.shutdown().await;
}

/// When a cluster switches to this service, its compactor reports positions for unknown collections.
#[tokio::test(flavor = "multi_thread")]
async fn unknown_collection_continues_at_reported_offset() {
    let mut service = TestServer::start().await;
    let id = new_id();
    for (position, next) in [(100, 101), (150, 151), (50, 151), (150, 151), (5_000, 5_001)] {
        service.update(&id, position).await.unwrap();
        assert_eq!(service.scout(&id).await, (next, next));
    }
    assert_eq!(service.push(&id, 3).await.unwrap().first_inserted_record_offset, Some(5_001));
    assert_eq!(service.dirty(1).await, [(id.clone(), 5_001)]);
    assert_eq!(service.pull(&id, 5_001, 3).await.unwrap().len(), 3);
    assert_rejected(service.update(&new_id(), i64::MAX - 1).await, Code::InvalidArgument, "log_offset");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_collection_is_not_dirty_until_written() {
    let mut service = TestServer::start().await;
    let id = new_id();
    let other = new_id();
    service.push(&id, 5).await.unwrap();
    service.push(&other, 5).await.unwrap();
    service.report_deleted(&[&id]).await;
    assert_eq!(service.dirty(1).await, [(other, 1)]);
    service.push(&id, 1).await.unwrap();
    assert!(service.dirty(1).await.contains(&(id, 1)));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmed_deletion_purges_only_unused_collections() {
    let mut service = TestServer::with_config(|config| config.retention.deleted_seconds = 1).await;
    let id = new_id();
    let active = new_id();
    for id in [&id, &active] {
        service.push(id, 5).await.unwrap();
    }
    service.report_deleted(&[&id, &active]).await;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    service.scout(&active).await;
    service.report_deleted(&[&id, &active]).await;
    assert_eq!(record_count(&service, &id), 0);
    assert_eq!(service.pull(&active, 1, 5).await.unwrap().len(), 5);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_settings_prevent_purging() {
    let mut service = TestServer::with_config(|config| config.retention.deleted_seconds = 0).await;
    let deleted = new_id();
    let compacted = new_id();
    for id in [&deleted, &compacted] {
        service.push(id, 10).await.unwrap();
    }
    for _ in 0..3 {
        service.report_deleted(&[&deleted]).await;
    }
    // Compacted records are retained for an hour by default.
    service.update(&compacted, 6).await.unwrap();
    service.collect_garbage(&compacted).await;
    for id in [&deleted, &compacted] {
        assert_eq!(service.pull(id, 1, 10).await.unwrap().len(), 10);
    }
    service.shutdown().await;
}

/// Chroma never requests a purge, so the service runs one every ten seconds.
#[tokio::test]
async fn compacted_records_are_purged_in_background() {
    let mut service = TestServer::with_config(|config| config.retention.compacted_seconds = 0).await;
    let id = new_id();
    service.push(&id, 10).await.unwrap();
    service.update(&id, 6).await.unwrap();
    advance_clock(Duration::from_secs(10)).await;
    let deadline = Instant::now() + TIMEOUT;
    while service.pull(&id, 1, 1).await.is_ok() {
        assert!(Instant::now() < deadline, "the records were not purged");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(service.pull(&id, 7, 4).await.unwrap().len(), 4);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_backlog_applies_backpressure() {
    let mut service = TestServer::with_config(|config| config.limits.max_uncompacted_records = 10).await;
    let id = new_id();
    service.push(&id, 10).await.unwrap();
    let status = service.push(&id, 1).await.unwrap_err();
    assert_eq!(status.metadata().get("backoff-reason").unwrap(), "compaction");
    assert_rejected(service.push(&id, 1).await, Code::ResourceExhausted, "log needs compaction; too full");
    service.update(&id, 1).await.unwrap();
    service.push(&id, 1).await.unwrap();
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_collection_purges_compacted_records() {
    let mut service = TestServer::with_config(|config| config.retention.compacted_seconds = 0).await;
    let id = new_id();
    service.push(&id, 10).await.unwrap();
    service.collect_garbage(&id).await;
    assert_eq!(service.pull(&id, 1, 10).await.unwrap().len(), 10, "uncompacted records must be kept");
    service.update(&id, 6).await.unwrap();
    service.collect_garbage(&id).await;
    let status = service.pull(&id, 6, 2).await.unwrap_err();
    assert_eq!(status.metadata().get("pull-logs-reason").unwrap(), "purged");
    assert_rejected(service.pull(&id, 6, 2).await, Code::NotFound, "Some entries have been purged");
    assert_eq!(service.pull(&id, 7, 4).await.unwrap().len(), 4);
    service.shutdown().await;
}

fn purge_promptly(config: &mut Config) {
    (config.retention.compacted_seconds, config.retention.deleted_seconds) = (0, 1);
}

/// Writes five records through the library, and optionally a `compaction` cursor.
fn write(log: &Ingest, id: &str, compacted: Option<usize>) {
    let id = parse_id(id);
    let seq_ids = log.submit_embeddings(id, &vec![ingest::OperationRecord::delete("a"); 5]).unwrap();
    if let Some(offset) = compacted {
        log.collection(id).cursor(COMPACTION_CURSOR).advance(seq_ids[offset - 1]).unwrap();
    }
}

fn record_count(service: &TestServer, id: &str) -> u64 {
    let range = service.ingest.collection(parse_id(id)).log_offsets().unwrap();
    range.end.0 - range.start.0
}

async fn dirty_ids(service: &mut TestServer) -> Vec<String> {
    let ids: Vec<_> = service.dirty(1).await.into_iter().map(|(id, _)| id).collect();
    let response = service.client.inspect_dirty_log(InspectDirtyLogRequest {}).await.unwrap();
    assert_eq!(response.into_inner().markers.len(), ids.len());
    ids
}

/// Collects garbage until the collections have the `expected` numbers of records.
///
/// The background purge can take over a collection, and finish after the call has returned.
async fn purge_compacted(service: &mut TestServer, ids: &[String], expected: &[u64]) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        for id in ids.iter().chain(ids) {
            service.collect_garbage(id).await;
        }
        let counts: Vec<_> = ids.iter().map(|id| record_count(service, id)).collect();
        if counts == expected {
            return;
        }
        assert!(Instant::now() < deadline, "expected {expected:?}, found {counts:?}");
    }
}

/// Reports the collections as deleted both before and after their retention period.
async fn confirm_deleted(service: &mut TestServer, ids: &[String]) {
    service.report_deleted(ids).await;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    service.report_deleted(ids).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ownership_survives_migration() {
    let source = TestLog::directory_only();
    let target = TestLog::new();
    let mut service = TestServer::with_log(&source, |_| ()).await;
    let ids = [new_id(), new_id(), testkit::stream(1).to_string(), new_id(), new_id()];
    let [pushed, chroma_fork, submitted, library, library_fork] = &ids;
    service.push(pushed, 5).await.unwrap();
    service.update(pushed, 2).await.unwrap();
    service.fork(pushed, chroma_fork).await.unwrap();
    SHARED.set_position(chroma_fork, 2);
    let mut stub = service.ingest_client().await;
    let operations = (0..5).map(record).collect();
    stub.submit(v1::SubmitRequest { collection: submitted.clone(), operations, ..Default::default() })
        .await
        .unwrap();
    write(&service.ingest, library, None);
    service.ingest.collection(parse_id(pushed)).fork(parse_id(library_fork), LogOffset(1)).unwrap();
    assert_eq!(dirty_ids(&mut service).await, ids[..2]);
    service.shutdown().await;

    let [from, to] = [&source, &target].map(|log| log.arguments().remove(1));
    migrate::run(&from, &to, true, |_, _| ()).unwrap();
    let mut service = TestServer::with_log(&target, purge_promptly).await;
    assert_eq!(dirty_ids(&mut service).await, ids[..2]);
    for id in &ids[..2] {
        service.update(id, 3).await.unwrap();
    }
    purge_compacted(&mut service, &ids, &[2, 2, 5, 5, 5]).await;
    confirm_deleted(&mut service, &ids).await;
    assert_eq!(ids.each_ref().map(|id| record_count(&service, id)), [0, 0, 5, 5, 5]);

    // Chroma no longer owns the ID of a deleted collection.
    write(&service.ingest, pushed, None);
    assert!(!dirty_ids(&mut service).await.contains(pushed));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn chroma_owns_its_forks_without_a_push() {
    let mut service = TestServer::with_config(purge_promptly).await;
    let ids = [new_id(), new_id()];
    write(&service.ingest, &ids[0], None);
    service.fork(&ids[0], &ids[1]).await.unwrap();
    assert_eq!(dirty_ids(&mut service).await, ids);
    confirm_deleted(&mut service, &ids[1..]).await;
    assert_eq!(ids.map(|id| record_count(&service, &id)), [5, 0]);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn collections_of_other_writers_are_compacted_once_chroma_uses_them() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let ids = [(); 4].map(|()| new_id());
    let [compacted, queried, pushed, unregistered] = &ids;
    let mut service = TestServer::with_log(&log, |config| {
        chroma.configure(config);
        purge_promptly(config);
    })
    .await;
    ids.iter().for_each(|id| write(&service.ingest, id, None));
    ids[..3].iter().for_each(|id| chroma.set_position(id, 2));
    assert_eq!(service.dirty(1).await, []);
    service.update(compacted, 2).await.unwrap();
    service.scout(queried).await;
    service.push(pushed, 1).await.unwrap();
    service.scout(unregistered).await;
    assert_eq!(dirty_ids(&mut service).await, ids[..3]);
    purge_compacted(&mut service, &ids, &[3, 3, 4, 5]).await;
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_that_chroma_read_before_its_deletion_is_not_offered() {
    let mut service = TestServer::start().await;
    let id = new_id();
    write(&service.ingest, &id, None);
    service.scout(&id).await;
    service.ingest.collection(parse_id(&id)).remove_attribute(stratalog::internal::CHROMA_OWNER).unwrap();
    service.ingest.delete_log(parse_id(&id)).unwrap();
    write(&service.ingest, &id, None);
    assert_eq!(service.dirty(1).await, []);
    service.shutdown().await;
}

/// Each step runs in a new server, which shares only the log with the others, as a replica does.
#[tokio::test(flavor = "multi_thread")]
async fn timers_and_deletion_marks_survive_restarts() {
    let log = TestLog::new();
    let ids = [(); 5].map(|()| new_id());
    let [compacted, deleted, scouted, read, written] = &ids;
    let mut service = TestServer::with_log(&log, |_| ()).await;
    for id in &ids {
        service.push(id, 5).await.unwrap();
    }
    service.update(compacted, 2).await.unwrap();
    service.report_deleted(&ids[1..]).await;
    service.shutdown().await;

    let mut service = TestServer::with_log(&log, |_| ()).await;
    assert_eq!(dirty_ids(&mut service).await, ids[..1]);
    service.scout(scouted).await;
    connect(service.address).collection(parse_id(read)).read_page(LogOffset(1), 1, 1).unwrap();
    write(&service.ingest, written, None);
    // Inspecting a collection does not count as using it.
    let inspected = connect(service.address).collection(parse_id(deleted));
    inspected.stats().unwrap();
    inspected.cursors().unwrap();
    inspected.cursor(COMPACTION_CURSOR).backlog().unwrap();
    assert!(inspected.attribute("stratalog.chroma.deleted").unwrap().is_some());
    drop(inspected);
    service.shutdown().await;

    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let mut service = TestServer::with_log(&log, |config| {
        (config.retention.compacted_seconds, config.retention.deleted_seconds) = (1, 1);
    })
    .await;
    service.collect_garbage(compacted).await;
    service.report_deleted(&ids[1..]).await;
    assert_eq!(ids.each_ref().map(|id| record_count(&service, id)), [3, 0, 5, 5, 10]);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_report_starts_its_own_retention_period() {
    let log = TestLog::new();
    let id = new_id();
    let mut service = TestServer::with_log(&log, |_| ()).await;
    service.push(&id, 30).await.unwrap();
    for position in 1..=20 {
        service.update(&id, position).await.unwrap();
    }
    service.shutdown().await;
    let mut service = TestServer::with_log(&log, |config| config.retention.compacted_seconds = 1).await;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    service.collect_garbage(&id).await;
    assert_eq!(record_count(&service, &id), 10);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn size_limits_slow_chroma_down_instead_of_dropping_its_records() {
    for setting in ["max_log_bytes", "max_collection_bytes"] {
        let log = TestLog::new();
        let id = new_id();
        let other = testkit::stream(1);
        let variable = format!("STRATALOG_RETENTION__PAST_CURSORS__{}", setting.to_uppercase());
        let (daemon, address) = Daemon::spawn(Daemon::command(&log).env(variable, "1000"));
        let mut chroma = log_service_client::LogServiceClient::new(channel(address));
        let request = PushLogsRequest { records: (0..50).map(record).collect(), ..push_request(&id) };
        let mut pushed = 0;
        let deadline = Instant::now() + TIMEOUT;
        let result = loop {
            match chroma.push_logs(request.clone()).await {
                Ok(_) if pushed < 100 || Instant::now() < deadline => pushed += 50,
                result => break result,
            }
        };
        assert_eq!(result.as_ref().unwrap_err().metadata().get("backoff-reason").unwrap(), "compaction");
        assert_rejected(result, Code::ResourceExhausted, setting);

        // Once retention has overrun another consumer, it has also considered Chroma's older records.
        let client = connect(address);
        client.collection(other).cursor("slow").advance(stratalog::SeqId(0)).unwrap();
        testkit::wait_until("retention overruns the cursor", || {
            client.submit_embedding(other, &ingest::OperationRecord::delete("a".repeat(2_000))).unwrap();
            client.collection(other).log_offsets().unwrap().start > LogOffset(1)
        });
        assert_eq!(
            client.collection(parse_id(&id)).log_offsets().unwrap(),
            LogOffset(1)..LogOffset(pushed + 1)
        );

        SHARED.advance(&id, pushed as i64);
        chroma.update_collection_log_offset(offset_request(&id, pushed as i64)).await.unwrap();
        let deadline = Instant::now() + TIMEOUT;
        while chroma.push_logs(request.clone()).await.is_err() {
            assert!(Instant::now() < deadline, "pushes are still rejected");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        drop((client, chroma));
        daemon.terminate();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_service_purges_what_a_restored_system_database_needs() {
    let log = TestLog::new();
    let id = new_id();
    let other = testkit::stream(1);
    let mut command = Daemon::command(&log);
    for policy in ["UP_TO_CURSORS", "PAST_CURSORS"] {
        command.env(format!("STRATALOG_RETENTION__{policy}__MAX_AGE_SECONDS"), "1");
    }
    let (daemon, address) = Daemon::spawn(&mut command);
    let mut chroma = log_service_client::LogServiceClient::new(channel(address));
    let client = connect(address);
    let request = PushLogsRequest { records: (0..50).map(record).collect(), ..push_request(&id) };
    chroma.push_logs(request.clone()).await.unwrap();
    SHARED.advance(&id, 50);
    chroma.update_collection_log_offset(offset_request(&id, 50)).await.unwrap();

    // Once retention has purged a newer record, it has also considered Chroma's.
    client.submit_embedding(other, &ingest::OperationRecord::delete("a")).unwrap();
    testkit::wait_until("retention runs", || client.collection(other).log_offsets().unwrap().is_empty());
    let collection = client.collection(parse_id(&id));
    client.purge_log(collection.id()).unwrap();
    client.apply_retention(&stratalog::Retention::new().max_log_bytes(1)).unwrap();
    collection.purge(seq_id(&client, collection.id(), 50)).unwrap_err();
    assert_eq!(collection.log_offsets().unwrap(), LogOffset(1)..LogOffset(51));

    SHARED.set_position(&id, 0);
    SHARED.register(SHARED.begin_job(chroma, &id).await.unwrap());
    assert_eq!(SHARED.get(&id).records.len(), 50);
    drop((collection, client));
    daemon.terminate();
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_that_lost_uncompacted_records_rejects_pushes_until_chroma_is_past_them() {
    let log = TestLog::new();
    let id = new_id();
    let mut service = TestServer::with_log(&log, |_| ()).await;
    service.push(&id, 5).await.unwrap();
    service.shutdown().await;
    let retention = stratalog::Retention::new().max_age(Duration::from_millis(1));
    let other_program = match log.schema {
        #[cfg(feature = "postgres")]
        Some(_) => {
            let options = stratalog_postgres::PostgresOptions::new().allow_single_node(true);
            options.retention_past_cursors(retention).connect(&log.arguments()[1]).unwrap()
        }
        _ => log.open_with(stratalog::Options::new().retention_past_cursors(retention)),
    };
    let stream = parse_id(&id);
    testkit::wait_until("the records are purged", || {
        other_program.collection(stream).log_offsets().unwrap().is_empty()
    });
    other_program.close().unwrap();

    let mut service = TestServer::with_log(&log, |_| ()).await;
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, "log_position to 5");
    service.update(&id, 5).await.unwrap();
    assert_eq!(service.push(&id, 1).await.unwrap().first_inserted_record_offset, Some(6));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_that_was_deleted_from_the_log_rejects_pushes_until_chroma_is_past_them() {
    let mut service = TestServer::start().await;
    let id = new_id();
    let stream = parse_id(&id);
    service.push(&id, 5).await.unwrap();
    service.update(&id, 2).await.unwrap();
    for _ in 0..2 {
        for ingest in [&connect(service.address), &service.ingest] {
            let error = ingest.delete_log(stream).unwrap_err().to_string();
            assert!(error.contains("belongs to a Chroma cluster"), "{error}");
            assert_eq!(ingest.collection(stream).log_offsets().unwrap(), LogOffset(1)..LogOffset(6));
        }
        // This proves nothing, because Chroma also reports collections that are not registered yet.
        service.report_deleted(std::slice::from_ref(&id)).await;
    }
    service.ingest.collection(stream).remove_attribute(stratalog::internal::CHROMA_OWNER).unwrap();
    connect(service.address).delete_log(stream).unwrap();
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, "log_position to 5");
    // A job that was running during the deletion does not close the gap.
    service.update(&id, 4).await.unwrap();
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, "log_position to 5");
    assert_rejected(service.fork(&id, &new_id()).await, Code::FailedPrecondition, "log_position to 5");
    service.update(&id, 5).await.unwrap();
    assert_eq!(service.push(&id, 1).await.unwrap().first_inserted_record_offset, Some(6));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_of_all_collections_delays_purges_until_it_has_finished() {
    let mut service = TestServer::with_config(purge_promptly).await;
    let ingest = service.ingest.clone();
    let subscribe = || ingest.subscribe_all(stratalog::Start::cursor("indexer"), |_, _| Ok(())).unwrap();
    drop(subscribe());
    let ids = [new_id(), new_id()];
    let [compacted, deleted] = &ids;
    for id in &ids {
        service.push(id, 10).await.unwrap();
    }
    service.update(compacted, 6).await.unwrap();
    for (expected, is_consuming) in [([10, 10], false), ([4, 0], true)] {
        let indexer = is_consuming.then(subscribe);
        if let Some(indexer) = &indexer {
            tokio::task::block_in_place(|| {
                testkit::wait_until("it finishes", || indexer.status().unwrap().is_empty())
            });
        }
        service.report_deleted(&[deleted]).await;
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        service.report_deleted(&[deleted]).await;
        purge_compacted(&mut service, &ids, &expected).await;
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_that_only_purges_does_not_keep_a_deleted_collection() {
    let mut service = TestServer::with_config(purge_promptly).await;
    let id = new_id();
    service.push(&id, 5).await.unwrap();
    let last = seq_id(&service.ingest, parse_id(&id), 5);
    let address = service.address;
    let start_consumer = || {
        let options = stratalog::SubscribeOptions::from(stratalog::Start::cursor("indexer")).purge(true);
        let indexer = connect(address).subscribe_all(options, |_, _| Ok(())).unwrap();
        indexer.wait_for(parse_id(&id), last, TIMEOUT).unwrap();
        indexer
    };
    tokio::task::block_in_place(|| drop(start_consumer()));
    service.report_deleted(&[&id]).await;

    // Chroma's cursors hold the purge back, so the consumer tries again, also after a restart.
    let indexer = tokio::task::block_in_place(start_consumer);
    tokio::task::block_in_place(|| connect(address).purge_log(parse_id(&id)).unwrap());
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    service.report_deleted(&[&id]).await;
    assert_eq!(record_count(&service, &id), 0);
    drop(indexer);
    service.shutdown().await;
}
