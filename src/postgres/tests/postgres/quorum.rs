//! A write must not be acknowledged or visible until a standby has it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use stratalog::ingest::{Ingest, LogRecord};
use stratalog::internal::{Advance, Save, SaveReport, Saved};
use stratalog::{LogOffset, ProducerId, Result, SeqId, SubscribeOptions};
use stratalog_postgres::PostgresOptions;
use stratalog_service::{Config, Server};
use tempfile::TempDir;
use testkit::{TIMEOUT, idempotent, spawn_with, wait_until, with_timeout};
use tokio::sync::oneshot;

use crate::servers::{PgBouncer, PrivateServer, Process, ServerDirectory, signal};
use crate::support::{
    A, B, Transaction, append_statement, collection, options, psql, record, schema, seq_id, sql,
};

const STANDBY_NAMES: &str = "ANY 1 (receiver)";
/// How long to watch for a premature result. This is enough for a commit and one retry.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// A private primary with `pg_receivewal` as its synchronous standby.
struct Cluster {
    primary: PrivateServer,
    standby: Child,
    _directory: TempDir,
}

impl Cluster {
    fn start() -> Cluster {
        let primary = PrivateServer::start();
        let directory = tempfile::tempdir().unwrap();
        primary.set("synchronous_standby_names", STANDBY_NAMES);
        // The standby does not reconnect, so the primary must not drop it while it is frozen.
        let url = format!("{}?application_name=receiver&options=-cwal_sender_timeout%3D0", primary.address);
        let standby = Command::new(format!("{}/pg_receivewal", primary.bin))
            .args(["--synchronous", "--no-loop", "-d", &url, "-D"])
            .arg(directory.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let standbys =
            "select count(*) from pg_stat_replication where state = 'streaming' and sync_state = 'quorum'";
        wait_until("the standby is streaming", || primary.sql(standbys) == "1");
        Cluster { primary, standby, _directory: directory }
    }

    /// Opens a log that requires a standby.
    fn connect(&self, schema: &str) -> Ingest {
        let options = PostgresOptions::new().schema(schema).connections(8).deadline(Duration::from_secs(60));
        options.connect(&self.primary.address).unwrap()
    }

    /// Cancels the replication wait of a query that contains `pattern`. The server reports success with a
    /// warning, and the commit becomes visible.
    fn cancel_commit(&self, pattern: &str) {
        let cancel = format!(
            "select count(pg_cancel_backend(pid)) from pg_stat_activity \
             where wait_event = 'SyncRep' and query like '%{pattern}%'"
        );
        wait_until("a commit blocks", || self.primary.sql(&cancel) != "0");
    }

    fn count_processes(&self, condition: &str) -> usize {
        self.primary.sql(&format!("select count(*) from pg_stat_activity where {condition}")).parse().unwrap()
    }

    /// Suspends the standby, which blocks all commits.
    fn freeze_standby(&self) {
        signal("-STOP", self.standby.id());
    }

    /// Commits one record, freezes the standby, and submits a second record on another thread.
    fn start_blocked_submit(&self, ingest: &Ingest) -> mpsc::Receiver<Result<SeqId>> {
        ingest.submit_embedding(collection(1), &record("before")).unwrap();
        self.freeze_standby();
        let (tx, rx) = mpsc::channel();
        let ingest = ingest.clone();
        thread::spawn(move || tx.send(ingest.submit_embedding(collection(1), &record("a"))).unwrap());
        rx
    }

    fn disconnect_standby(&self) {
        signal("-KILL", self.standby.id());
        wait_until("the standby disconnects", || {
            self.primary.sql("select count(*) from pg_stat_replication") == "0"
        });
    }

    fn thaw_standby(&self) {
        signal("-CONT", self.standby.id());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.standby.kill();
        let _ = self.standby.wait();
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn cancelled_commit_is_not_acknowledged() {
    let cluster = Cluster::start();
    let schema = schema();
    let ingest = cluster.connect(&schema);
    let rx = cluster.start_blocked_submit(&ingest);
    cluster.cancel_commit("append");
    // The retry finds the first attempt's result, but must still wait for the standby.
    assert!(rx.recv_timeout(QUIET_PERIOD).is_err(), "acknowledged an unreplicated write");
    cluster.thaw_standby();
    assert_eq!(rx.recv_timeout(Duration::from_secs(20)).unwrap().unwrap(), seq_id(&ingest, collection(1), 2));
    assert_eq!(ingest.collection(collection(1)).log_offsets().unwrap().end, LogOffset(3));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn retry_that_skips_every_lock_waits_for_standby() {
    let cluster = Cluster::start();
    let address = &cluster.primary.address;
    let ingest = cluster.connect("log");
    for id in [A, B] {
        ingest.submit_embedding(id, &record("before")).unwrap();
    }
    ingest.close().unwrap();
    cluster.freeze_standby();
    let attempt = || {
        let address = address.clone();
        thread::spawn(move || sql(&address, &append_statement("log")))
    };
    let first = attempt();
    cluster.cancel_commit("append");
    first.join().unwrap();

    let locks = Transaction::begin_at(address, "update log.collections set name = name");
    let retry = attempt();
    wait_until("the retry blocks", || {
        assert!(!retry.is_finished(), "acknowledged an unreplicated write");
        cluster.count_processes("wait_event = 'SyncRep' and query like '%append%'") == 1
    });
    cluster.thaw_standby();
    assert_eq!(retry.join().unwrap(), "{done,done}");
    locks.commit();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn repeated_save_waits_for_standby() {
    let cluster = Cluster::start();
    let ingest = cluster.connect(&schema());
    let id = collection(1);
    let seq_id = ingest.submit_embedding(id, &record("a")).unwrap();
    let advance = Some(Advance { cursor: "c".into(), seq_id, generation: 0 });
    cluster.freeze_standby();
    let (tx, rx) = mpsc::channel();
    thread::spawn(move || {
        tx.send(ingest.admin().save_many(&[Save { stream: id, advance, purge: true }], true))
    });
    cluster.cancel_commit("save_cursors");
    assert!(rx.recv_timeout(QUIET_PERIOD).is_err(), "acknowledged an unreplicated save");
    cluster.thaw_standby();
    assert!(matches!(
        rx.recv_timeout(TIMEOUT).unwrap().unwrap()[..],
        [Saved::Done(SaveReport { purged: Ok(LogOffset(1)), .. })]
    ));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn deduplicated_retry_waits_for_standby() {
    let cluster = Cluster::start();
    let schema = schema();
    let first = cluster.connect(&schema);
    let second = cluster.connect(&schema);
    first.submit_embedding(collection(1), &record("before")).unwrap();
    // Both handles share this process's epoch. Storing it would make the retry wait for a reason that does
    // not apply to a retry from another process.
    cluster.primary.sql(&format!(
        "create or replace function {schema}.check_epochs(writers uuid[], numbers bigint[]) returns boolean \
         language sql as 'select true'"
    ));
    cluster.freeze_standby();
    let options = idempotent(ProducerId::from_u128(7), 1);
    let (tx, rx) = mpsc::channel();
    let submit = |ingest: Ingest| {
        let tx = tx.clone();
        let options = options.clone();
        thread::spawn(move || {
            tx.send(ingest.collection(collection(1)).append((&[record("a")], &options))).unwrap()
        });
    };
    submit(first);
    cluster.cancel_commit("append");
    submit(second);
    assert!(rx.recv_timeout(QUIET_PERIOD).is_err(), "acknowledged an unreplicated write");
    cluster.thaw_standby();
    let results = [(); 2].map(|()| rx.recv_timeout(Duration::from_secs(20)).unwrap().unwrap());
    assert_eq!(results.map(|appended| appended.first_log_offset), [LogOffset(2); 2]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn role_database_and_url_settings_cannot_weaken_commits() {
    let cluster = Cluster::start();
    let name = schema();
    cluster.primary.sql(&format!("create role {name} login superuser"));
    cluster.primary.sql(&format!("create database {name}"));
    for setting in ["client_min_messages = error", "synchronous_commit = off"] {
        cluster.primary.sql(&format!("alter role {name} set {setting}; alter database {name} set {setting}"));
    }
    let urls = [
        cluster.primary.address.replace("postgres@", &format!("{name}@")),
        format!("{}?dbname={name}", cluster.primary.address),
        format!(
            "{}?options=-c%20client_min_messages%3Derror%20--synchronous-commit%3Doff",
            cluster.primary.address
        ),
    ];
    let waiting = "select pid from pg_stat_activity where wait_event = 'SyncRep' and query like '%append%'";
    for url in urls {
        for single_node in [false, true] {
            let ingest = options(&schema()).allow_single_node(single_node).connect(&url).unwrap();
            let rx = cluster.start_blocked_submit(&ingest);
            wait_until("the commit blocks", || !cluster.primary.sql(waiting).is_empty());
            let cancelled_pid = cluster.primary.sql(waiting);
            cluster.cancel_commit("append");
            wait_until("the retry blocks", || {
                assert!(rx.try_recv().is_err(), "{url}: acknowledged a cancelled commit");
                cluster.primary.sql(waiting).lines().any(|pid| pid != cancelled_pid)
            });
            cluster.thaw_standby();
            assert_eq!(
                rx.recv_timeout(Duration::from_secs(30)).unwrap().unwrap(),
                seq_id(&ingest, collection(1), 2)
            );
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn unreplicated_record_is_invisible() {
    let cluster = Cluster::start();
    let schema = schema();
    let writer = cluster.connect(&schema);
    let reader = cluster.connect(&schema);
    let first = writer.submit_embedding(collection(1), &record("before")).unwrap();
    let (tx, rx) = mpsc::channel();
    let delivery_tx = tx.clone();
    let consume = move |records: &[LogRecord]| {
        Ok(records
            .iter()
            .try_for_each(|entry| delivery_tx.send(format!("delivered {}", entry.record.id())))?)
    };
    reader.subscribe(collection(1), SubscribeOptions::new().start(first), consume).unwrap().detach();
    cluster.freeze_standby();
    let write_handle = writer.clone();
    let submit = thread::spawn(move || write_handle.submit_embedding(collection(1), &record("a")));
    cluster.cancel_commit("append");
    let next_offset = format!("select max(next_offset) from {schema}.collections");
    wait_until("the record is visible on the primary", || cluster.primary.sql(&next_offset) == "3");
    let read_tx = tx.clone();
    let count_tx = tx;
    let read_handle = reader.clone();
    let count_handle = reader.clone();
    thread::spawn(move || {
        let records = read_handle.collection(collection(1)).read_page(LogOffset(2), 9, 1 << 20).unwrap();
        read_tx.send(format!("read {}", records[0].record.id())).unwrap();
    });
    thread::spawn(move || {
        count_tx
            .send(format!("counted {}", count_handle.collection(collection(1)).log_offsets().unwrap().end))
            .unwrap();
    });
    let event = rx.recv_timeout(QUIET_PERIOD);
    assert!(event.is_err(), "exposed an unreplicated record: {event:?}");
    cluster.thaw_standby();
    submit.join().unwrap().unwrap();
    let mut events = [(); 3].map(|()| rx.recv_timeout(Duration::from_secs(20)).unwrap());
    events.sort();
    assert_eq!(events, ["counted 3", "delivered a", "read a"]);
}

/// Deleting rows before the purge point is replicated could leave a gap after a failover.
#[test]
#[ignore = "needs PostgreSQL"]
fn purge_deletes_rows_only_after_replication() {
    let cluster = Cluster::start();
    let schema = schema();
    let ingest = cluster.connect(&schema);
    for n in 0..5 {
        ingest.submit_embedding(collection(1), &record(format!("{n}"))).unwrap();
    }
    let third = seq_id(&ingest, collection(1), 3);
    let rows = || cluster.primary.sql(&format!("select count(*) from {schema}.batches"));
    cluster.freeze_standby();
    let handle = ingest.clone();
    let purge = thread::spawn(move || handle.collection(collection(1)).purge(third));
    // Make the purge's writes visible on the primary without replicating them.
    (0..3).for_each(|_| cluster.cancel_commit(""));
    thread::sleep(Duration::from_millis(500));
    assert_eq!(rows(), "5");
    cluster.thaw_standby();
    assert_eq!(purge.join().unwrap().unwrap().seq_id, third);
    wait_until("the purged rows are deleted", || rows() == "2");
    assert_eq!(ingest.collection(collection(1)).log_offsets().unwrap().start.0, 4);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rejects_unsafe_server_settings() {
    let cluster = Cluster::start();
    let schema = schema();
    for (setting, value) in [("fsync", "off"), ("synchronous_standby_names", "")] {
        let previous = cluster.primary.sql(&format!("show {setting}"));
        cluster.primary.set(setting, value);
        let error =
            PostgresOptions::new().schema(&schema).connect(&cluster.primary.address).unwrap_err().to_string();
        assert!(error.contains(setting), "{setting}: {error}");
        cluster.primary.set(setting, &previous);
    }
    // This is safe on ZFS.
    cluster.primary.set("full_page_writes", "off");
    let ingest = PostgresOptions::new().schema(&schema).connect(&cluster.primary.address).unwrap();
    ingest.submit_embedding(collection(1), &record("a")).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn database_owner_needs_no_other_privileges() {
    let cluster = Cluster::start();
    let name = format!("user_{}", schema());
    cluster.primary.sql(&format!("create role {name} login"));
    cluster.primary.sql(&format!("create database {name} owner {name}"));
    let (_, host) = cluster.primary.address.rsplit_once('@').unwrap();
    let url = format!("postgres://{name}@{}/{name}?schema=second", host.split('/').next().unwrap());
    let ingest = PostgresOptions::new().connect(&url).unwrap();
    assert_eq!(
        ingest.submit_embedding(collection(1), &record("a")).unwrap(),
        seq_id(&ingest, collection(1), 1)
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn clearing_standby_names_does_not_acknowledge_commit() {
    let cluster = Cluster::start();
    let schema = schema();
    let ingest = cluster.connect(&schema);
    let rx = cluster.start_blocked_submit(&ingest);
    let waiting =
        "select count(*) from pg_stat_activity where wait_event = 'SyncRep' and query like '%append%'";
    wait_until("the commit blocks", || cluster.primary.sql(waiting) != "0");
    cluster.primary.set("synchronous_standby_names", "");
    assert!(rx.recv_timeout(QUIET_PERIOD).is_err(), "acknowledged an unreplicated write");
    cluster.primary.set("synchronous_standby_names", STANDBY_NAMES);
    cluster.thaw_standby();
    assert_eq!(rx.recv_timeout(Duration::from_secs(30)).unwrap().unwrap(), seq_id(&ingest, collection(1), 2));
    assert_eq!(ingest.collection(collection(1)).log_offsets().unwrap().end, LogOffset(3));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rejects_primary_with_disconnected_standby() {
    let cluster = Cluster::start();
    cluster.disconnect_standby();
    let options = PostgresOptions::new().schema(schema()).deadline(Duration::from_secs(3));
    // On a busy machine, the deadline may expire during the login.
    wait_until("the missing standby is reported", || {
        let error = options.connect(&cluster.primary.address).unwrap_err();
        error.to_string().contains("no synchronous standby is connected")
    });
}

/// Fetches `/metrics` and returns the response and its latency.
fn scrape(endpoint: SocketAddr) -> (String, Duration) {
    let start = Instant::now();
    let mut connection = TcpStream::connect(endpoint).unwrap();
    connection.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).unwrap();
    (response, start.elapsed())
}

#[test]
#[ignore = "needs PostgreSQL"]
fn stalled_replication_does_not_block_metrics_or_shutdown() {
    let cluster = Cluster::start();
    let schema = schema();
    let ingest = cluster.connect(&schema);
    ingest.submit_embedding(collection(1), &record("a")).unwrap();
    let mut config = Config::default();
    config.listen.set_port(0);
    (config.status_listen, config.drain_ms) = (Some(([127, 0, 0, 1], 0).into()), 0);
    config.backend = Some(cluster.primary.address.clone().into());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(Server::bind(ingest.clone(), config)).unwrap();
    let status = server.status_address().unwrap();
    let (stop_tx, stop_rx) = oneshot::channel::<()>();
    let task = runtime.spawn(server.run(async move { drop(stop_rx.await) }));
    for line in [
        "stratalog_committed_seq_id 1",
        "name=\"ready\"} 1",
        "name=\"standbys\"} 1",
        "name=\"primary_127.0.0.1",
    ] {
        wait_until(line, || scrape(status).0.contains(line));
    }

    cluster.freeze_standby();
    let writer = ingest.clone();
    thread::spawn(move || writer.submit_embedding(collection(1), &record("b")));
    for line in ["name=\"ready\"} 0", "stratalog_committed_seq_id 1", "name=\"standbys\"} 1"] {
        wait_until(line, || scrape(status).0.contains(line));
    }
    assert!(scrape(status).1 < Duration::from_secs(10), "the scrape blocked on replication");
    let start = Instant::now();
    drop(stop_tx);
    runtime.block_on(task).unwrap().unwrap();
    assert!(start.elapsed() < Duration::from_secs(20), "shutdown blocked on replication");
    runtime.shutdown_background();
}

/// Starts a standby that can be promoted.
fn start_standby(primary: &PrivateServer, directory: &ServerDirectory) -> Process {
    let backup = ["-R", "--no-sync", "--checkpoint=fast", "-D", "data", "-d", &primary.address];
    assert!(directory.command("pg_basebackup").args(backup).status().unwrap().success());
    let arguments = ["-D", "data", "-h", "", "-p", "5432", "--synchronous_standby_names=", "-k"];
    Process::spawn(directory.command("postgres").args(arguments).arg(directory.0.path()))
}

fn promote(standby: &ServerDirectory) {
    wait_until("the standby is promoted", || {
        psql(&standby.address()).args(["-c", "select pg_promote()"]).output().unwrap().stdout == b"t\n"
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn single_node_mode_waits_for_standby_added_later() {
    let primary = PrivateServer::start();
    let directory = ServerDirectory::new();
    let ingest = options("log").deadline(Duration::from_secs(120)).connect(&primary.address).unwrap();
    let first = ingest.submit_embedding(collection(1), &record("a")).unwrap();
    primary.set("synchronous_standby_names", "*");

    let submit = thread::spawn(move || ingest.submit_embedding(collection(1), &record("b")));
    let waiting = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'";
    wait_until("the commit blocks", || submit.is_finished() || sql(&primary.address, waiting) != "0");
    assert!(!submit.is_finished(), "the commit did not wait for the standby");
    let _standby = start_standby(&primary, &directory);
    assert_eq!(submit.join().unwrap().unwrap(), first.next());

    drop(primary);
    promote(&directory);
    let promoted = options("log").connect(&directory.address()).unwrap();
    assert_eq!(promoted.collection(collection(1)).log_offsets().unwrap().end, LogOffset(3));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn pooled_commit_waits_for_standby() {
    let cluster = Cluster::start();
    let pooler = PgBouncer::start(&cluster.primary.address, "");
    let options = PostgresOptions::new().deadline(Duration::from_secs(120));
    for clears_standby_names in [false, true] {
        let ingest = options.clone().schema(schema()).connect(&pooler.address).unwrap();
        sql(&pooler.address, "set synchronous_commit = off; set client_min_messages = error");
        let rx = cluster.start_blocked_submit(&ingest);
        if clears_standby_names {
            wait_until("the commit blocks", || cluster.count_processes("wait_event = 'SyncRep'") > 0);
            cluster.primary.set("synchronous_standby_names", "");
        } else {
            cluster.cancel_commit("commit");
        }
        assert!(rx.recv_timeout(QUIET_PERIOD).is_err(), "acknowledged an unreplicated write");
        cluster.primary.set("synchronous_standby_names", STANDBY_NAMES);
        cluster.thaw_standby();
        assert_eq!(rx.recv_timeout(TIMEOUT).unwrap().unwrap(), seq_id(&ingest, collection(1), 2));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn pooled_connection_follows_promotion_and_never_returns() {
    let old = PrivateServer::start();
    let new = ServerDirectory::new();
    options("log").connect(&old.address).unwrap();
    let pooler = PgBouncer::start(&old.address, "");
    let ingest = options("log").deadline(Duration::from_secs(8)).connect(&pooler.address).unwrap();
    let submit = |id| ingest.submit_embedding(collection(id), &record("a"));
    let _standby = start_standby(&old, &new);
    promote(&new);
    pooler.redirect(&new.address());
    wait_until("the new primary accepts a write", || submit(1).is_ok());

    pooler.redirect(&old.address);
    let error = submit(2).unwrap_err();
    assert!(error.to_string().contains("deposed"), "{error}");
    assert_eq!(old.sql("select count(*) from log.batches"), "0");
    // A server does not shut down while it has clients.
    drop(pooler);
}

/// Stops replication under load for `OUTAGE_SECONDS`. The default is long enough for requests to be retried.
fn check_connection_limit(cluster: &Cluster, address: &str) {
    const LIMIT: usize = 8;
    let outage = Duration::from_secs(std::env::var("OUTAGE_SECONDS").map_or(7, |text| text.parse().unwrap()));
    let ingest = PostgresOptions::new().connections(LIMIT).connect(address).unwrap();
    cluster.freeze_standby();
    let start_writer = |id| {
        spawn_with(&ingest, move |ingest| {
            let options = idempotent(ProducerId::from_u128(id), 1);
            while ingest.collection(collection(id)).append((&[record("a")], &options)).is_err() {}
            assert_eq!(ingest.collection(collection(id)).log_offsets().unwrap().end, LogOffset(2));
        })
    };
    let writers = (1..=32).map(start_writer).collect::<Vec<_>>();
    let start = Instant::now();
    wait_until("a commit blocks", || cluster.count_processes("wait_event = 'SyncRep'") > 0);
    while start.elapsed() < outage {
        thread::sleep(Duration::from_secs(1));
        // The process of a closed connection takes a moment to exit, but a blocked one never does.
        wait_until("the limit holds", || cluster.count_processes("application_name = 'stratalog'") <= LIMIT);
    }
    cluster.thaw_standby();
    with_timeout(|| writers.into_iter().for_each(|writer| writer.join().unwrap()));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn connection_limit_holds_without_standby() {
    let cluster = Cluster::start();
    check_connection_limit(&cluster, &cluster.primary.address);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn connection_limit_holds_without_standby_through_pooler() {
    let cluster = Cluster::start();
    check_connection_limit(&cluster, &PgBouncer::start(&cluster.primary.address, "").address);
}
