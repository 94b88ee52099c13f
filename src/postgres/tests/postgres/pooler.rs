//! Isolation from PgBouncer's other clients. `quorum` tests replication through PgBouncer.

use std::time::Duration;

use stratalog::{ErrorKind, LogOffset};

use crate::servers::{PgBouncer, PrivateServer};
use crate::support::{
    collection, connect_with_deadline, direct_address, options, record, record_ids, schema, seq_id, sql,
};

#[test]
#[ignore = "needs PostgreSQL"]
fn session_state_leaks_in_neither_direction() {
    // With one server connection, every transaction runs in the same process.
    let pooler = PgBouncer::start(&direct_address(), "default_pool_size = 1");
    sql(
        &pooler.address,
        "set search_path = other; set default_transaction_isolation = serializable; \
         create temporary table collections (); prepare s0 as select",
    );
    let state = "select name, setting from pg_settings where source in ('session', 'client') \
        union all select name, statement from pg_prepared_statements \
        union all select locktype, mode from pg_locks where locktype = 'advisory' and pid = pg_backend_pid() \
        union all select 'pid', pg_backend_pid()::text";
    let before = sql(&pooler.address, state);
    let logs = ["a", "b"].map(|id| (id, options(&schema()).connect(&pooler.address).unwrap()));
    for (id, ingest) in &logs {
        ingest.submit_embedding(collection(1), &record(*id)).unwrap();
    }
    for (id, ingest) in &logs {
        assert_eq!(
            record_ids(&ingest.collection(collection(1)).read_page(LogOffset(1), 9, 1 << 20).unwrap()),
            [*id]
        );
    }
    assert_eq!(sql(&pooler.address, state), before);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn session_mode_works() {
    let pooler = PgBouncer::start(&direct_address(), "pool_mode = session");
    let ingest = options(&schema()).connect(&pooler.address).unwrap();
    assert_eq!(
        ingest.submit_embedding(collection(1), &record("a")).unwrap(),
        seq_id(&ingest, collection(1), 1)
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn statement_mode_and_unknown_database_are_rejected() {
    let pooler = PgBouncer::start(&direct_address(), "pool_mode = statement");
    for (query, reason) in
        [("", "set pool_mode to transaction"), ("?dbname=nowhere", "pooler's configuration")]
    {
        let error = options(&schema()).connect(&format!("{}{query}", pooler.address)).unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidArgument && error.to_string().contains(reason), "{error}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn redirected_connection_does_not_write_to_another_log() {
    let other = PrivateServer::start();
    let schema = schema();
    let other_log = options(&schema).connect(&other.address).unwrap();
    options(&schema).connect(&direct_address()).unwrap();
    let pooler = PgBouncer::start(&direct_address(), "");
    let ingest = connect_with_deadline(&schema, &pooler.address, Duration::from_secs(5));
    pooler.redirect(&other.address);
    let error = ingest.submit_embedding(collection(1), &record("a")).unwrap_err();
    assert!(error.to_string().contains("no longer holds the log"), "{error}");
    assert_eq!(other_log.collection(collection(1)).log_offsets().unwrap().end, LogOffset(1));
}
