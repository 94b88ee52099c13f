//! A connection pooler is refused before anything is written or set.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use stratalog::ingest::Producer;

use crate::processes::{Process, ServerDirectory};
use crate::support::{address, collection, options, record, schema, sql, until};

const SOCKET: &str = ".s.PGSQL.5432";
const IGNORE_OPTIONS: &str = "ignore_startup_parameters = options";

/// Starts PgBouncer with one server connection, so that every transaction sees the same backend.
fn pgbouncer(directory: &ServerDirectory, mode: &str, extra: &str) -> Process {
    let (path, port) = (directory.0.path(), sql(&address(), "show port"));
    let config = format!(
        "[databases]\npostgres = host=127.0.0.1 port={port} user=postgres\n[pgbouncer]\nauth_type = any\n\
         unix_socket_dir = {}\nlisten_port = 5432\npool_mode = {mode}\ndefault_pool_size = 1\n{extra}\n",
        path.display()
    );
    fs::write(path.join("pgbouncer.ini"), config).unwrap();
    let process = Process::spawn(directory.command("pgbouncer").arg("pgbouncer.ini"));
    until("PgBouncer", || UnixStream::connect(path.join(SOCKET)).is_ok());
    process
}

#[test]
fn pgbouncer_is_refused_without_side_effects() {
    for mode in ["transaction", "statement", "session"] {
        for extra in ["", IGNORE_OPTIONS] {
            let (directory, schema) = (ServerDirectory::new(), schema());
            let _pooler = pgbouncer(&directory, mode, extra);
            let state = "select name, setting from pg_settings where source in ('session', 'client') \
                         union all select name, statement from pg_prepared_statements";
            let before = sql(&directory.address(), state);
            let error = options(&schema).connect(&directory.address()).unwrap_err();
            assert!(error.to_string().contains("connection pooler"), "{mode} {extra}: {error}");
            assert_eq!(error.kind(), stratalog::ErrorKind::InvalidArgument);
            assert_eq!(sql(&directory.address(), state), before);
            assert_eq!(sql(&address(), &format!("select to_regnamespace('{schema}')")), "");
        }
    }
}

#[test]
fn pgbouncer_is_refused_on_reconnect() {
    let (directory, schema) = (ServerDirectory::new(), schema());
    let server =
        "select current_setting('unix_socket_directories') || '/.s.PGSQL.' || current_setting('port')";
    let socket = directory.0.path().join(SOCKET);
    symlink(sql(&address(), server), &socket).unwrap();
    options(&schema).connect(&address()).unwrap();
    let url = format!("{}?application_name={schema}", directory.address());
    let ingest = options(&schema).deadline(Duration::from_secs(5)).connect(&url).unwrap();

    fs::remove_file(socket).unwrap();
    let _pooler = pgbouncer(&directory, "transaction", IGNORE_OPTIONS);
    let terminate = "select pg_terminate_backend(pid, 20000) from pg_stat_activity";
    sql(&address(), &format!("{terminate} where application_name = '{schema}'"));
    let error = ingest.submit_embedding(collection(1), &record("a")).unwrap_err();
    assert!(error.to_string().contains("connection pooler"), "{error}");
    assert_eq!(sql(&address(), &format!("select count(*) from {schema}.batches")), "0");
}
