//! Several processes that consume every collection with one cursor.

use std::collections::{BTreeMap, HashSet};
use std::io::{BufRead, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{env, thread};

use parking_lot::Mutex;
use stratalog::ingest::{Ingest, IngestOptions, OperationRecord, Subscriptions};
use stratalog::internal::{Incident, LeaseHolder};
use stratalog::storage::MemoryStorage;
use stratalog::{
    Error, Options, PermanentError, SeqId, Start, StreamId, SubscribeOptions, SubscriptionState,
};
use testkit::wrapped::{Gate, SlowSyncs, WrappedStorage};
use testkit::{TIMEOUT, sized, spawn_with, wait_until};
use tokio::runtime::Runtime;

use crate::consumers::{append, with_two_handles};
use crate::proxy;
use crate::support::*;

const TENANTS: [&str; 4] = ["a", "b", "c", "d"];
const LOCATION: &str = "STRATALOG_TEST_LOCATION";
const SHORT: Duration = Duration::from_secs(1);
/// With this timeout, only a release can end a term during a test.
const LONG: Duration = Duration::from_hours(1);

fn with_timeout(timeout: Duration) -> SubscribeOptions {
    SubscribeOptions::from(Start::cursor("c")).lease_timeout(timeout)
}

fn holder(ingest: &Ingest) -> Option<LeaseHolder> {
    ingest.admin().leases(&["c"]).unwrap().remove(0)?.holder
}

/// A store that notices if two callbacks of a collection overlap, or if one skips a record.
#[derive(Default)]
struct Store {
    busy: Mutex<HashSet<StreamId>>,
    /// The last log offset of each collection.
    positions: Mutex<BTreeMap<StreamId, u64>>,
    faults: Mutex<Vec<String>>,
}

impl Store {
    fn subscribe(self: &Arc<Self>, ingest: &Ingest, options: SubscribeOptions) -> Subscriptions {
        let store = Arc::clone(self);
        let all = ingest.subscribe_all(options, move |tenant, entries| {
            if !store.busy.lock().insert(tenant.id()) {
                store.faults.lock().push(format!("two callbacks of {tenant:?} overlap"));
            }
            thread::sleep(Duration::from_millis(5));
            let previous =
                store.positions.lock().insert(tenant.id(), entries[entries.len() - 1].log_offset.0);
            if entries[0].log_offset.0 != previous.unwrap_or(0) + 1 {
                store
                    .faults
                    .lock()
                    .push(format!("{tenant:?} went from {previous:?} to {}", entries[0].log_offset));
            }
            store.busy.lock().remove(&tenant.id());
            Ok(())
        });
        all.unwrap()
    }
}

/// Runs `test` while another thread appends to the tenants.
fn while_appending<T>(producer: &Ingest, test: impl FnOnce() -> T) -> T {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for tenant in TENANTS.iter().cycle().take_while(|_| !is_over.load(Ordering::SeqCst)) {
                append(producer, tenant);
                thread::sleep(Duration::from_millis(2));
            }
        });
        let _stop = StopOnDrop(&is_over);
        test()
    })
}

#[test]
fn rolling_deploys_neither_overlap_nor_repeat_nor_miss() {
    let log = TestLog::new();
    let (_daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    let producer = connect(address);
    let store = Arc::new(Store::default());
    let deploy = || {
        let ingest = connect(address);
        (store.subscribe(&ingest, with_timeout(LONG).purge(true)), ingest)
    };
    let (last, _) = while_appending(&producer, || {
        (0..sized(6, 40)).fold(deploy(), |(old, old_ingest), round| {
            let (new, ingest) = deploy();
            assert!(new.is_standby() && !old.is_standby());
            new.wait_for("a", append(&producer, "a"), TIMEOUT).unwrap();
            if round % 2 == 0 {
                old.unsubscribe()
            } else {
                old_ingest.close().unwrap()
            }
            wait_until("the new process takes over", || !new.is_standby());
            (new, ingest)
        })
    });
    for tenant in TENANTS {
        last.wait_for(tenant, append(&producer, tenant), TIMEOUT).unwrap();
        let end = producer.collection(tenant).next_log_offset().unwrap();
        assert_eq!(store.positions.lock()[&StreamId::named(tenant)], end.previous().0);
    }
    assert_eq!(*store.faults.lock(), [""; 0]);
}

#[test]
fn lease_is_kept_until_the_last_callback_has_returned() {
    with_two_handles(|old, new| {
        let sink = Gate::default();
        sink.close();
        let leaving = old.subscribe_all(with_timeout(Duration::from_secs(4)), {
            let sink = sink.clone();
            move |_, _| {
                sink.pass();
                Ok(())
            }
        });
        let leaving = Arc::new(leaving.unwrap());
        append(old, "a");
        sink.wait_until_blocked();
        let (tx, rx) = mpsc::channel();
        // The holder's timeout counts, however short this one is.
        let next = new.subscribe_all(with_timeout(SHORT), move |_, entries| Ok(tx.send(entries[0].seq_id)?));
        let next = next.unwrap();
        let stopping = spawn_with(&leaving, |leaving| leaving.unsubscribe());
        let second = append(new, "a");
        assert!(rx.recv_timeout(Duration::from_secs(5)).is_err());
        let [progress] = &next.status().unwrap()[..] else { panic!("expected one collection") };
        assert_eq!((progress.state, progress.lag_records), (SubscriptionState::Standby, 2));
        sink.open();
        stopping.join().unwrap();
        assert_eq!(rx.recv_timeout(TIMEOUT), Ok(second));
    });
}

#[test]
fn standby_waits_for_the_timeout_of_the_holder() {
    with_two_handles(|old, new| {
        let holder = Arc::new(Store::default()).subscribe(old, with_timeout(LONG));
        let standby = Arc::new(Store::default()).subscribe(new, with_timeout(SHORT));
        thread::sleep(3 * SHORT);
        assert!(standby.is_standby() && !holder.is_standby());
    });
}

#[test]
fn changes_of_the_lease_are_logged() {
    static CHANGES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let log = TestLog::new();
    let (_daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    let options = with_timeout(LONG).on_report(|incident, id, _, message| {
        if incident == Incident::LeaseChange {
            CHANGES.lock().push(format!("{id} {message}"));
        }
    });
    let store = Arc::new(Store::default());
    let old = store.subscribe(&connect(address), options.clone().id("old"));
    let ingest = connect(address);
    wait_until("the holder has described itself", || holder(&ingest).is_some());
    let _new = store.subscribe(&ingest, options.id("new"));
    let named = format!("new stands by, because process {} on ", std::process::id());
    wait_until("the holder is named", || CHANGES.lock().iter().any(|change| change.starts_with(&named)));
    drop(old);
    wait_until("the takeover is logged", || CHANGES.lock().iter().any(|change| change.contains("has taken")));
    let changes = CHANGES.lock();
    assert!(
        changes[0].starts_with("new stands by")
            && changes[changes.len() - 1].starts_with("new has taken the lease"),
        "{changes:?}"
    );
}

/// Prints a line with a single write, which keeps the lines of the replicas whole and in the order of the events.
fn announce(line: String) {
    std::io::stdout().write_all(line.as_bytes()).unwrap();
}

/// Consumes until the process is killed, and prints when each callback starts and ends.
fn run_replica(location: &str) {
    let ingest = stratalog_client::connect(location).unwrap();
    let _all = ingest.subscribe_all(with_timeout(2 * SHORT), |tenant, entries| {
        let [first, last] = [&entries[0], &entries[entries.len() - 1]].map(|entry| entry.log_offset);
        let name = tenant.name().unwrap();
        announce(format!("\nstart {} {name} {first}\n", std::process::id()));
        thread::sleep(Duration::from_millis(5));
        announce(format!("\nend {} {name} {last}\n", std::process::id()));
        Ok(())
    });
    // The test closes this if it fails.
    let _ = std::io::stdin().lines().count();
}

#[test]
fn replicas_survive_kills_and_an_outage() {
    if let Ok(location) = env::var(LOCATION) {
        return run_replica(&location);
    }
    let log = TestLog::new();
    let (daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    let producer = connect(address);
    let (output, input) = std::io::pipe().unwrap();
    let spawn = || {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", thread::current().name().unwrap(), "--nocapture"]);
        command.env(LOCATION, format!("http://{address}")).stdin(Stdio::piped());
        command.stdout(input.try_clone().unwrap()).spawn().unwrap()
    };
    let kill = |mut replica: Child| {
        replica.kill().unwrap();
        replica.wait().unwrap();
    };
    let lines = Arc::new(Mutex::new(Vec::new()));
    let reader = spawn_with(&lines, |lines| {
        BufReader::new(output).lines().for_each(|line| lines.lock().push(line.unwrap()));
    });
    let wait_for_consumer = || {
        for tenant in TENANTS {
            producer.collection(tenant).cursor("c").wait_for(append(&producer, tenant), TIMEOUT).unwrap();
        }
    };
    let active_replica = || {
        let start = |line: &String| line.strip_prefix("start ")?.split(' ').next()?.parse::<u32>().ok();
        lines.lock().iter().rev().find_map(start)
    };

    let mut replicas = vec![spawn(), spawn()];
    while_appending(&producer, || {
        for round in 0..sized(2, 4) {
            wait_for_consumer();
            if round == 1 {
                daemon.signal("STOP");
                thread::sleep(3 * SHORT);
                daemon.signal("CONT");
                wait_for_consumer();
            }
            let mut active = None;
            wait_until("a replica has started a callback", || {
                active = replicas.iter().position(|replica| Some(replica.id()) == active_replica());
                active.is_some()
            });
            kill(std::mem::replace(&mut replicas[active.unwrap()], spawn()));
        }
    });
    wait_for_consumer();
    replicas.into_iter().for_each(kill);
    drop(input);
    reader.join().unwrap();

    // A callback that was killed never ends. It has overlapped another only if it ends after that has started.
    let mut latest_starts = BTreeMap::new();
    let mut consumed = BTreeMap::<_, u64>::new();
    let lines = lines.lock();
    for line in &*lines {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["start", replica, tenant, first] => {
                assert!(
                    first.parse::<u64>().unwrap() <= consumed.get(tenant).unwrap_or(&0) + 1,
                    "a gap precedes {line}"
                );
                latest_starts.insert(tenant, replica);
            }
            ["end", replica, tenant, last] => {
                assert_eq!(latest_starts[tenant], replica, "another callback overlaps {line}");
                consumed.insert(tenant, last.parse().unwrap());
            }
            _ => {}
        }
    }
    for tenant in TENANTS {
        assert_eq!(consumed[tenant], producer.collection(tenant).next_log_offset().unwrap().previous().0);
    }
}

#[test]
fn survivor_of_two_consumers_with_one_cursor_misses_nothing() {
    const ROUNDS: u64 = 10;
    let runtime = Runtime::new().unwrap();
    let log = TestLog::new();
    let (_daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    let link = runtime.block_on(proxy::Link::to(address));
    let old = connect(address);
    let (tx, rx) = mpsc::channel();
    let subscribe = |ingest: &Ingest, timeout, sink: Gate| {
        let tx = tx.clone();
        let all = ingest.subscribe_all(with_timeout(timeout).purge(true), move |tenant, entries| {
            sink.pass();
            Ok(entries.iter().try_for_each(|entry| tx.send((tenant.id(), entry.log_offset)))?)
        });
        all.unwrap()
    };
    let tenants = Vec::from_iter((0..8).map(|n| format!("tenant-{n}")));
    let consume_round = |all: &Subscriptions| {
        let appended = Vec::from_iter(tenants.iter().map(|tenant| (tenant, append(&old, tenant))));
        for (tenant, last) in appended {
            all.wait_for(tenant, last, TIMEOUT).unwrap();
        }
    };

    // The survivor is cut off while its callbacks run, so the other consumer overtakes it, and then races with them.
    let sink = Gate::default();
    sink.close();
    let surviving = subscribe(&connect(link.address), 2 * SHORT, sink.clone());
    tenants.iter().for_each(|tenant| _ = append(&old, tenant));
    sink.wait_until_blocked();
    link.cut();
    let leaving = subscribe(&old, LONG, Gate::default());
    consume_round(&leaving);
    link.restore();
    sink.open();
    (3..ROUNDS).for_each(|_| consume_round(&leaving));
    wait_until("the survivor stands by", || surviving.is_standby());
    drop(leaving);

    consume_round(&surviving);
    wait_until("nothing lags or fails", || surviving.status().unwrap().is_empty());
    assert_eq!(HashSet::<_>::from_iter(rx.try_iter()).len() as u64, tenants.len() as u64 * ROUNDS);
}

#[test]
fn lone_consumer_continues_after_an_outage_without_repeats() {
    let runtime = Runtime::new().unwrap();
    let log = TestLog::new();
    let (_daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    let link = runtime.block_on(proxy::Link::to(address));
    let producer = connect(address);
    let store = Arc::new(Store::default());
    let all = store.subscribe(&connect(link.address), with_timeout(2 * SHORT));
    while_appending(&producer, || {
        all.wait_for("a", append(&producer, "a"), TIMEOUT).unwrap();
        link.cut();
        thread::sleep(3 * SHORT);
        link.restore();
        producer.collection("a").cursor("c").wait_for(append(&producer, "a"), TIMEOUT).unwrap();
    });
    assert_eq!(*store.faults.lock(), [""; 0]);
}

fn serve_with_syncs_of(runtime: &Runtime, duration: Duration) -> TestServer {
    let storage = WrappedStorage::new(Arc::new(MemoryStorage::new()), SlowSyncs(duration));
    let log = IngestOptions::new().open_storage(Arc::new(storage)).unwrap();
    runtime.block_on(TestServer::with_ingest(log, |config| TestLog::directory_only().configure(config)))
}

#[test]
fn lone_consumer_continues_while_syncs_take_most_of_the_timeout() {
    let runtime = Runtime::new().unwrap();
    let service = serve_with_syncs_of(&runtime, SHORT * 6 / 10);
    let ingest = connect(service.address);
    let last = append(&ingest, "a");
    let all = Arc::new(Store::default()).subscribe(&ingest, with_timeout(SHORT));
    all.wait_for("a", last, TIMEOUT).unwrap();
}

/// Each renewal also waits for the producer's sync.
#[test]
fn lone_consumer_continues_while_renewals_outlast_the_timeout() {
    let runtime = Runtime::new().unwrap();
    let service = serve_with_syncs_of(&runtime, SHORT);
    let (producer, ingest) = (connect(service.address), connect(service.address));
    let last = append(&producer, "a");
    while_appending(&producer, || {
        let all = Arc::new(Store::default()).subscribe(&ingest, with_timeout(SHORT));
        all.wait_for("a", last, TIMEOUT).unwrap();
    });
}

#[test]
fn batch_whose_read_outlasts_the_lease_is_not_fetched_again() {
    const BACKLOG: usize = 1_000_000;
    static FAILURES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let runtime = Runtime::new().unwrap();
    let log = TestLog::new();
    let (_daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    let record = OperationRecord::add("a").document("x".repeat(BACKLOG / 10));
    let last = connect(address).submit_embeddings("a", &vec![record; 10]).unwrap()[9];

    let received = Arc::new(AtomicUsize::new(0));
    let link = runtime.block_on(proxy::stalling(address, Arc::clone(&received), BACKLOG * 4 / 10, SHORT));
    let options = with_timeout(SHORT).on_report(|_, _, _, message| FAILURES.lock().push(message.to_owned()));
    let store = Arc::new(Store::default());
    store.subscribe(&connect(link), options).wait_for("a", last, TIMEOUT).unwrap();
    assert!(received.load(Ordering::SeqCst) < BACKLOG * 12 / 10, "{received:?} bytes were fetched");
    assert!(FAILURES.lock().iter().any(|message| message.contains("lease_timeout")), "{FAILURES:?}");
    assert_eq!(*store.faults.lock(), [""; 0]);
}

#[test]
fn consumer_gets_the_lease_of_a_full_log_and_frees_it() {
    let runtime = Runtime::new().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let log =
        IngestOptions::new().log(Options::new().max_disk_bytes(16 << 20)).open(directory.path()).unwrap();
    let service =
        runtime.block_on(TestServer::with_ingest(log, |config| TestLog::directory_only().configure(config)));
    let producer = connect(service.address);
    producer.collection(StreamId::ALL).cursor("c").open().unwrap();
    let record = OperationRecord::add("a").document("x".repeat(100_000));
    let error = (0..1_000).find_map(|_| producer.submit_embedding("a", &record).err());
    assert!(matches!(error, Some(Error::DiskLimit { .. })), "{error:?}");

    let _all =
        Arc::new(Store::default()).subscribe(&connect(service.address), with_timeout(5 * SHORT).purge(true));
    wait_until("the log accepts appends again", || match producer.submit_embedding("a", &record) {
        Err(Error::DiskLimit { .. }) => false,
        result => result.map(|_| true).unwrap(),
    });
}

#[test]
fn abandoned_lease_is_not_listed_and_blocks_nothing() {
    let runtime = Runtime::new().unwrap();
    let log = TestLog::new();
    let service = runtime.block_on(TestServer::with_log(&log, enable_status));
    let link = runtime.block_on(proxy::Link::to(service.address));
    let other = connect(service.address);
    let all = Arc::new(Store::default()).subscribe(&connect(link.address), with_timeout(LONG));
    let last = append(&other, "a");
    all.wait_for("a", last, TIMEOUT).unwrap();
    link.cut();
    drop(all);

    let mut listed = Vec::from_iter(other.status().unwrap().cursors.into_iter().map(|cursor| cursor.stream));
    listed.retain(|stream| *stream != StreamId::named("a"));
    assert_eq!((listed, other.collections().unwrap().len()), (vec![StreamId::ALL], 1));
    let metrics = http_get(service.status_address.unwrap(), "/metrics");
    let series = Vec::from_iter(metrics.lines().filter(|line| line.starts_with("stratalog_cursors{")));
    assert_eq!(series, ["stratalog_cursors{name=\"c\"} 1"]);
    assert_eq!(other.collection("a").purge(last).unwrap().seq_id, last);

    let waiting = Arc::new(Store::default()).subscribe(&other, with_timeout(LONG));
    assert!(waiting.is_standby());
    assert!(matches!(
        waiting.wait_for("a", append(&other, "a"), Duration::ZERO),
        Err(Error::TimedOut { .. })
    ));
    waiting.wait_for("a", SeqId(0), TIMEOUT).unwrap();
    drop(waiting);
    assert!(other.retire_cursor("c").unwrap());
    assert!(!Arc::new(Store::default()).subscribe(&other, with_timeout(LONG)).is_standby());
}

/// Waits until the metrics say whether the lease is held, and how many of its holder's collections have stopped.
#[track_caller]
fn wait_for_lease(service: &TestServer, is_held: bool, stopped: u64) {
    let status = service.status_address.unwrap();
    wait_for_metric(status, "cursor_lease_held{name=\"c\"}", is_held.into());
    wait_for_metric(status, "cursor_stopped_collections{name=\"c\"}", stopped);
}

fn subscribe_and_stop(ingest: &Ingest, timeout: Duration) -> Subscriptions {
    // Such a consumer stays stopped if someone else advances its cursor.
    let options = with_timeout(timeout).advance_cursor(false).on_delete(|_| Ok(()));
    ingest.subscribe_all(options, |_, _| Err(PermanentError::new("no such tenant").into())).unwrap()
}

#[test]
fn stopped_collections_of_the_holder_are_exported() {
    let runtime = Runtime::new().unwrap();
    let log = TestLog::new();
    let service = runtime.block_on(TestServer::with_log(&log, enable_status));
    let status = service.status_address.unwrap();
    let ingest = connect(service.address);
    let all = subscribe_and_stop(&ingest, LONG);
    append(&ingest, "a");
    let last = append(&ingest, "b");
    wait_for_lease(&service, true, 2);
    ingest.delete_log("a").unwrap();
    connect(service.address).collection("b").cursor("c").advance(last).unwrap();
    wait_for_metric(status, "cursor_lag_records{name=\"c\"}", 0);
    wait_for_lease(&service, true, 1);

    let page: serde_json::Value =
        serde_json::from_str(http_get(status, "/status.json").split_once("\r\n\r\n").unwrap().1).unwrap();
    let lease = &page["cursors"]["c"]["lease"];
    assert_eq!(lease["pid"], std::process::id());
    assert_eq!(lease["host"], holder(&ingest).unwrap().host);

    let standby = Arc::new(Store::default()).subscribe(&connect(service.address), with_timeout(LONG));
    drop(all);
    wait_until("the successor has described itself", || {
        holder(&ingest).is_some_and(|holder| holder.stopped_collections == 0)
    });
    drop(standby);
    wait_for_lease(&service, false, 0);
}

#[test]
fn holder_that_is_cut_off_times_out_in_the_metrics() {
    let runtime = Runtime::new().unwrap();
    let log = TestLog::new();
    let service = runtime.block_on(TestServer::with_log(&log, enable_status));
    let link = runtime.block_on(proxy::Link::to(service.address));
    let _all = subscribe_and_stop(&connect(link.address), SHORT);
    append(&connect(service.address), "a");
    wait_for_lease(&service, true, 1);
    link.cut();
    wait_for_lease(&service, false, 0);
    link.restore();
    wait_for_lease(&service, true, 1);
}
