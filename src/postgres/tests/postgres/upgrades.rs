//! A running handle follows its log to another cluster, whose timelines start again at 1.

use stratalog::ingest::Ingest;
use stratalog::{LogOffset, Retention};
use testkit::{TIMEOUT, wait_until};

use crate::servers::{PrivateServer, ServerDirectory};
use crate::support::{A, B, options, record, run, subscribe};

/// Starts a server on timeline 2, and one on timeline 1. Also returns an address that lists both.
fn start_servers() -> (PrivateServer, PrivateServer, String) {
    let old = PrivateServer::start();
    let new = PrivateServer::start_unrelated();
    old.sql("alter system set wal_level = logical");
    std::fs::write(old.sql("show data_directory") + "/standby.signal", "").unwrap();
    old.control("stop", 1);
    old.control("start", 1);
    old.sql("select pg_promote()");
    let ports = [&old, &new].map(|server| server.sql("show port")).join(",");
    (old, new, format!("host=127.0.0.1,127.0.0.1 port={ports} user=postgres"))
}

fn check_move(address: &str, move_log: impl FnOnce()) -> Ingest {
    let log = options("log").connect(address).unwrap();
    let delivered = subscribe(&log, A);
    let first = log.submit_embedding(A, &record("a")).unwrap();
    move_log();
    log.admin().check_ready().unwrap();
    log.submit_embedding(A, &record("b")).unwrap();
    assert_eq!(log.collection(A).read(first..).unwrap().count(), 2);
    (1..=2).for_each(|offset| assert_eq!(delivered.recv_timeout(TIMEOUT).unwrap().0, offset));
    log.submit_embedding(B, &record("c")).unwrap();
    assert_eq!(log.apply_retention(&Retention::new().max_log_bytes(1)).unwrap(), 2);
    assert_eq!(log.collection(B).log_offsets().unwrap(), LogOffset(1)..LogOffset(2));
    log
}

#[test]
#[ignore = "needs PostgreSQL"]
fn logical_replication_after_a_failover() {
    let (old, new, address) = start_servers();
    let directory = ServerDirectory::new();
    new.control("stop", 1);
    let log = check_move(&address, || {
        new.control("start", 1);
        run(directory.command("pg_dump").args(["--schema-only", "-f", "dump", &old.address]));
        run(directory.command("psql").args(["-X1", "-vON_ERROR_STOP=on", "-f", "dump", &new.address]));
        old.sql("create publication log for all tables");
        new.set("wal_retrieve_retry_interval", "50ms");
        new.sql(&format!("create subscription log connection '{}' publication log", old.address));
        let is_copied = "select bool_and(srsubstate in ('s', 'r')) from pg_subscription_rel";
        wait_until("the tables are copied", || new.sql(is_copied) == "t");
        new.sql("drop subscription log");
        // A host that responds late is not noticed.
        wait_until("two writable copies are refused", || {
            let error = options("log").connect(&address).err();
            error
                .inspect(|error| assert!(error.to_string().contains("different clusters"), "{error}"))
                .is_some()
        });
        old.control("stop", 1);
    });

    // The old cluster lacks the latest records, so the handle waits for the new one.
    new.control("stop", 1);
    old.control("start", 1);
    let error = log.collection(A).log_offsets().unwrap_err().to_string();
    assert!(error.contains("deposed primary"), "{error}");
}

#[test]
#[ignore = "slow; runs with the failover tests"]
fn pg_upgrade_after_a_failover() {
    let (old, new, address) = start_servers();
    let directory = ServerDirectory::new();
    let [from, to] = [&old, &new].map(|server| server.sql("show data_directory"));
    new.control("stop", 1);
    check_move(&address, || {
        old.control("stop", 1);
        run(directory.command("pg_upgrade").args(["-b", &old.bin, "-d", &from, "-D", &to]));
        new.control("start", 1);
    });
}
