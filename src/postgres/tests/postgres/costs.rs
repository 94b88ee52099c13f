//! The number of statements, commits and rows that operations cost, as counted by the server.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use stratalog::ingest::Ingest;
use stratalog::internal::{Advance, CursorUpdate, PageLimits, PageRequest, Save, Saved};
use stratalog::{CompactOptions, LogOffset, ProducerId, Retention, SeqId, Start, StreamId, SubscribeOptions};
use testkit::{TIMEOUT, idempotent, wait_until};

use crate::daemon::Daemon;
use crate::servers::PrivateServer;
use crate::support::{A, B, collection, contents, options, record, subscribe, watch_many};

const ROWS_READ: &str = "select sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) from pg_stat_user_tables";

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

    let rows_read = || server.statistic(ROWS_READ);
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

/// Appends to a few collections, and makes the calls with which the service and a consumer follow that.
fn append_and_consume(ingest: &Ingest, sequence: u64) {
    let admin = ingest.admin();
    let submit = |n| {
        let options = idempotent(ProducerId::from_u128(n), sequence);
        (collection(n), ingest.collection(collection(n)).submit((&[record("a")], &options)).unwrap())
    };
    let pending = [1, 2, 3].map(submit);
    let ends = pending.map(|(id, pending)| (id, pending.wait().unwrap().first_seq_id));
    let pages = ends.map(|(id, last)| PageRequest {
        id,
        after: SeqId(last.0 - 1),
        limits: PageLimits::SCAN,
        cursor: Some("c".into()),
    });
    for page in admin.read_many(&pages, PageLimits::SCAN).unwrap() {
        assert_eq!(page.unwrap().records.len(), 1);
    }
    let saves = ends.map(|(stream, seq_id)| Save {
        stream,
        advance: Some(Advance { cursor: "c".into(), seq_id, generation: 0 }),
        purge: true,
    });
    assert!(admin.save_many(&saves, false).unwrap().iter().all(|saved| matches!(saved, Saved::Done(_))));
    assert_eq!(admin.peek(A, "c").unwrap().cursor, Some(LogOffset(sequence)));
    admin.having_attribute(&[A, B], "deleted").unwrap();
    admin.last_batch(ProducerId::from_u128(1)).unwrap();
    ingest.collection(A).cursor("c").advance(ends[0].1).unwrap();
    ingest.collection(A).purge(ends[0].1).unwrap();
    let new = collection((100 + sequence).into());
    admin.submit_unless_repeated(new, &[record("a")], 0).unwrap().wait().unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn plans_for_empty_tables_stay_fast_for_full_ones() {
    check_plans(1, append_and_consume);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn plans_that_cover_all_collections_stay_linear() {
    check_plans(50, |ingest, _| {
        ingest.submit_embedding(A, &record("a")).unwrap();
        ingest.backlogs("c", 1).unwrap();
        ingest.compact(&CompactOptions::new()).unwrap();
        ingest.apply_retention(&Retention::new().max_age(Duration::from_hours(1))).unwrap();
    });
}

/// Runs `work` ten times on a new log, and three times after many tenants have been added. It must read fewer than
/// `rows_per_tenant` in total.
fn check_plans(rows_per_tenant: u64, work: fn(&Ingest, u64)) {
    const TENANTS: u64 = 10_000;
    let server = PrivateServer::start();
    server.set("autovacuum", "off");
    // The planner sees no statistics, those of empty tables, or those of a few rows.
    for (schema, analyzed_before) in [("unknown", 0), ("empty", 1), ("small", 2)] {
        let before = server.statistic(&format!("select coalesce(({ROWS_READ}), 0)"));
        // All requests use one connection, which keeps a plan after five calls.
        let ingest = options(schema).connections(2).connect(&server.address).unwrap();
        let _polled = subscribe(&ingest, collection(99));
        for sequence in 1..=10 {
            if sequence == analyzed_before {
                server.sql("vacuum analyze");
            }
            work(&ingest, sequence);
        }
        server.sql(&format!(
            "set search_path = {schema};
            with tenants as (select gen_random_uuid() as id, (select read_clock()) as micros from generate_series(1, {TENANTS})),
                a as (insert into collections (id, next_offset, purged_offset, has_records) select id, 3, 1, true from tenants),
                b as (insert into spans select id, 1, 0, 0, now(), '' from tenants),
                c as (insert into batches select id, 2, 1, micros, micros, 'x', false from tenants),
                d as (insert into cursors select id, 'c', 0, 0 from tenants),
                e as (insert into attributes select id, 'owner', '' from tenants),
                f as (insert into requests select id, 1, '', micros from tenants)
            insert into epochs select id, 1, micros from tenants"
        ));
        (11..=13).for_each(|sequence| work(&ingest, sequence));
        ingest.close().unwrap();
        let rows = server.statistic(ROWS_READ) - before;
        assert!(rows < rows_per_tenant * TENANTS, "{schema}: {rows} rows were read");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn polls_do_not_look_up_idle_collections() {
    let server = PrivateServer::start();
    let [reader, writer] = [(); 2].map(|()| options("log").connect(&server.address).unwrap());
    let delivered = subscribe(&reader, A);
    let start = Instant::now();
    watch_many(&reader);
    // Until there are many subscriptions, each poll looks all of them up.
    let early_lookups = 120 * (1 + start.elapsed().as_millis() as u64 / 50);
    for _ in 0..40 {
        writer.submit_embedding(A, &record("a")).unwrap();
        delivered.recv_timeout(TIMEOUT).unwrap();
    }
    [reader, writer].iter().for_each(|ingest| ingest.close().unwrap());
    let lookups = server.statistic("select idx_scan from pg_stat_user_tables where relname = 'collections'");
    assert!(lookups < 1_500 + early_lookups, "{lookups} lookups");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn search_for_backlogs_skips_the_collections_whose_consumers_know_everything() {
    const ROUNDS: u64 = 20;
    const SEARCHES: u64 = 200;
    let server = PrivateServer::start();
    let ingest = options("log").connect(&server.address).unwrap();
    let with_hook = SubscribeOptions::from(Start::cursor("c")).purge(true).on_delete(|_| Ok(()));
    let all = ingest.subscribe_all(with_hook, |_, _| Ok(())).unwrap();
    for round in 0..ROUNDS {
        let [deleted, recreated, fork] =
            ["deleted", "recreated", "fork"].map(|kind| format!("{kind} {round}"));
        for name in [&deleted, &recreated] {
            ingest.submit_embedding(name, &record("a")).unwrap();
            ingest.delete_log(name).unwrap();
        }
        all.wait_for(&recreated, ingest.submit_embedding(&recreated, &record("a")).unwrap(), TIMEOUT)
            .unwrap();
        ingest.collection(&recreated).fork(&fork, LogOffset(1)).unwrap();
    }
    wait_until("nothing lags", || all.status().unwrap().is_empty());
    ingest.close().unwrap();

    let before = server.statistic(ROWS_READ);
    let ingest = options("log").connect(&server.address).unwrap();
    (0..SEARCHES).for_each(|_| assert_eq!(ingest.backlogs("c", 1).unwrap(), []));
    ingest.close().unwrap();
    let rows = server.statistic(ROWS_READ) - before;
    assert!(rows < SEARCHES * ROUNDS / 2, "{rows} rows were read");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn batches_of_the_service_share_their_lookups() {
    const BATCHES: usize = 64;
    let server = counting_server();
    let ingest = options("log").connect(&server.address).unwrap();
    let daemon = &Daemon::start(&ingest);
    let client = stratalog_client::connect(&daemon.url).unwrap();
    let chromas = collection(100);
    for id in [A, chromas] {
        client.submit_embedding(id, &record("")).unwrap();
    }
    // Lookups share a query only if they overlap, which they do on a slow server.
    let history = server.sql("set search_path = log; select current_history()");
    server.sql(&format!(
        "create or replace function log.current_history() returns text language sql
        as $$ select '{history}' from pg_sleep(0.2) $$"
    ));
    let count_lookups = |task: &dyn Fn()| {
        server.sql("select pg_stat_statements_reset()");
        task();
        let calls = "select coalesce(sum(calls), 0) from pg_stat_statements where query like '%from peek_collections%'";
        server.sql(calls).parse::<usize>().unwrap()
    };

    for (id, max_lookups) in [(StreamId::named("named"), 0), (A, BATCHES / 4), (chromas, BATCHES / 2)] {
        let submit = |n| client.collection(id).submit(&[record(format!("{n:02}"))]).unwrap();
        let lookups = count_lookups(&|| {
            Vec::from_iter((0..BATCHES).map(submit))
                .into_iter()
                .for_each(|pending| _ = pending.wait().unwrap());
        });
        assert!(lookups <= max_lookups, "{id}: {lookups} lookups");
        assert!(contents(&ingest, id).is_sorted());
    }
    let push = |n: usize| daemon.push(chromas, &n.to_string());
    let lookups = count_lookups(&|| {
        thread::scope(|scope| (0..BATCHES).for_each(|n| drop(scope.spawn(move || push(n)))))
    });
    assert!(lookups <= BATCHES / 2, "pushes: {lookups} lookups");
}
