//! The requests that serve many collections at once, and the consumers that rely on them.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::internal::Incident;
use stratalog::{Error, ErrorKind, Start, StreamId, SubscribeOptions};
use stratalog_service::v1::{self, saved::Outcome};
use testkit::store::MemoryStore;
use testkit::wrapped::Gate;
use testkit::{TIMEOUT, wait_until};
use tokio::runtime::Runtime;
use tonic::{Code, Request};

use crate::proxy;
use crate::support::*;

const TENANTS: usize = 1_000;

fn append_to_tenants(ingest: &Ingest, count: usize) {
    let records = [OperationRecord::delete("a")];
    let pending = Vec::from_iter(
        (0..count).map(|n| ingest.collection(format!("tenant-{n}")).submit(&records).unwrap()),
    );
    pending.into_iter().for_each(|append| _ = append.wait().unwrap());
}

fn requests(service: &TestServer) -> usize {
    let metrics = http_get(service.status_address.unwrap(), "/metrics");
    let counters = metrics.lines().filter(|line| line.starts_with("stratalog_requests_total{"));
    counters.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
}

#[test]
fn start_and_restart_take_fewer_requests_than_tenants() {
    let runtime = Runtime::new().unwrap();
    let log = TestLog::new();
    let upstream = proxy::Upstream::default();
    let address = runtime.block_on(proxy::switchable(Arc::clone(&upstream)));
    let start_service = || {
        let service = runtime.block_on(TestServer::with_log(&log, enable_status));
        append_to_tenants(&service.ingest, TENANTS);
        *upstream.lock() = Some(service.address);
        service
    };
    let service = start_service();
    let consumer = connect(address);
    let (tx, rx) = mpsc::channel();
    let options = SubscribeOptions::from(Start::cursor("c")).purge(true);
    let _all =
        consumer.subscribe_all(options, move |_, entries| Ok(tx.send(entries[0].log_offset.0)?)).unwrap();
    let check = |service: TestServer, offset| {
        (0..TENANTS).for_each(|_| assert_eq!(rx.recv_timeout(TIMEOUT), Ok(offset)));
        wait_until("the cursors are saved", || service.ingest.backlogs("c", 1).unwrap().is_empty());
        assert_eq!(consumer.status().unwrap().subscriptions.len(), TENANTS + 1);
        let requests = requests(&service);
        println!("{requests} requests");
        assert!(requests < TENANTS);
        *upstream.lock() = None;
        runtime.block_on(service.shutdown());
    };
    check(service, 1);
    check(start_service(), 2);
}

#[test]
fn saves_of_pull_consumers_share_requests() {
    const CONSUMERS: usize = 100;
    let runtime = Runtime::new().unwrap();
    let log = TestLog::new();
    let service = runtime.block_on(TestServer::with_log(&log, enable_status));
    append_to_tenants(&service.ingest, CONSUMERS);
    let consumer = connect(service.address);
    let mut streams = Vec::from_iter((0..CONSUMERS).map(|n| {
        let mut pull = consumer.collection(format!("tenant-{n}")).pull(Start::cursor("c")).unwrap();
        pull.next_batch(None).unwrap();
        pull.into_stream()
    }));

    let before = requests(&service);
    runtime.block_on(try_join_all(streams.iter_mut().map(|batches| batches.acknowledge()))).unwrap();
    let requests = requests(&service) - before;
    println!("{requests} requests");
    assert!(requests < CONSUMERS);
    assert!(service.ingest.backlogs("c", 1).unwrap().is_empty());
    runtime.block_on(service.shutdown());
}

#[test]
fn limit_on_watches_is_reported_and_spares_the_other_collections() {
    let runtime = Runtime::new().unwrap();
    let service = runtime.block_on(TestServer::with_log(&TestLog::directory_only(), |config| {
        config.limits.max_memory_bytes = 16 << 20;
        config.limits.max_message_bytes = 1 << 20;
    }));
    let consumer = connect(service.address);
    let all = consumer.subscribe_all(Start::cursor("c"), |_, _| Ok(())).unwrap();
    let (tx, rx) = mpsc::channel();
    let _early = consumer.subscribe("early", Start::Oldest, move |_| Ok(tx.send(())?)).unwrap();
    // This memory has room for about 4,000 watches.
    append_to_tenants(&service.ingest, 4_200);
    wait_until("the limit is reported", || {
        std::thread::sleep(std::time::Duration::from_millis(200));
        let mut errors = all.status().unwrap().into_iter().filter_map(|progress| progress.last_error);
        errors.any(|error| error.contains("limits.max_memory_bytes"))
    });
    // The consumer of all collections may give watches back at any time. These subscriptions keep those that they get.
    let mut late = Vec::new();
    let subscribe = |n| consumer.subscribe(format!("late-{n}"), Start::Oldest, |_| Ok(()));
    let error =
        (0..4_200).find_map(|n| subscribe(n).map(|subscription| late.push(subscription)).err()).unwrap();
    assert_eq!(error.kind(), ErrorKind::Retry, "{error}");
    service.ingest.submit_embedding("early", &OperationRecord::delete("a")).unwrap();
    rx.recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn consumer_that_is_overtaken_logs_a_warning() {
    check_overlap(0);
    check_overlap(1);
}

/// Advances a cursor to `ahead` records after the batch that its consumer is working on.
fn check_overlap(ahead: usize) {
    static INCIDENTS: Mutex<Vec<Incident>> = Mutex::new(Vec::new());
    let runtime = Runtime::new().unwrap();
    let service = runtime.block_on(TestServer::start());
    let append = || service.ingest.submit_embedding("a", &OperationRecord::delete("a")).unwrap();
    let sink = Gate::default();
    sink.close();
    let options = SubscribeOptions::from(Start::cursor("c"))
        .on_report(|incident, _, _, _| INCIDENTS.lock().push(incident));
    let slow = connect(service.address).subscribe_all(options, {
        let sink = sink.clone();
        move |_, _| {
            sink.pass();
            Ok(())
        }
    });
    let first = append();
    sink.wait_until_blocked();
    let last = (0..ahead).fold(first, |_, _| append());
    service.ingest.collection("a").cursor("c").advance(last).unwrap();
    sink.open();
    slow.unwrap().wait_for("a", last, TIMEOUT).unwrap();
    assert!(std::mem::take(&mut *INCIDENTS.lock()).contains(&Incident::Overlap));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_save_needs_its_own_rights() {
    let tokens = temp_file("write w\n");
    let service = TestServer::with_config(|config| config.token_file = Some(tokens.path().to_owned())).await;
    let id = StreamId::from_u128(1);
    let seq_id = service.ingest.submit_embedding(id, &OperationRecord::delete("a")).unwrap().0;
    let generation = Some(service.ingest.admin().cursor_state(id, "c").unwrap().generation);
    let save = |cursor: &str, purge| {
        let advance = Some(v1::Advance { cursor: cursor.into(), seq_id, generation });
        v1::Save { collection: id.to_string(), advance, purge }
    };
    let call = async |saves, may_wait| {
        let mut request = Request::new(v1::SaveCursorsRequest { saves, may_wait });
        request.metadata_mut().insert("authorization", "Bearer w".parse().unwrap());
        service.ingest_client().await.save_cursors(request).await
    };
    assert_rejected(call(vec![save("c", false); 129], false).await, Code::InvalidArgument, "128");
    assert_rejected(call(vec![save("c", false); 2], true).await, Code::InvalidArgument, "may_wait");

    let response = call(vec![save("compaction", false), save("c", true), save("d", false)], false).await;
    let outcomes =
        Vec::from_iter(response.unwrap().into_inner().results.into_iter().flat_map(|saved| saved.outcome));
    assert!(
        matches!(outcomes[..], [Outcome::Refusal(_), Outcome::PurgeFailure(_), Outcome::PurgedLogOffset(0)]),
        "{outcomes:?}"
    );
    assert_eq!(service.ingest.collection(id).cursors().unwrap().len(), 2);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn page_without_a_limit_on_bytes_gets_the_default() {
    let mut service = TestServer::start().await;
    let collection = new_id();
    service.push(&collection, 5).await.unwrap();
    let requests = vec![v1::PageRequest { collection, max_records: 4, ..Default::default() }];
    let request = v1::ReadManyRequest { requests, ..Default::default() };
    let response = service.ingest_client().await.read_many(request).await.unwrap();
    assert_eq!(response.into_inner().records.len(), 4);
    service.shutdown().await;
}

#[test]
fn waits_for_one_tenant_share_their_requests() {
    const WAITS: usize = 1_000;
    let runtime = Runtime::new().unwrap();
    let service = runtime.block_on(TestServer::with_config(enable_status));
    let ingest = connect(service.address);
    let (gate, store) = (Gate::default(), MemoryStore::new(true));
    let feed = ingest.feed(Arc::clone(&store), "c").unwrap();
    let append = |id| ingest.submit_embedding("acme", &OperationRecord::upsert(id)).unwrap();
    feed.wait_for("acme", append("a"), TIMEOUT).unwrap();
    let stuck = gate.clone();
    gate.close();
    store.set_hook(move |_, _, _| {
        stuck.pass();
        Ok(())
    });

    let seq_id = append("b");
    let mut waits =
        Vec::from_iter((0..WAITS).map(|_| Box::pin(feed.wait_for_async("acme", seq_id, TIMEOUT))));
    let are_pending = waits.iter_mut().all(|wait| wait.now_or_never().is_none());
    // This makes a request that has begun after all of those.
    let early = feed.wait_for("acme", seq_id, Duration::ZERO);
    let before = requests(&service);
    gate.open();
    assert!(are_pending && matches!(early, Err(Error::TimedOut { .. })), "{early:?}");
    runtime.block_on(try_join_all(waits)).unwrap();
    let requests = requests(&service) - before;
    assert!(requests < WAITS / 2, "{requests} requests");

    // A later wait must not rely on those.
    service.ingest.delete_log("acme").unwrap();
    let result = runtime.block_on(feed.wait_for_async("acme", seq_id, TIMEOUT));
    assert!(matches!(&result, Err(Error::Invalid(message)) if message.contains("was deleted")), "{result:?}");
}
