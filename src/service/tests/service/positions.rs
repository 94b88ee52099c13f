//! The log follows the positions in Chroma's system database, whichever of the two has been restored.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use stratalog::ingest::{self, IngestOptions};
use stratalog::storage::MemoryStorage;
use stratalog::{LogOffset, SeqId, StreamId};
use stratalog_service::chroma::*;
use stratalog_service::v1::submit_outcome::Outcome;
use stratalog_service::v1::{Producer, SubmitRequest};
use stratalog_service::{COMPACTION_CURSOR, Config};
use testkit::faults::FaultyStorage;
use testkit::{TIMEOUT, wait_until};
use tokio::task::JoinHandle;
use tokio::time;
use tonic::Code;

use crate::chroma::{Chroma, Client, Fault, assign};
use crate::support::*;

async fn serve(log: &TestLog, chroma: &Chroma) -> TestServer {
    serve_with(log, chroma, |_| ()).await
}

async fn serve_with(log: &TestLog, chroma: &Chroma, configure: fn(&mut Config)) -> TestServer {
    TestServer::with_log(log, |config| {
        chroma.configure(config);
        enable_status(config);
        configure(config);
    })
    .await
}

fn purge_promptly(config: &mut Config) {
    config.retention.compacted_seconds = 0;
}

/// Starts three replicas on PostgreSQL, or one service on a directory.
async fn serve_replicas(log: &TestLog, chroma: &Chroma) -> (Vec<TestServer>, Vec<Client>) {
    let mut services = Vec::new();
    for _ in 0..if is_postgres() { 3 } else { 1 } {
        services.push(serve(log, chroma).await);
    }
    let clients = services.iter().map(|service| service.client.clone()).collect();
    (services, clients)
}

async fn shut_down(services: Vec<TestServer>) {
    for service in services {
        service.shutdown().await;
    }
}

fn offsets(service: &TestServer, id: &str) -> std::ops::Range<u64> {
    let range = service.ingest.collection(parse_id(id)).log_offsets().unwrap();
    range.start.0..range.end.0
}

fn corrections(service: &TestServer, kind: &str) -> Option<u64> {
    metric(service.status_address.unwrap(), &format!("position_corrections_total{{kind=\"{kind}\"}}"))
}

/// Tasks that push numbered records to one collection, each through all replicas in turn.
struct Writers {
    is_done: Arc<AtomicBool>,
    /// The writes that are acknowledged while this is set must be read.
    is_counting: Arc<AtomicBool>,
    counted: Arc<AtomicUsize>,
    tasks: Vec<JoinHandle<Vec<String>>>,
}

impl Writers {
    fn start(clients: &[Client], id: &str, is_counting: bool) -> Writers {
        let mut writers = Writers {
            is_done: Arc::default(),
            is_counting: Arc::new(is_counting.into()),
            counted: Arc::default(),
            tasks: Vec::new(),
        };
        for writer in 0..4 {
            let is_done = writers.is_done.clone();
            let is_counting = writers.is_counting.clone();
            let counted = writers.counted.clone();
            let mut clients = clients.to_vec();
            let id = id.to_owned();
            writers.tasks.push(tokio::spawn(async move {
                let mut acknowledged = Vec::new();
                let name = new_id();
                for n in (writer..).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                    let record = OperationRecord { id: format!("{name} {n}"), ..record(0) };
                    let request = PushLogsRequest { records: vec![record.clone()], ..push_request(&id) };
                    let replica = n % clients.len();
                    let must_be_read = is_counting.load(Ordering::SeqCst);
                    if clients[replica].push_logs(request).await.is_ok() && must_be_read {
                        acknowledged.push(record.id);
                        counted.fetch_add(1, Ordering::SeqCst);
                    }
                }
                acknowledged
            }));
        }
        writers
    }

    fn wait_for_writes(&self) {
        let target = self.counted.load(Ordering::SeqCst) + 20;
        wait_until("writes are acknowledged", || self.counted.load(Ordering::SeqCst) >= target);
    }

    /// Stops the writers, and asserts that Chroma reads each acknowledged write once and in order.
    async fn check(self, chroma: &Chroma, clients: &[Client], id: &str) {
        self.wait_for_writes();
        chroma.compact(clients, 1).await;
        self.wait_for_writes();
        self.is_done.store(true, Ordering::SeqCst);
        let writes = futures_util::future::try_join_all(self.tasks).await.unwrap();
        chroma.compact(clients, 1).await;
        for acknowledged in writes {
            let mut read = chroma.get(id).records;
            let own = HashSet::<_>::from_iter(&acknowledged);
            read.retain(|record| own.contains(record));
            assert_eq!(read, acknowledged);
        }
    }
}

/// Returns a log that Chroma has compacted up to 100, and a copy of it that ends at `copied`.
async fn log_and_backup(
    chroma: &Chroma,
    id: &str,
    copied: u64,
    copy: fn(&TestLog, &TestLog),
) -> [TestLog; 2] {
    let [log, backup] = [(); 2].map(|()| TestLog::new());
    let mut service = serve(&log, chroma).await;
    service.push(id, 10).await.unwrap();
    chroma.compact(&[service.client.clone()], 1).await;
    service.push(id, copied - 10).await.unwrap();
    service.shutdown().await;
    copy(&log, &backup);
    let mut service = serve(&log, chroma).await;
    service.push(id, 100 - copied).await.unwrap();
    chroma.compact(&[service.client.clone()], 1).await;
    service.shutdown().await;
    [log, backup]
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_rolled_back_or_new_log_continues_after_the_position() {
    let copies: [fn(&TestLog, &TestLog); 3] = [TestLog::restore_to, TestLog::copy_to, |_, _| ()];
    for (copy, has_records) in copies.into_iter().zip([true, true, false]) {
        let chroma = Chroma::start();
        let id = chroma.create();
        let [_, backup] = log_and_backup(&chroma, &id, 60, copy).await;
        let (services, clients) = serve_replicas(&backup, &chroma).await;
        Writers::start(&clients, &id, true).check(&chroma, &clients, &id).await;
        assert_eq!(offsets(&services[0], &id).start, 101);
        assert!(services.iter().any(|service| corrections(service, "skipped") > Some(0)));
        let saved = || format!("{id} offsets 1 to 60");
        let end = services[0].ingest.collection(saved()).log_offsets().unwrap().end;
        assert_eq!(end, LogOffset(if has_records { 61 } else { 1 }));
        shut_down(services).await;

        let service = serve_with(&backup, &chroma, purge_promptly).await;
        let saved = service.ingest.collection(saved());
        wait_until("the saved records expire", || saved.log_offsets().unwrap().is_empty());
        service.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn database_is_restored_beneath_running_replicas() {
    require_postgres();
    let chroma = Chroma::start();
    let id = chroma.create();
    let [log, backup] = log_and_backup(&chroma, &id, 20, TestLog::copy_to).await;
    let (services, clients) = serve_replicas(&log, &chroma).await;
    Writers::start(&clients, &id, true).check(&chroma, &clients, &id).await;
    let writers = Writers::start(&clients, &id, false);
    backup.copy_to(&log);
    writers.is_counting.store(true, Ordering::SeqCst);
    writers.check(&chroma, &clients, &id).await;
    shut_down(services).await;
}

/// The replica's earlier appends are all in the backup, so the append itself notices nothing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn push_that_waits_through_a_restore_is_acknowledged_only_if_chroma_reads_it() {
    for (position, is_read) in [(5, true), (100, false)] {
        let log = TestLog::new();
        let chroma = Chroma::start();
        let schema = log.postgres_schema();
        let mut service = serve(&log, &chroma).await;
        let id = chroma.create();
        service.push(&id, 5).await.unwrap();
        // Rewriting these rows is what loading a dump does.
        let restore = format!(
            "create function {schema}.restore() returns trigger language plpgsql as
                $$ begin update {schema}.metadata set version = version; return new; end $$;
            create trigger restore before insert on {schema}.batches for each row execute function {schema}.restore()"
        );
        assert!(psql(&restore).unwrap().success());
        chroma.set_position(&id, position);
        let result = service.push(&id, 1).await;
        if is_read {
            result.unwrap();
        } else {
            assert_rejected(result, Code::Internal, "outcome of the push is unknown");
        }
        service.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_system_database_compacts_the_records_again() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let id = chroma.create();
    let (services, clients) = serve_replicas(&log, &chroma).await;
    let writers = Writers::start(&clients, &id, true);
    let mut states = Vec::new();
    for _ in 0..2 {
        writers.wait_for_writes();
        chroma.compact(&clients, 1).await;
        states.push(chroma.collections.lock().clone());
    }
    *chroma.collections.lock() = states.remove(0);
    writers.check(&chroma, &clients, &id).await;
    assert_eq!(services.iter().filter_map(|service| corrections(service, "rewound")).sum::<u64>(), 1);
    shut_down(services).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_and_fork_ask_for_the_position_first() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let ids = [chroma.create(), chroma.create()];
    for id in &ids {
        service.push(id, 150).await.unwrap();
    }
    chroma.compact(&[service.client.clone()], 1).await;
    ids.iter().for_each(|id| chroma.set_position(id, 100));
    // The target is registered only afterwards.
    let target = new_id();
    assert_eq!(service.fork(&ids[1], &target).await.unwrap(), (100, 150));
    service.push(&target, 1).await.unwrap();
    chroma.set_position(&target, 100);
    service.shutdown().await;

    let mut service = serve_with(&log, &chroma, purge_promptly).await;
    let deadline = Instant::now() + TIMEOUT;
    while offsets(&service, &ids[0]).start == 1 {
        assert!(Instant::now() < deadline, "nothing was purged");
        service.collect_garbage(&ids[0]).await;
    }
    assert_eq!(offsets(&service, &ids[0]), 101..151);
    assert_eq!(service.dirty(1).await, [&ids[0], &ids[1], &target].map(|id| (id.clone(), 101)));
    service.shutdown().await;
}

/// Chroma's compactor repairs a rollback with a report that cannot be told from a delayed one.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_report_does_not_undo_a_rollback() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve_with(&log, &chroma, purge_promptly).await;
    let id = chroma.create();
    service.push(&id, 10).await.unwrap();
    chroma.set_position(&id, 3);
    service.report(&id, 3).await.unwrap();
    service.rollback(&id, 3).await.unwrap();
    service.report(&id, 10).await.unwrap();
    service.collect_garbage(&id).await;
    assert_eq!(service.pull(&id, 4, 7).await.unwrap().len(), 7);
    assert_eq!(service.dirty(1).await, [(id, 4)]);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn position_before_the_purge_point_refuses_pushes_until_it_is_put_right() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve_with(&log, &chroma, purge_promptly).await;
    let id = chroma.create();
    let status = service.status_address.unwrap();
    service.push(&id, 150).await.unwrap();
    chroma.compact(&[service.client.clone()], 1).await;
    service.collect_garbage(&id).await;
    service.push(&id, 1).await.unwrap();
    // Chroma retries after this error, which helps only if it has used an outdated position.
    assert_rejected(service.pull(&id, 101, 51).await, Code::NotFound, "purged");
    chroma.set_position(&id, 100);
    assert_rejected(service.pull(&id, 101, 51).await, Code::FailedPrecondition, "offsets 101 to 150");
    assert_eq!(service.dirty(1).await, []);
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, "offsets 101 to 150");
    assert_rejected(service.fork(&id, &new_id()).await, Code::FailedPrecondition, "log_position to 150");
    wait_for_metric(status, "refused_collections", 1);

    chroma.set_position(&id, 150);
    service.push(&id, 1).await.unwrap();
    assert_eq!(service.dirty(1).await, [(id, 151)]);
    wait_for_metric(status, "refused_collections", 0);
    service.shutdown().await;
}

fn numbered(prefix: &str, range: std::ops::Range<u64>) -> Vec<String> {
    range.map(|n| format!("{prefix} {n}")).collect()
}

async fn push_ids(mut client: Client, id: &str, ids: &[String]) {
    let records = ids.iter().map(|id| OperationRecord { id: id.clone(), ..record(0) }).collect();
    client.push_logs(PushLogsRequest { records, ..push_request(id) }).await.unwrap();
}

/// When a job that has read lost records is registered.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Registered {
    BeforeTheCheck,
    BeforeTheFence,
    AfterTheWrites,
}

/// The log goes back from 100 records to 40: beneath running replicas on PostgreSQL, or while a directory is closed.
#[tokio::test(flavor = "multi_thread")]
async fn writes_are_read_although_a_running_compaction_has_read_lost_records() {
    let times = [Registered::BeforeTheCheck, Registered::BeforeTheFence, Registered::AfterTheWrites];
    let cases = |time| [(time, 20, true), (time, 100, true), (time, 100, false)];
    for (registered, count, uses_chromas_api) in times.into_iter().flat_map(cases) {
        let chroma = Chroma::start();
        let log = TestLog::new();
        let backup = TestLog::new();
        let id = chroma.create();
        let old = numbered("old", 0..100);
        let new = numbered("new", 0..count);
        let service = serve(&log, &chroma).await;
        push_ids(service.client.clone(), &id, &old[..40]).await;
        service.shutdown().await;
        log.copy_to(&backup);
        let (mut services, mut clients) = serve_replicas(&log, &chroma).await;
        push_ids(clients[0].clone(), &id, &old[40..]).await;
        let job = chroma.begin_job(clients[0].clone(), &id).await.unwrap();
        if is_postgres() {
            backup.copy_to(&log);
            // The replica that has lost a write reports that once.
            assert_rejected(services[0].push(&chroma.create(), 1).await, Code::Unavailable, "restored");
        } else {
            shut_down(services).await;
            backup.copy_to(&log);
            (services, clients) = serve_replicas(&log, &chroma).await;
        }

        match registered {
            Registered::BeforeTheCheck => assert!(chroma.register(job.clone())),
            Registered::BeforeTheFence => *chroma.fault.lock() = Fault::Overtaken(job.clone()),
            Registered::AfterTheWrites => {}
        }
        for (ids, service) in new.chunks(10).zip(services.iter().cycle()) {
            if uses_chromas_api {
                push_ids(service.client.clone(), &id, ids).await;
            } else {
                let records: Vec<_> = ids.iter().map(ingest::OperationRecord::delete).collect();
                connect(service.address).submit_embeddings(parse_id(&id), &records).unwrap();
            }
        }
        chroma.register(job);
        chroma.compact(&clients, 1).await;
        let kept = if registered == Registered::AfterTheWrites { 40 } else { 100 };
        assert_eq!(chroma.get(&id).records, [&old[..kept], &new].concat(), "{registered:?}");
        shut_down(services).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_is_fenced_once_before_the_first_push_of_a_history() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let id = chroma.create();
    service.scout(&id).await;
    assert_eq!(chroma.get(&id).fences, 0);
    let ids = numbered("id", 0..16);
    join_all(ids.chunks(1).map(|ids| push_ids(service.client.clone(), &id, ids))).await;
    assert_eq!((chroma.get(&id).fences, chroma.get(&id).version), (1, 1));
    chroma.compact(&[service.client.clone()], 1).await;
    service.shutdown().await;

    let (mut services, _) = serve_replicas(&log, &chroma).await;
    for service in &mut services {
        service.push(&id, 1).await.unwrap();
    }
    let stored = chroma.get(&id);
    assert_eq!((stored.fences, stored.position), (if is_postgres() { 1 } else { 2 }, 16));
    shut_down(services).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn push_is_rejected_until_the_fence_succeeds() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let [fenced, id, deleted] = [(); 3].map(|()| chroma.create());
    service.push(&fenced, 1).await.unwrap();
    *chroma.fault.lock() = Fault::NoFlushes;
    for attempts in 1..=3 {
        assert_rejected(service.push(&id, 1).await, Code::Unavailable, "cannot write the version file");
        assert_eq!((chroma.get(&id).fences, service.scout(&id).await), (attempts, (1, 1)));
        service.push(&fenced, 1).await.unwrap();
    }
    *chroma.fault.lock() = Fault::None;
    assert_eq!(service.push(&id, 1).await.unwrap().first_inserted_record_offset, Some(1));
    chroma.collections.lock().get_mut(&deleted).unwrap().is_soft_deleted = true;
    assert_rejected(service.push(&deleted, 1).await, Code::NotFound, "has been deleted");
    assert_eq!(metric(service.status_address.unwrap(), "failed_fences_total"), Some(3));
    assert_eq!(metric(service.status_address.unwrap(), "sysdb_available"), Some(1));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_that_gets_no_position_counts_as_failed() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let id = chroma.create();
    *chroma.fault.lock() = Fault::Down;
    assert_rejected(service.push(&id, 1).await, Code::Unavailable, "chroma_sysdb");
    assert_eq!(metric(service.status_address.unwrap(), "failed_fences_total"), Some(1));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn append_to_a_collection_of_chroma_waits_for_the_fence() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let id = chroma.create();
    *chroma.fault.lock() = Fault::NoFlushes;
    service.push(&id, 1).await.unwrap_err();
    let client = connect(service.address);
    let record = [ingest::OperationRecord::delete("a")];
    client.collection("not Chroma's").append(&record).unwrap();
    let pending = [(); 3].map(|()| client.collection(parse_id(&id)).submit(&record).unwrap());
    wait_until("the append is retried", || chroma.get(&id).fences > 2);
    assert_eq!(offsets(&service, &id), 1..1);
    *chroma.fault.lock() = Fault::None;
    assert_eq!(pending.map(|pending| pending.wait().unwrap().first_log_offset.0), [1, 2, 3]);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn append_to_a_collection_that_is_younger_than_the_backup_is_fenced() {
    for is_job_finished in [true, false] {
        let chroma = Chroma::start();
        let log = TestLog::new();
        let backup = TestLog::new();
        serve(&log, &chroma).await.shutdown().await;
        log.copy_to(&backup);
        let service = serve(&log, &chroma).await;
        let id = chroma.create();
        let old = numbered("old", 0..60);
        push_ids(service.client.clone(), &id, &old).await;
        let job = chroma.begin_job(service.client.clone(), &id).await.unwrap();
        if is_job_finished {
            assert!(chroma.register(job.clone()));
        }
        service.shutdown().await;

        let service = serve(&backup, &chroma).await;
        let new = numbered("new", 0..100);
        let records: Vec<_> = new.iter().map(ingest::OperationRecord::delete).collect();
        connect(service.address).submit_embeddings(parse_id(&id), &records).unwrap();
        assert!(!chroma.register(job));
        chroma.compact(std::slice::from_ref(&service.client), 1).await;
        assert_eq!(chroma.get(&id).records, if is_job_finished { [old, new].concat() } else { new });
        service.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_append_to_an_unknown_id_needs_the_system_database() {
    let chroma = Chroma::start();
    let service = serve(&TestLog::new(), &chroma).await;
    let mut client = service.ingest_client().await;
    let mut append = async |id: &str| {
        let request =
            SubmitRequest { collection: id.into(), operations: vec![record(0)], ..Default::default() };
        client.submit(request).await
    };
    let id = new_id();
    append(&id).await.unwrap();
    assert!(service.ingest.collection(parse_id(&id)).attributes().unwrap().is_empty());
    *chroma.fault.lock() = Fault::Down;
    append(&id).await.unwrap();
    append(&StreamId::named("notes").to_string()).await.unwrap();
    assert_rejected(append(&new_id()).await, Code::Unavailable, "chroma_sysdb");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_of_a_stream_keep_their_order_behind_a_slow_lookup() {
    let chroma = Chroma::start();
    let service = serve(&TestLog::new(), &chroma).await;
    *chroma.fault.lock() = Fault::Slow(Duration::from_millis(200));
    let named = StreamId::named("notes").to_string();
    // The producer's sequence numbers make a batch fail if it overtakes another.
    let request = |collection: &str, sequence| SubmitRequest {
        collection: collection.into(),
        operations: vec![record(0)],
        producer: Some(Producer { id: vec![1; 16].into(), sequence, ..Producer::default() }),
        ..Default::default()
    };
    let expired = SubmitRequest { timeout_ms: Some(0), ..request(&named, 4) };
    let requests = [
        request(&chroma.create(), 1),
        request(&named, 2),
        request("invalid", 3),
        request(&named, 3),
        expired,
        request(&named, 4),
    ];
    let call = service.ingest_client().await.submit_all(tokio_stream::iter(requests)).await;
    let mut outcomes = call.unwrap().into_inner();
    for is_accepted in [true, true, false, true] {
        let outcome = outcomes.message().await.unwrap().unwrap().outcome;
        assert_eq!(matches!(outcome, Some(Outcome::Submitted(_))), is_accepted, "{outcome:?}");
    }
    assert_eq!(outcomes.message().await.unwrap_err().code(), Code::DeadlineExceeded);
    assert_eq!(service.ingest.collection("notes").log_offsets().unwrap().end, LogOffset(3));
    service.shutdown().await;
}

/// Native appends to such a collection are not fenced.
#[tokio::test(flavor = "multi_thread")]
async fn collection_with_a_name_never_becomes_chromas() {
    let chroma = Chroma::start();
    let mut service = serve(&TestLog::new(), &chroma).await;
    let id = StreamId::named("notes").to_string();
    chroma.collections.lock().entry(id.clone()).or_default();
    assert_rejected(service.push(&id, 1).await, Code::InvalidArgument, "derived from a name");
    let request = ScoutLogsRequest { collection_id: id, ..Default::default() };
    service.client.scout_logs(request).await.unwrap();
    assert!(service.ingest.collection("notes").attributes().unwrap().is_empty());
    service.shutdown().await;
}

/// Repeats a call until it returns `true`. Each attempt is cancelled before a slow system database can answer.
async fn retry_impatiently(mut call: impl AsyncFnMut() -> bool) {
    for _ in 0..30 {
        if time::timeout(Duration::from_secs(2), call()).await == Ok(true) {
            return;
        }
    }
    panic!("no attempt has succeeded");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_system_database_delays_pushes_queries_and_polls_but_stops_none() {
    let chroma = Chroma::start();
    let log = TestLog::new();
    let mut service = serve(&log, &chroma).await;
    let ids = [(); 24].map(|()| chroma.create());
    for id in &ids {
        service.push(id, 5).await.unwrap();
    }
    service.shutdown().await;
    let [impatient, compacted, patient @ ..] = &ids;
    chroma.set_position(compacted, 3);
    let migrated = new_id();
    chroma.set_position(&migrated, 100);

    *chroma.fault.lock() = Fault::Slow(Duration::from_secs(5));
    let service = serve(&log, &chroma).await;
    let client = || service.client.clone();
    let new = numbered("new", 0..1);
    tokio::join!(
        join_all(patient.iter().map(|id| push_ids(client(), id, &new))),
        retry_impatiently(async || {
            push_ids(client(), impatient, &new).await;
            true
        }),
        retry_impatiently(async || {
            let request = ScoutLogsRequest { collection_id: migrated.clone(), ..Default::default() };
            client().scout_logs(request).await.unwrap().get_ref().first_uninserted_record_offset == 101
        }),
        retry_impatiently(async || {
            let request = GetAllCollectionInfoToCompactRequest::default();
            let view = service.ingest.admin().peek(parse_id(compacted), COMPACTION_CURSOR).unwrap();
            if view.cursor == Some(LogOffset(3)) {
                return true;
            }
            client().get_all_collection_info_to_compact(request).await.unwrap();
            false
        }),
    );
    assert!(patient.iter().all(|id| offsets(&service, id) == (1..7)));
    assert_eq!(chroma.get(impatient).fences, if is_postgres() { 1 } else { 2 });
    assert_eq!(metric(service.status_address.unwrap(), "sysdb_available"), Some(1));
    assert_eq!(metric(service.status_address.unwrap(), "failed_fences_total"), Some(0));
    service.shutdown().await;
}

/// Otherwise, the retries would fail the very compactions that can free a full database.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn fence_that_cannot_be_stored_is_not_repeated() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let schema = log.postgres_schema();
    let mut service = serve(&log, &chroma).await;
    let id = chroma.create();
    service.scout(&id).await;
    let fail = format!(
        "create function {schema}.fail() returns trigger language plpgsql as 'begin raise disk_full; end';
        create trigger fail before insert on {schema}.attributes execute function {schema}.fail()"
    );
    assert!(psql(&fail).unwrap().success());
    for _ in 0..3 {
        assert_rejected(service.push(&id, 1).await, Code::ResourceExhausted, "disk is full");
    }
    assert!(psql(&format!("drop trigger fail on {schema}.attributes")).unwrap().success());
    service.push(&id, 1).await.unwrap();
    assert_eq!(chroma.get(&id).fences, 1);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_use_of_a_collection_writes_no_checkpoint_and_starts_no_segment() {
    let log = TestLog::directory_only();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let mut files = Vec::new();
    for position in (1..=50).map(|n| 1_000_000 * n) {
        let id = new_id();
        chroma.set_position(&id, position);
        assert_eq!(service.push(&id, 1).await.unwrap().first_inserted_record_offset, Some(position + 1));
        let segments = service.ingest.log().unwrap().admin().directory_stats().unwrap().segments.len();
        let checkpoints = [0, 1].map(|n| std::fs::read(log.directory().join(format!("checkpoint-{n}"))).ok());
        files.push((segments, checkpoints));
    }
    assert!(files.iter().all(|state| *state == files[0]));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_poll_leaves_a_healthy_system_database_available() {
    let log = TestLog::directory_only();
    let chroma = Chroma::start();
    let ingest = log.open_with(testkit::buffered_options().durability(stratalog::Durability::Buffered(None)));
    let ids = Vec::from_iter((0..1_700).map(|_| chroma.create()));
    for id in &ids {
        ingest.submit_embedding(parse_id(id), &ingest::OperationRecord::delete("a")).unwrap();
        let collection = ingest.collection(parse_id(id));
        collection.cursor(COMPACTION_CURSOR).advance(SeqId(0)).unwrap();
        collection.set_attribute(stratalog::internal::CHROMA_OWNER, "").unwrap();
    }
    let mut service = TestServer::with_ingest(ingest, |config| {
        chroma.configure(config);
        enable_status(config);
    })
    .await;
    // Asking about all of them would take longer than a poll waits.
    *chroma.fault.lock() = Fault::Slow(Duration::from_millis(700));
    assert_eq!(service.dirty(1).await.len(), ids.len());
    assert_eq!(metric(service.status_address.unwrap(), "sysdb_available"), Some(1));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn position_that_no_compaction_could_reach_loses_nothing() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let id = chroma.create();
    service.push(&id, 5).await.unwrap();
    chroma.set_position(&id, 1 << 48);
    assert_eq!(service.dirty(1).await, []);
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, "missed offsets 1 to 5");
    service.ingest.submit_embedding(parse_id(&id), &ingest::OperationRecord::delete("a")).unwrap();
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, "missed offsets 1 to 6");
    let saved = |last: u64| service.ingest.collection(format!("{id} missed offsets 1 to {last}"));
    assert_eq!([5, 6].map(|last| saved(last).log_offsets().unwrap().is_empty()), [true, false]);
    saved(6).delete().unwrap();
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, "copy has been removed");
    chroma.set_position(&id, 0);
    service.push(&id, 1).await.unwrap();
    assert_eq!(offsets(&service, &id), 1..8);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uncompacted_records_from_before_the_fence_are_saved_with_missed_ones() {
    let log = TestLog::directory_only();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let id = chroma.create();
    service.push(&id, 10).await.unwrap();
    service.shutdown().await;
    let mut service = serve(&log, &chroma).await;
    service.push(&id, 5).await.unwrap();
    chroma.set_position(&id, 100);
    assert_eq!(service.dirty(1).await, []);
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, "also lacks offsets 1 to 10");
    for (name, first) in [("missed offsets 11 to 15", 11), ("unconfirmed before 11", 1)] {
        let saved = service.ingest.collection(format!("{id} {name}"));
        assert_eq!(saved.log_offsets().unwrap(), LogOffset(first)..LogOffset(16));
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn report_of_a_deletion_is_ignored_while_the_collection_is_live() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let id = chroma.create();
    service.push(&id, 5).await.unwrap();
    service.report_deleted(&[&id]).await;
    assert_eq!(service.dirty(1).await, [(id.clone(), 1)]);
    chroma.collections.lock().get_mut(&id).unwrap().is_soft_deleted = true;
    service.report_deleted(&[&id]).await;
    assert_eq!(service.dirty(1).await, []);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missed_records_outlast_a_restart_until_the_position_goes_back_or_they_are_deleted() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let ids = [chroma.create(), chroma.create()];
    for id in &ids {
        service.push(id, 5).await.unwrap();
        chroma.set_position(id, 20);
    }
    assert_eq!(service.dirty(1).await, []);
    service.shutdown().await;
    if let Some(schema) = &log.schema {
        // This changes the history, as a restart of the database does.
        assert!(psql(&format!("update {schema}.metadata set version = version")).unwrap().success());
    }

    let mut service = serve(&log, &chroma).await;
    for id in &ids {
        assert_rejected(service.push(id, 1).await, Code::FailedPrecondition, "missed offsets 1 to 5");
    }
    let deleted = service.ingest.collection(parse_id(&ids[1]));
    deleted.remove_attribute(stratalog::internal::CHROMA_OWNER).unwrap();
    deleted.delete().unwrap();
    let saved = service.ingest.collection(format!("{} missed offsets 1 to 5", ids[1]));
    assert_eq!(saved.read_page(LogOffset(1), 10, u64::MAX).unwrap().len(), 5);
    chroma.set_position(&ids[0], 3);
    assert_rejected(service.push(&ids[0], 1).await, Code::FailedPrecondition, "missed offsets 1 to 5");
    chroma.set_position(&ids[0], 0);
    for (id, offset) in ids.iter().zip([6, 21]) {
        assert_eq!(service.push(id, 1).await.unwrap().first_inserted_record_offset, Some(offset));
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unrecognized_refusal_lasts_until_the_position_goes_back() {
    const REFUSED: &str = "stratalog.chroma.refused";
    let log = TestLog::directory_only();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let values: [&[u8]; 4] = [b"Chroma has missed offsets 1 to 5", b"1 6 7", b"", b"\xff"];
    let ids = values.map(|_| chroma.create());
    for id in &ids {
        service.push(id, 5).await.unwrap();
    }
    service.shutdown().await;

    let mut service = serve(&log, &chroma).await;
    for (id, value) in ids.iter().zip(values) {
        let collection = service.ingest.collection(parse_id(id));
        chroma.set_position(id, 20);
        collection.set_attribute(REFUSED, value).unwrap();
        for position in [20, 3] {
            chroma.set_position(id, position);
            let result = service.push(id, 1).await;
            assert_rejected(result, Code::FailedPrecondition, "may have missed offsets 1 to 5");
            assert_eq!(offsets(&service, id), 1..6);
            assert_eq!(collection.attributes().unwrap()[REFUSED], value);
        }
        chroma.set_position(id, 0);
        assert_eq!(service.push(id, 1).await.unwrap().first_inserted_record_offset, Some(6));
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_replies_are_requested_in_parts() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let ids = [chroma.create(), chroma.create()];
    for id in &ids {
        service.push(id, 5).await.unwrap();
        chroma.set_position(id, 5);
    }
    *chroma.fault.lock() = Fault::LargeSchemas;
    assert_eq!(service.dirty(1).await, []);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn deleted_collection_is_purged_despite_a_long_retention_period() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let schema = log.postgres_schema();
    let mut service = serve_with(&log, &chroma, |config| {
        (config.retention.compacted_seconds, config.retention.deleted_seconds) = (25 * 3600, 12 * 3600);
    })
    .await;
    let id = chroma.create();
    service.push(&id, 5).await.unwrap();
    chroma.compact(&[service.client.clone()], 1).await;
    chroma.collections.lock().clear();
    for start in [1, 6] {
        let step = format!("update {schema}.clock set log_micros = log_micros + 26 * 3600000000");
        assert!(psql(&step).unwrap().success());
        service.collect_garbage(&id).await;
        assert_eq!(offsets(&service, &id), start..6);
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn skipping_waits_for_other_consumers() {
    let chroma = Chroma::start();
    let id = chroma.create();
    let [_, backup] = log_and_backup(&chroma, &id, 60, TestLog::copy_to).await;
    let ingest = backup.open();
    let cursor = ingest.collection(parse_id(&id)).cursor("indexer");
    cursor.advance(SeqId(0)).unwrap();
    let mut service = TestServer::with_ingest(ingest.clone(), |config| chroma.configure(config)).await;
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, "indexer");
    assert_eq!(offsets(&service, &id), 1..61);
    cursor.advance(seq_id(&ingest, parse_id(&id), 60)).unwrap();
    assert_eq!(service.push(&id, 1).await.unwrap().first_inserted_record_offset, Some(101));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_skip_is_finished_after_a_restart() {
    let options = IngestOptions::new().log(testkit::quiet_options());
    let chroma = Chroma::start();
    let serve = |ingest| TestServer::with_ingest(ingest, |config| chroma.configure(config));
    for failing_call in 1.. {
        let memory = MemoryStorage::with_system_clock();
        let id = chroma.create();
        let storage = FaultyStorage::wrap(memory.clone());
        let ingest = options.open_storage(Arc::new(storage.clone())).unwrap();
        ingest.submit_embeddings(parse_id(&id), &["a", "b"].map(ingest::OperationRecord::delete)).unwrap();
        chroma.set_position(&id, 100);
        let mut first = serve(ingest).await;
        storage.fail_nth(storage.calls() + failing_call, true);
        let is_complete = first.push(&id, 1).await.is_ok();
        first.stop().await.ok();

        let mut second = serve(options.open_storage(Arc::new(memory)).unwrap()).await;
        let first_offset = second.push(&id, 1).await.unwrap().first_inserted_record_offset.unwrap();
        assert!((101 + i64::from(is_complete)..=102).contains(&first_offset), "call {failing_call}");
        let saved = second.ingest.collection(format!("{id} offsets 1 to 2"));
        assert_eq!(saved.log_offsets().unwrap(), LogOffset(1)..LogOffset(3), "call {failing_call}");
        second.shutdown().await;
        if is_complete {
            assert!(failing_call > 10);
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_follow_an_interrupted_skip_are_saved_too() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let id = chroma.create();
    let ingest = service.ingest.clone();
    let record = [ingest::OperationRecord::delete("a")];
    let collection = ingest.collection(parse_id(&id));
    let saved = |last| format!("{id} offsets 1 to {last}");
    collection.append(&record).unwrap();
    collection.fork(saved(1), LogOffset(1)).unwrap();
    collection.append(&record).unwrap();
    chroma.set_position(&id, 100);
    service.push(&id, 1).await.unwrap();
    assert_eq!(ingest.collection(saved(2)).log_offsets().unwrap(), LogOffset(1)..LogOffset(3));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_an_answer_only_checked_collections_accept_pushes_and_nothing_is_purged() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve_with(&log, &chroma, purge_promptly).await;
    let status = service.status_address.unwrap();
    let checked = chroma.create();
    let unchecked = chroma.create();
    service.push(&checked, 10).await.unwrap();
    let entry = |id: &str, log_position| Collection { id: id.into(), log_position, ..Collection::default() };
    let faults = [
        Fault::Down,
        Fault::Reply(vec![entry(&unchecked, -1)]),
        Fault::Reply(vec![entry(&unchecked, i64::MAX)]),
        Fault::Reply(vec![entry(&unchecked, 0), entry(&unchecked, 7)]),
        Fault::Reply(vec![entry(&new_id(), 0)]),
        Fault::Reply(vec![entry(&"x".repeat(17 << 20), 0)]),
        Fault::Reply(vec![Collection::default(); 100_000]),
        Fault::Silent,
    ];
    for fault in faults {
        *chroma.fault.lock() = fault;
        assert_rejected(service.push(&unchecked, 1).await, Code::Unavailable, "backoff-reason");
        service.push(&checked, 1).await.unwrap();
        assert_eq!(service.scout(&unchecked).await, (1, 1));
        wait_for_metric(status, "sysdb_available", 0);
    }
    *chroma.fault.lock() = Fault::Down;
    chroma.set_position(&checked, 10);
    service.report(&checked, 10).await.unwrap();
    assert_eq!(service.dirty(1).await, [(checked.clone(), 1)]);
    let log_to_collect = Some(garbage_collect_phase2_request::LogToCollect::CollectionId(checked.clone()));
    let request = GarbageCollectPhase2Request { log_to_collect, database_name: "default".into() };
    assert_rejected(service.client.garbage_collect_phase2(request).await, Code::Unavailable, "chroma_sysdb");
    let request =
        PurgeDirtyForCollectionRequest { collection_ids: vec![checked.clone()], topology_name: None };
    assert_rejected(
        service.client.purge_dirty_for_collection(request).await,
        Code::Unavailable,
        "chroma_sysdb",
    );
    assert_eq!(offsets(&service, &checked), 1..19);

    *chroma.fault.lock() = Fault::None;
    service.push(&unchecked, 1).await.unwrap();
    assert_eq!(service.dirty(1).await, [(checked.clone(), 11), (unchecked.clone(), 1)]);
    service.collect_garbage(&checked).await;
    assert_eq!(offsets(&service, &checked), 11..19);
    wait_for_metric(status, "sysdb_available", 1);
    service.shutdown().await;

    // A restart forgets the checks.
    *chroma.fault.lock() = Fault::Down;
    let mut service = serve(&log, &chroma).await;
    assert_rejected(service.push(&checked, 1).await, Code::Unavailable, "chroma_sysdb");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unregistered_collection_refuses_pushes_and_keeps_its_records() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = serve(&log, &chroma).await;
    let id = chroma.create();
    service.push(&id, 5).await.unwrap();
    chroma.compact(&[service.client.clone()], 1).await;
    service.shutdown().await;
    chroma.collections.lock().clear();
    let mut service = serve_with(&log, &chroma, purge_promptly).await;
    assert_rejected(service.push(&id, 1).await, Code::NotFound, "chroma_sysdb");
    for _ in 0..3 {
        service.collect_garbage(&id).await;
    }
    assert_eq!(offsets(&service, &id), 1..6);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn chromas_api_is_not_served_and_nothing_is_purged_without_the_setting() {
    let log = TestLog::new();
    let id = new_id();
    let mut service = TestServer::with_log(&log, |_| ()).await;
    service.push(&id, 10).await.unwrap();
    service.update(&id, 10).await.unwrap();
    service.shutdown().await;

    let mut service = TestServer::with_log(&log, |config| {
        config.chroma_sysdb = None;
        purge_promptly(config);
    })
    .await;
    let log_to_collect = Some(garbage_collect_phase2_request::LogToCollect::CollectionId(id.clone()));
    let collect = GarbageCollectPhase2Request { log_to_collect, database_name: "default".into() };
    for result in [
        service.push(&id, 1).await.map(drop),
        service.pull(&id, 1, 1).await.map(drop),
        service.fork(&id, &new_id()).await.map(drop),
        service.rollback(&id, 1).await,
        service.client.scout_logs(ScoutLogsRequest::default()).await.map(drop),
        service.client.garbage_collect_phase2(collect).await.map(drop),
    ] {
        assert_rejected(result, Code::FailedPrecondition, "set chroma_sysdb");
    }
    let record = ingest::OperationRecord::delete("not Chroma's");
    connect(service.address).submit_embedding(testkit::stream(1), &record).unwrap();
    assert_eq!(offsets(&service, &id), 1..11);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn read_that_needs_records_which_a_repair_has_lost_is_not_retried() {
    let chroma = Chroma::start();
    let [damaged, log] = [(); 2].map(|()| TestLog::directory_only());
    let service = serve(&damaged, &chroma).await;
    let id = chroma.create();
    for ids in numbered("precious", 1..4).chunks(1) {
        push_ids(service.client.clone(), &id, ids).await;
    }
    service.shutdown().await;
    damaged.repair_without("precious 2", &log);
    let mut service = serve(&log, &chroma).await;
    assert_rejected(service.pull(&id, 1, 3).await, Code::FailedPrecondition, "repair");
    chroma.set_position(&id, 2);
    assert_rejected(service.pull(&id, 1, 3).await, Code::NotFound, "purged");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_number_of_compactors_needs_one_round() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let (mut services, clients) = serve_replicas(&log, &chroma).await;
    let ids = [(); 24].map(|()| chroma.create());
    for compactors in 1..=4 {
        for id in &ids {
            services[0].push(id, 1).await.unwrap();
        }
        chroma.compact(&clients, compactors).await;
        assert!(ids.iter().all(|id| chroma.get(id).position == compactors as i64), "{compactors} compactors");
    }
    shut_down(services).await;
}

#[tokio::test]
async fn jobs_of_a_dead_replica_are_offered_less_and_less_often() {
    let log = TestLog::new();
    let chroma = Chroma::start();
    let mut service = TestServer::with_log(&log, |config| {
        chroma.configure(config);
        enable_status(config);
        config.backend = Some("shared".into());
    })
    .await;
    let id = std::iter::repeat_with(|| chroma.create()).find(|id| assign(id, 2) == 1).unwrap();
    service.push(&id, 5).await.unwrap();
    let members = [service.client.clone(), Client::new(channel(([127, 0, 0, 1], 1).into()))];
    for (minutes, failures) in [(0, 2), (1, 3), (3, 3), (1, 4), (15, 4), (5, 5)] {
        advance_clock(Duration::from_mins(minutes)).await;
        for _ in 0..5 {
            chroma.compact(&members, 3).await;
        }
        assert_eq!(chroma.get(&id).failures, failures, "after {minutes} more minutes");
    }
    let status = service.status_address.unwrap();
    tokio::task::spawn_blocking(move || wait_for_metric(status, "abandoned_collections", 1)).await.unwrap();

    // Chroma's requests show that it has assigned the collection to this replica.
    chroma.collections.lock().get_mut(&id).unwrap().failures = 4;
    assert_eq!(service.dirty(1).await, []);
    service.scout(&id).await;
    chroma.compact(&members[..1], 3).await;
    assert_eq!(chroma.get(&id).position, 5);
    service.shutdown().await;
}
