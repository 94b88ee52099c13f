//! Node failures must not lose, duplicate or reorder acknowledged records.
//!
//! Each test starts its own three-node cluster, which needs etcd and Patroni. Run them with
//! `cargo test -p stratalog-postgres -- --ignored failover::`. `ROUNDS` sets how often each fault is injected,
//! and `TEST_PARTITIONS=1` enables network partitions, which require root.

mod cluster;
mod workload;

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use stratalog::{LogOffset, ProducerId};
use testkit::{idempotent, wait_until};

use self::cluster::Cluster;
use self::workload::Workload;
use crate::support::{collection, options, record, retry_timeouts, schema};
use crate::vacuum::{STEP_MIB, THROTTLE, churn};

/// Allows for Patroni's 20-second lease, plus a margin for slow machines.
const MAX_DOWNTIME: Duration = Duration::from_secs(60);

/// Injects a fault repeatedly under load. `inject` must undo the fault before it returns.
fn run_with_fault(name: &str, max_downtime: Duration, inject: impl Fn(&Cluster, &Workload)) {
    let rounds = std::env::var("ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let cluster = Cluster::start();
    let workload = Workload::start(&cluster);
    let mut downtimes = Vec::new();
    for _ in 0..rounds {
        workload.wait_for_ack();
        thread::sleep(Duration::from_secs(1));
        workload.take_downtime();
        inject(&cluster, &workload);
        workload.wait_for_ack();
        downtimes.push(workload.take_downtime());
        workload.throttled(|| cluster.wait_until_healthy());
    }
    let batches = workload.check();
    println!("{name}: {rounds} rounds, {batches} batches, downtime {downtimes:.1?}");
    assert!(downtimes.iter().all(|downtime| *downtime <= max_downtime), "downtime exceeded {max_downtime:?}");
}

#[test]
#[ignore = "needs three nodes"]
fn survives_primary_crash() {
    run_with_fault("primary killed", MAX_DOWNTIME, |cluster, workload| {
        let primary = cluster.primary();
        cluster.nodes.control("kill", primary);
        workload.wait_for_ack();
        cluster.nodes.control("start", primary);
    });
}

#[test]
#[ignore = "needs three nodes"]
fn survives_standby_crash() {
    run_with_fault("standby killed", Duration::from_secs(15), |cluster, workload| {
        let standby = cluster.standbys()[0];
        cluster.nodes.control("kill", standby);
        workload.wait_for_ack();
        cluster.nodes.control("start", standby);
    });
}

#[test]
#[ignore = "needs three nodes"]
fn survives_crash_of_all_nodes() {
    run_with_fault("all killed", Duration::from_secs(90), |cluster, _| {
        (1..=3).for_each(|node| cluster.nodes.control("kill", node));
        thread::sleep(Duration::from_secs(1));
        (1..=3).for_each(|node| cluster.nodes.control("start", node));
    });
}

#[test]
#[ignore = "needs three nodes"]
fn survives_frozen_primary() {
    run_with_fault("primary frozen", MAX_DOWNTIME, |cluster, workload| {
        let primary = cluster.primary();
        cluster.nodes.control("freeze", primary);
        workload.throttled(|| thread::sleep(Duration::from_secs(40)));
        workload.wait_for_ack();
        cluster.nodes.control("thaw", primary);
    });
}

#[test]
#[ignore = "needs three nodes and network namespaces"]
fn survives_partitioned_primary() {
    if !Cluster::supports_partitions() {
        return println!("SKIPPED: network partitions: set TEST_PARTITIONS=1 and run as root");
    }
    run_with_fault("primary partitioned", MAX_DOWNTIME, |cluster, workload| {
        let primary = cluster.primary();
        cluster.nodes.control("partition", primary);
        // Clients can still reach the old primary, which must not acknowledge unreplicated writes.
        workload.throttled(|| thread::sleep(Duration::from_secs(40)));
        workload.wait_for_ack();
        cluster.nodes.control("heal", primary);
    });
}

#[test]
#[ignore = "needs three nodes"]
fn vacuum_moves_to_the_new_primary() {
    let cluster = Cluster::start();
    let address = format!("{}?{THROTTLE}", cluster.nodes.address);
    let log =
        options(&schema()).allow_single_node(false).deadline(2 * MAX_DOWNTIME).connect(&address).unwrap();
    let vacuums = "select count(*) from pg_stat_activity where state = 'active' and query like 'vacuum%'";
    let is_vacuuming = |node| cluster.query(node, vacuums).as_deref() == Some("1");
    let primary = cluster.primary();
    let standbys = cluster.standbys();
    churn(&log, STEP_MIB);
    wait_until("the vacuum starts", || is_vacuuming(primary));
    // A frozen server neither answers nor closes the connection.
    cluster.nodes.control("freeze", primary);
    churn(&log, STEP_MIB);
    wait_until("a vacuum starts on the new primary", || standbys.iter().copied().any(is_vacuuming));
    cluster.nodes.control("thaw", primary);
}

#[test]
#[ignore = "needs three nodes"]
fn rolled_back_record_is_never_read() {
    let cluster = Cluster::start();
    let schema = schema();
    let deadline = Duration::from_secs(3);
    let [reader, writer] = [30 * deadline, deadline].map(|deadline| cluster.connect(&schema, deadline));
    // These writes can be repeated, in case a busy machine makes them miss the deadline.
    let write = |sequence, id| {
        let once = idempotent(ProducerId::from_u128(1), sequence);
        writer.collection(collection(1)).append((&[record(id)], &once))
    };
    reader.submit_embedding(collection(1), &record("before")).unwrap();
    retry_timeouts(deadline, || write(1, "before"));
    let primary = cluster.primary();
    let standbys = cluster.standbys();
    // Otherwise Patroni would remove the standbys from the quorum, and neither could be promoted.
    cluster.nodes.control("pause", primary);
    standbys.iter().for_each(|node| cluster.nodes.control("kill", *node));
    let waiting = "from pg_stat_activity where wait_event = 'SyncRep' and query like '%append%'";
    let next_offset = format!("select max(next_offset) from {schema}.collections");
    let has_arrived = format!("select exists (select {waiting}) or ({next_offset}) = 4");
    wait_until("the record reaches the primary", || {
        write(2, "rolled back").unwrap_err();
        cluster.query(primary, &has_arrived).as_deref() == Some("t")
    });
    // Cancelling the wait for a standby makes the record visible on the primary.
    wait_until("the record is visible on the primary", || {
        cluster.query(primary, &format!("select pg_cancel_backend(pid) {waiting}"));
        cluster.query(primary, &next_offset).as_deref() == Some("4")
    });
    let (tx, rx) = mpsc::channel();
    let handle = reader.clone();
    thread::spawn(move || {
        tx.send(handle.collection(collection(1)).read_page(LogOffset(3), 9, 1 << 20)).unwrap();
    });
    // The reader has fetched the record and now blocks on its barrier.
    let barrier =
        "select count(*) from pg_stat_activity where wait_event = 'SyncRep' and query like '%emit_message%'";
    wait_until("the reader blocks", || cluster.query(primary, barrier).is_some_and(|count| count != "0"));
    assert!(rx.try_recv().is_err());
    cluster.nodes.control("kill", primary);
    standbys.iter().for_each(|node| cluster.nodes.control("start", *node));
    let records = rx.recv_timeout(Duration::from_secs(120)).unwrap().unwrap();
    assert!(records.is_empty(), "read a record that the failover rolled back");
    let seq_id = reader.submit_embedding(collection(1), &record("after")).unwrap();
    assert_eq!(reader.collection(collection(1)).log_offset_at(seq_id).unwrap().0, 3);
    cluster.nodes.control("start", primary);
    cluster.wait_until_healthy();
}
