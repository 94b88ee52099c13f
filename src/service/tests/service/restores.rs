//! A client fails when its log is replaced or rolled back, and keeps working across restarts.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread;

use stratalog::ingest::{Consumer as _, Error, Ingest, LogRecord, OperationRecord, Producer as _};
use stratalog::{
    ErrorKind, Log, LogOffset, PullOptions, SeqId, StreamId, SubscribeOptions, SubscriptionId,
    SubscriptionState,
};
use testkit::{TIMEOUT, wait_until};
use tokio::runtime::Runtime;

use crate::proxy;
use crate::support::*;

const A: StreamId = StreamId::from_u128(1);
const B: StreamId = StreamId::from_u128(2);

/// A service behind a proxy, whose address outlives restarts.
struct Deployment {
    service: Option<TestServer>,
    address: SocketAddr,
    upstream: proxy::Upstream,
    runtime: Runtime,
}

impl Deployment {
    fn new(log: &TestLog) -> Self {
        let runtime = Runtime::new().unwrap();
        let upstream = proxy::Upstream::default();
        let address = runtime.block_on(proxy::switchable(upstream.clone()));
        let mut deployment = Deployment { service: None, address, upstream, runtime };
        deployment.serve(log);
        deployment
    }

    fn stop(&mut self) {
        *self.upstream.lock() = None;
        if let Some(service) = self.service.take() {
            self.runtime.block_on(service.shutdown());
        }
    }

    fn serve(&mut self, log: &TestLog) {
        self.serve_after(log, |_| ());
    }

    /// Restarts the service on `log`, and runs `prepare` before clients can reconnect.
    fn serve_after(&mut self, log: &TestLog, prepare: impl FnOnce(&Ingest)) {
        self.stop();
        let service = self.runtime.block_on(TestServer::with_log(log, |config| config.allow_reset = true));
        prepare(&service.ingest);
        *self.upstream.lock() = Some(service.address);
        self.service = Some(service);
    }

    fn connect(&self) -> Ingest {
        connect(self.address)
    }

    fn ingest(&self) -> &Ingest {
        &self.service.as_ref().unwrap().ingest
    }
}

fn write(ingest: &Ingest, id: StreamId, count: usize) {
    ingest.submit_embeddings(id, &vec![OperationRecord::delete("a"); count]).unwrap();
}

fn write_offline(log: &TestLog, id: StreamId, count: usize) {
    let ingest = log.open();
    write(&ingest, id, count);
    ingest.close().unwrap();
}

/// Returns a log with 10 records in `A`, and a copy of it with the same identity.
fn log_and_copy() -> (TestLog, TestLog) {
    let (log, copy) = (TestLog::new(), TestLog::new());
    write_offline(&log, A, 10);
    log.copy_to(&copy);
    (log, copy)
}

#[track_caller]
fn assert_log_replaced<T: Debug>(result: Result<T, impl Into<Error>>) {
    let error = result.map_err(Into::into).unwrap_err();
    assert!(
        error.kind() == ErrorKind::Repair && error.to_string().contains("replaced or rolled back"),
        "{error}"
    );
}

/// A subscription to `A` with an advancing cursor.
struct Subscriber {
    client: Ingest,
    id: SubscriptionId,
    offsets: mpsc::Receiver<u64>,
}

impl Subscriber {
    fn new(client: &Ingest) -> Self {
        let (tx, offsets) = mpsc::channel();
        let consume = move |records: &[LogRecord]| {
            Ok(records.iter().try_for_each(|entry| tx.send(entry.log_offset.0))?)
        };
        let options = SubscribeOptions::new()
            .start(stratalog::Start::Cursor("consumer".into()))
            .advance_cursor(true)
            .max_attempts(None);
        Subscriber {
            client: client.clone(),
            id: client.subscribe(A, options, Box::new(consume)).unwrap(),
            offsets,
        }
    }

    fn receive(&self, first: u64, last: u64) {
        (first..=last).for_each(|offset| assert_eq!(self.offsets.recv_timeout(TIMEOUT), Ok(offset)));
        wait_until("the cursor advances", || {
            self.client.collection(A).cursors().unwrap().iter().any(|cursor| cursor.log_offset.0 == last)
        });
    }

    /// The subscription must stop without a call from the application, and deliver nothing more.
    #[track_caller]
    fn assert_stops(&self) {
        assert_eq!(self.offsets.recv_timeout(TIMEOUT), Err(mpsc::RecvTimeoutError::Disconnected));
        let status = || self.client.subscription(&self.id).unwrap().unwrap();
        wait_until("the subscription stops", || status().state == SubscriptionState::Stopped);
        assert!(status().last_error.unwrap().contains("older copy"), "{:?}", status());
    }
}

#[test]
fn snapshot_restore_stops_subscribers_before_cursor_moves() {
    let mut deployment = Deployment::new(&TestLog::directory_only());
    let mut subscriber = Subscriber::new(&deployment.connect());
    write(deployment.ingest(), A, 10);
    subscriber.receive(1, 10);
    let backup = TestLog::directory_only();
    deployment.ingest().snapshot(&backup.directory()).unwrap();
    write(deployment.ingest(), A, 20);
    subscriber.receive(11, 30);
    for _ in 0..2 {
        let restored = TestLog::directory_only();
        Log::open_read_only(backup.directory()).unwrap().snapshot(restored.directory()).unwrap();
        deployment.serve(&restored);
        write(deployment.ingest(), A, 100);
        subscriber.assert_stops();
        assert_eq!(deployment.ingest().purge_log(A).unwrap().unwrap().log_offset, LogOffset(10));
        subscriber = Subscriber::new(&deployment.connect());
        subscriber.receive(11, 110);
    }
}

#[test]
fn no_request_reaches_a_different_log() {
    let calls: &[fn(&Ingest)] = &[
        |client| assert_log_replaced(client.submit_embedding(A, &OperationRecord::delete("a"))),
        |client| assert_log_replaced(client.collection(A).read_page(LogOffset(1), 1, 1)),
        |client| assert_log_replaced(client.collection(A).pull(PullOptions::new())),
        |client| assert_log_replaced(client.subscribe(A, SubscribeOptions::new(), Box::new(|_| Ok(())))),
        |client| assert_log_replaced(client.collection(A).cursor("consumer").advance(SeqId(5))),
        |client| assert_log_replaced(client.collection(A).purge(SeqId(5))),
        |client| assert_log_replaced(client.collection(A).fork(B, LogOffset(1))),
        |client| assert_log_replaced(client.collection(B).continue_at(LogOffset(50))),
        |client| assert_log_replaced(client.delete_log(A)),
        |client| assert_log_replaced(client.reset()),
        |client| assert_log_replaced(client.status()),
        |client| assert_log_replaced(client.snapshot(&TestLog::directory_only().directory())),
    ];
    let mut deployment = Deployment::new(&TestLog::new());
    write(deployment.ingest(), B, 1);
    let clients: Vec<_> = calls.iter().map(|_| deployment.connect()).collect();
    deployment.serve_after(&TestLog::new(), |ingest| write(ingest, A, 10));
    for (first_call, client) in calls.iter().zip(&clients) {
        first_call(client);
        calls.iter().for_each(|call| call(client));
    }
    let status = deployment.ingest().status().unwrap();
    assert_eq!((status.newest_seq_id, status.cursors), (SeqId(10), vec![]));
    assert_eq!(deployment.ingest().collection(A).log_offsets().unwrap(), LogOffset(1)..LogOffset(11));
}

#[test]
fn empty_replacement_log_fails_consumers_and_retries() {
    let mut deployment = Deployment::new(&TestLog::new());
    write(deployment.ingest(), B, 1);
    let subscriber = Subscriber::new(&deployment.connect());
    let (consumer, producer) = (deployment.connect(), deployment.connect());
    let mut pull = consumer.collection(A).pull(PullOptions::new()).unwrap();
    let puller = thread::spawn(move || pull.next_batch(Some(TIMEOUT)));
    deployment.stop();
    let pending =
        producer.collection(A).submit_with(&[OperationRecord::delete("a")], &Default::default()).unwrap();
    deployment.serve(&TestLog::new());
    assert!(pending.wait().unwrap_err().to_string().contains("replaced or rolled back"));
    assert_log_replaced(puller.join().unwrap());
    subscriber.assert_stops();
    assert_eq!(deployment.ingest().status().unwrap().newest_seq_id, SeqId(0));
}

#[test]
fn rollback_with_same_log_id_is_detected() {
    let (log, copy) = log_and_copy();
    let mut deployment = Deployment::new(&log);
    let (producer, unaffected) = (deployment.connect(), deployment.connect());
    assert_eq!(unaffected.collection(A).read_page(LogOffset(1), 100, u64::MAX).unwrap().len(), 10);
    write(&producer, A, 20);
    deployment.serve(&copy);
    assert_log_replaced(producer.submit_embedding(A, &OperationRecord::delete("a")));
    assert_eq!(unaffected.collection(A).log_offsets().unwrap().end, LogOffset(11));
}

#[test]
fn rollback_is_detected_after_log_regrows() {
    let (log, copy) = log_and_copy();
    write_offline(&log, A, 20);
    let mut deployment = Deployment::new(&log);
    let subscriber = Subscriber::new(&deployment.connect());
    subscriber.receive(1, 30);
    // This subscriber starts at the cursor, so it has not received any record.
    let resumed = Subscriber::new(&deployment.connect());
    // The new records have the same numbers and contents as the lost ones.
    write_offline(&copy, A, 20);
    write_offline(&copy, B, 100);
    write_offline(&copy, A, 80);
    deployment.serve(&copy);
    subscriber.assert_stops();
    resumed.assert_stops();
}

#[test]
fn idle_subscriber_skips_nothing_after_rollback() {
    let (log, copy) = log_and_copy();
    let mut deployment = Deployment::new(&log);
    let subscriber = Subscriber::new(&deployment.connect());
    subscriber.receive(1, 10);
    write(deployment.ingest(), B, 20);
    subscriber.client.admin().deliver(A).unwrap();
    write_offline(&copy, A, 100);
    deployment.serve(&copy);
    // In a directory, the new records reuse SeqIds that the subscriber has passed.
    if is_postgres() { subscriber.receive(11, 110) } else { subscriber.assert_stops() }
}

#[test]
fn producer_detects_rollback_after_other_writes() {
    let (log, copy) = (TestLog::directory_only(), TestLog::directory_only());
    write_offline(&log, A, 10);
    log.copy_to(&copy);
    let mut deployment = Deployment::new(&log);
    let producer = deployment.connect();
    write(&producer, A, 20);
    deployment.serve_after(&copy, |ingest| write(ingest, A, 100));
    assert_log_replaced(producer.submit_embedding(A, &OperationRecord::delete("a")));
}

#[test]
fn in_place_restore_stops_subscribers() {
    // With no records, the collection is missing from the copy altogether.
    for copied in [0, 10] {
        let (log, copy) = (TestLog::new(), TestLog::new());
        write_offline(&log, A, copied);
        log.copy_to(&copy);
        write_offline(&log, A, 30 - copied);
        let mut deployment = Deployment::new(&log);
        let subscriber = Subscriber::new(&deployment.connect());
        subscriber.receive(1, 30);
        if is_postgres() {
            // A database can be restored while the service keeps running.
            copy.copy_to(&log);
            subscriber.assert_stops();
            write_offline(&log, A, 100);
            let ingest = deployment.ingest();
            for result in [
                ingest.collection(A).read_page(LogOffset(31), 1, 1).map(drop),
                ingest.collection(A).cursor("consumer").advance(SeqId(30)).map(drop),
                ingest.collection(A).purge(SeqId(30)).map(drop),
                ingest.submit_embedding(A, &OperationRecord::delete("a")).map(drop),
            ] {
                assert_eq!(result.unwrap_err().kind(), ErrorKind::Repair);
            }
        } else {
            deployment.stop();
            copy.copy_to(&log);
            deployment.serve(&log);
            subscriber.assert_stops();
        }
    }
}

#[test]
fn restarts_purges_forks_and_resets_are_not_mistaken_for_rollbacks() {
    let log = TestLog::new();
    let mut deployment = Deployment::new(&log);
    let client = deployment.connect();
    deployment.serve(&log);
    let mut subscriber = Subscriber::new(&client);
    let changes: [fn(&Ingest); 6] = [
        |_| (),
        |ingest| assert_eq!(ingest.collection(A).fork(B, LogOffset(2)).unwrap(), LogOffset(5)),
        |ingest| write(ingest, B, 3),
        |ingest| assert!(ingest.purge_log(A).unwrap().is_some()),
        |ingest| ingest.reset().unwrap(),
        |ingest| ingest.collection(B).continue_at(LogOffset(1_000)).unwrap(),
    ];
    for (round, change) in (0..).zip(changes) {
        client
            .collection(B)
            .read_page(client.collection(B).log_offsets().unwrap().start, 2, u64::MAX)
            .unwrap();
        deployment.serve_after(&log, change);
        let was_reset = client.collection(A).cursors().unwrap().is_empty();
        write(&client, A, 5);
        if was_reset {
            // The subscription lost its cursor, but the client remains usable.
            wait_until("the subscription reports the removal", || {
                let status = client.subscription(&subscriber.id).unwrap().unwrap();
                status.last_error.is_some_and(|error| error.contains("rolled back or removed"))
            });
            client.unsubscribe(&subscriber.id).unwrap();
            subscriber = Subscriber::new(&client);
        }
        subscriber.receive(round * 5 + 1, round * 5 + 5);
    }
}

/// The new instance rejects the stream while the client is still sending it.
#[test]
fn large_submit_after_restart_is_written_once() {
    let log = TestLog::new();
    let mut deployment = Deployment::new(&log);
    let client = deployment.connect();
    deployment.serve(&log);
    client.submit_embedding(A, &OperationRecord::add("a").embedding(vec![0.5f32; 1 << 20])).unwrap();
    assert_eq!(client.collection(A).log_offsets().unwrap().end, LogOffset(2));
}
