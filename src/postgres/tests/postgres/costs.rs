//! The number of statements, commits and rows that operations cost, as counted by the server.

use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use stratalog::internal::CursorUpdate;
use stratalog::{LogOffset, Retention, SeqId, Start, SubscribeOptions};
use testkit::{TIMEOUT, wait_until};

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
    let start = Instant::now();
    let next_xid = "txid_snapshot_xmax(txid_current_snapshot())";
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

fn counting_server() -> PrivateServer {
    let server = PrivateServer::start();
    server.sql("alter system set shared_preload_libraries = pg_stat_statements");
    server.set("autovacuum", "off");
    server.control("stop", 1);
    server.control("start", 1);
    server.sql("create extension pg_stat_statements");
    server.set("pg_stat_statements.track", "all");
    server
}

#[test]
#[ignore = "needs PostgreSQL"]
fn consumer_starts_with_fewer_statements_than_tenants() {
    const TENANTS: u64 = 1_000;
    let server = counting_server();
    // The second round is a restart, in which the cursors exist.
    for _ in 0..2 {
        let producer = options("log").connect(&server.address).unwrap();
        (0..TENANTS)
            .for_each(|n| drop(producer.collection(collection(n.into())).submit(&[record("a")]).unwrap()));
        producer.close().unwrap();
        let consumer = options("log").connect(&server.address).unwrap();
        let cost = measure(&server, || {
            let (tx, rx) = mpsc::channel();
            let options = SubscribeOptions::from(Start::cursor("c")).purge(true);
            let _all =
                consumer.subscribe_all(options, move |_, entries| Ok(tx.send(entries.len())?)).unwrap();
            (0..TENANTS).for_each(|_| assert_eq!(rx.recv_timeout(TIMEOUT), Ok(1)));
            consumer.status().unwrap();
            wait_until("the cursors are saved", || server.sql("select count(*) from log.batches") == "0");
        });
        assert!(cost.statements < TENANTS, "{cost:?}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn operations_do_no_redundant_work() {
    let server = counting_server();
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
    let cost =
        measure(&server, || (0..50).for_each(|_| assert_eq!(ingest.apply_retention(&limits).unwrap(), 0)));
    assert!(cost.commits <= cost.background, "idle retention: {cost:?}");

    let daemon = &Daemon::start(&ingest);
    let id = collection(100);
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

/// The planner has no statistics here, as after a bulk load.
#[test]
#[ignore = "needs PostgreSQL"]
fn lagging_cursors_and_attributes_are_found_without_reading_idle_collections() {
    let server = PrivateServer::start();
    server.set("autovacuum", "off");
    let ingest = options("log").connect(&server.address).unwrap();
    ingest.submit_embedding(A, &record("a")).unwrap();
    server.sql(
        "insert into log.collections (id, next_offset, has_records)
            select gen_random_uuid(), 2, true from generate_series(1, 20000);
        insert into log.cursors select id, 'c', 1, 0 from log.collections where newest_seq = 0 and random() < 0.5;
        insert into log.attributes select id, 'owner', '' from log.collections",
    );
    let lagging = || {
        ingest
            .admin()
            .lagging("c")
            .unwrap()
            .into_iter()
            .map(|(backlog, _)| backlog.stream)
            .collect::<Vec<_>>()
    };
    // Each of these changes must undo the mark of the call before it.
    let cursor = ingest.collection(A).cursor("c");
    let changes: [&dyn Fn(); 3] =
        [&|| drop(cursor.advance(SeqId(0)).unwrap()), &|| drop(cursor.rollback(SeqId(0)).unwrap()), &|| {
            _ = ingest.submit_embedding(A, &record("b")).unwrap()
        }];
    for change in changes {
        assert_eq!(lagging(), []);
        change();
        assert_eq!(lagging(), [A]);
        let to_end = CursorUpdate::Advance(ingest.collection(A).stats().unwrap().last_seq_id);
        let generation = ingest.admin().cursor_state(A, "c").unwrap().generation;
        ingest.admin().update_cursor(A, "c", to_end, generation).unwrap();
    }
    assert_eq!(lagging(), []);
    ingest.close().unwrap();

    // A process reports its statistics when it exits.
    let rows_read = || {
        let others = "select count(*) from pg_stat_activity where backend_type = 'client backend'";
        wait_until("the connections are closed", || server.sql(others) == "1");
        let sql = "select sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) from pg_stat_user_tables";
        server.sql(sql).parse::<u64>().unwrap()
    };
    let before = rows_read();
    let ingest = options("log").connect(&server.address).unwrap();
    for _ in 0..10 {
        assert!(ingest.admin().lagging("c").unwrap().is_empty());
        assert!(ingest.admin().find_attributes("timer.", Some("timer/"), 10_000).unwrap().is_empty());
    }
    ingest.close().unwrap();
    let rows = rows_read() - before;
    assert!(rows < 5_000, "{rows} rows were read");
}
