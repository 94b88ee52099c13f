//! The number of statements, commits and rows that operations cost, as counted by the server.

use std::thread;
use std::time::Instant;

use stratalog::ingest::Producer;
use stratalog::{LogOffset, Retention};

use crate::daemon::Daemon;
use crate::servers::PrivateServer;
use crate::support::{A, B, collection, options, record};

#[derive(Debug)]
struct Cost {
    /// Statements that access the log's data, as opposed to checking the connection.
    statements: u64,
    /// The rows that those statements return or modify.
    rows: u64,
    row_locks: u64,
    /// Transactions that write WAL, and so wait for a standby.
    commits: u64,
    /// An allowance for periodic work, which grows with the elapsed time.
    background: u64,
}

fn measure(server: &PrivateServer, task: impl FnOnce()) -> Cost {
    let (start, next_xid) = (Instant::now(), "txid_snapshot_xmax(txid_current_snapshot())");
    let first_xid = server.sql(&format!("select {next_xid} from pg_stat_statements_reset()"));
    task();
    let filter = "filter (where toplevel and query ~ 'collection|batches|cursors|emit_message')";
    let counts = server.sql(&format!(
        "select sum(calls) {filter}, sum(rows) {filter},
            coalesce(sum(calls) filter (where query like '%for no key update'), 0), {next_xid} - {first_xid}
        from pg_stat_statements"
    ));
    let counts: Vec<u64> = counts.split('|').map(|count| count.parse().unwrap()).collect();
    let background = 12 + 4 * start.elapsed().as_secs();
    let cost =
        Cost { statements: counts[0], rows: counts[1], row_locks: counts[2], commits: counts[3], background };
    println!("{cost:?}");
    cost
}

#[test]
fn operations_do_no_redundant_work() {
    let server = PrivateServer::start();
    server.sql("alter system set shared_preload_libraries = pg_stat_statements");
    server.set("autovacuum", "off");
    server.control("stop", 1);
    server.control("start", 1);
    server.sql("create extension pg_stat_statements");
    server.set("pg_stat_statements.track", "all");
    let ingest = options("log").connect(&server.address).unwrap();
    let append = |n| drop(ingest.submit_embeddings(A, &[record(format!("{n}"))]).unwrap());

    append(0);
    let cost = measure(&server, || (1..1_200).for_each(append));
    for count in [cost.statements, cost.row_locks, cost.commits] {
        assert!((1_199..1_199 + cost.background).contains(&count), "appends: {cost:?}");
    }

    let cost = measure(&server, || assert_eq!(ingest.collection(A).fork(B, LogOffset(1)).unwrap().0, 1_200));
    assert!(cost.statements <= 10 + cost.background && cost.rows < 2_400, "fork: {cost:?}");
    let read = |id| ingest.collection(id).read_page(LogOffset(1), 2_000, 1 << 20).unwrap();
    assert_eq!(read(B), read(A));

    let limits = Retention::new().max_stream_bytes(1 << 30).max_log_bytes(1 << 30);
    let cost = measure(&server, || {
        (0..50).for_each(|_| assert_eq!(ingest.apply_retention(&limits, None).unwrap(), 0))
    });
    assert!(cost.commits <= cost.background, "idle retention: {cost:?}");

    let (daemon, id) = (&Daemon::start(&ingest), collection(100));
    daemon.push(id, "first");
    let cost = measure(&server, || (0..200).for_each(|_| assert!(daemon.scout(id).is_ok())));
    assert!(cost.commits <= cost.background && cost.statements <= 400 + cost.background, "scouts: {cost:?}");

    let push_all = |writer| (0..20).map(|n| daemon.push(id, &format!("{writer} {n}"))).max();
    let cost = measure(&server, || {
        thread::scope(|scope| (0..16).for_each(|writer| drop(scope.spawn(move || push_all(writer)))));
    });
    assert_eq!(ingest.collection(id).log_offsets().unwrap().end, LogOffset(322));
    assert!(cost.commits <= 320 + cost.background, "pushes: {cost:?}");
    assert!(cost.statements <= 3 * 320 + cost.background, "pushes: {cost:?}");
}
