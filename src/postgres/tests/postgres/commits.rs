//! An error in response to a commit does not show that the transaction was rolled back.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use stratalog::ingest::{Ingest, PendingAppend};
use stratalog::{Appended, Error, LogOffset, Result, SeqId};

use crate::servers::PgBouncer;
use crate::support::{
    A, B, collection, contents, direct_address, on_insert, options, record, schema, sql, together,
};

/// The text of the warning from which the proxy learns that a commit has begun.
const COMMITTING: &str = "the commit has begun";

/// Makes the server run a PL/pgSQL statement at the start of a commit, for each row that was written to `table`.
fn on_commit(schema: &str, table: &str, condition: &str, statement: &str) {
    let trigger = format!(
        "create or replace function {schema}.commit_hook() returns trigger language plpgsql as
            $$ begin {statement}; return null; end $$;
        create constraint trigger commit_hook after insert or update on {schema}.{table} initially deferred
            for each row when ({condition}) execute function {schema}.commit_hook()"
    );
    sql(&direct_address(), &trigger);
}

/// Appends one record each to `A` and `B`, in one group.
fn append_group(schema: &str, log: &Ingest) -> [Result<Appended>; 2] {
    let submit = |id| log.collection(id).submit(&[record("a")]).unwrap();
    together(schema, log, || [A, B].map(submit)).map(PendingAppend::wait)
}

/// A proxy that adds an error to the response of a successful commit.
#[derive(Clone)]
struct Proxy {
    /// Whether the client is to take the proxy for a connection pooler.
    is_pooler: bool,
    /// The SQLSTATE for the next commit that raises [`COMMITTING`].
    next_error: Arc<Mutex<Option<&'static str>>>,
}

impl Proxy {
    fn connect(schema: &str, is_pooler: bool) -> (Proxy, Ingest) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = direct_address().split(['@', '/']).nth(3).unwrap().to_owned();
        let url = direct_address().replace(&host, &listener.local_addr().unwrap().to_string());
        let proxy = Proxy { is_pooler, next_error: Arc::default() };
        let acceptor = proxy.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                acceptor.clone().serve(client.unwrap(), TcpStream::connect(&host).unwrap());
            }
        });
        (proxy, options(schema).connect(&format!("{url}?sslmode=disable")).unwrap())
    }

    fn serve(self, client: TcpStream, server: TcpStream) {
        client.set_nodelay(true).unwrap();
        server.set_nodelay(true).unwrap();
        let mut from = client.try_clone().unwrap();
        let mut to = server.try_clone().unwrap();
        thread::spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            to.shutdown(Shutdown::Both)
        });
        thread::spawn(move || {
            let _ = self.forward_responses(server, &client);
            client.shutdown(Shutdown::Both)
        });
    }

    /// See <https://www.postgresql.org/docs/current/protocol-message-formats.html>.
    fn forward_responses(&self, mut server: TcpStream, mut client: &TcpStream) -> io::Result<()> {
        let mut send = |tag: u8, body: &[u8]| {
            let length = (body.len() as u32 + 4).to_be_bytes();
            client.write_all(&[&[tag][..], &length, body].concat())
        };
        let mut error = None;
        loop {
            let mut header = [0; 5];
            server.read_exact(&mut header)?;
            let [tag, length @ ..] = header;
            let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
            server.read_exact(&mut body)?;
            match tag {
                // BackendKeyData announces the ID of the server process.
                b'K' if self.is_pooler => body.fill(0),
                // NoticeResponse carries a warning.
                b'N' if String::from_utf8_lossy(&body).contains(COMMITTING) => {
                    error = error.or_else(|| self.next_error.lock().take());
                }
                // ReadyForQuery ends a response.
                b'Z' => {
                    if let Some(code) = error.take() {
                        send(b'E', format!("SERROR\0VERROR\0C{code}\0Minjected\0\0").as_bytes())?;
                    }
                }
                _ => {}
            }
            send(tag, &body)?;
        }
    }

    /// Runs `write`, whose first commit reports the SQLSTATE `code`.
    fn with_error<T>(&self, code: &'static str, write: impl FnOnce() -> T) -> T {
        *self.next_error.lock() = Some(code);
        let result = write();
        assert_eq!(*self.next_error.lock(), None, "the write has made no commit");
        result
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn group_whose_commit_is_cancelled_is_stored_once() {
    let schema = schema();
    let pooler = PgBouncer::start(&direct_address(), "");
    let log = options(&schema).connect(&pooler.address).unwrap();
    // The server does not look for a cancellation again until it logs the duration of the finished commit.
    let cancel = "set log_min_duration_statement = 0;
        return case when pg_cancel_backend(pg_backend_pid()) then new end";
    on_commit(&schema, "batches", &format!("new.collection = '{A}' and new.first_offset = 1"), cancel);
    let offsets = append_group(&schema, &log).map(|result| result.unwrap().first_log_offset);
    assert_eq!([A, B].map(|id| contents(&log, id)), [["a"], ["a"]]);
    assert_eq!(offsets, [LogOffset(1); 2]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn group_is_stored_once_whichever_error_follows_its_commit() {
    // Before a commit, each of these is handled in a different way.
    let codes = ["57014", "55P03", "25006", "22007", "42501", "53100", "53200", "XX001", "P0001"];
    for is_pooler in [false, true] {
        let schema = schema();
        let (proxy, log) = Proxy::connect(&schema, is_pooler);
        let warn = format!("raise warning '{COMMITTING}'");
        on_commit(&schema, "batches", &format!("new.collection = '{A}'"), &warn);
        for (offset, code) in (1..).zip(codes) {
            for result in proxy.with_error(code, || append_group(&schema, &log)) {
                assert_eq!(result.expect(code).first_log_offset, LogOffset(offset), "{code}");
            }
        }
        assert_eq!([A, B].map(|id| contents(&log, id).len()), [codes.len(); 2]);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn no_write_is_refused_after_it_has_committed() {
    const DISK_FULL: &str = "53100";
    for is_pooler in [false, true] {
        let schema = schema();
        let (proxy, log) = Proxy::connect(&schema, is_pooler);
        for table in ["collections", "cursors", "requests"] {
            on_commit(&schema, table, "true", &format!("raise warning '{COMMITTING}'"));
        }
        let notes = log.collection(A);
        let cursor = notes.cursor("c");
        let first =
            proxy.with_error(DISK_FULL, || notes.append(["a", "b"].map(record))).unwrap().first_seq_id;
        proxy.with_error(DISK_FULL, || notes.set_attribute("key", "value")).unwrap();
        proxy.with_error(DISK_FULL, || notes.fork(B, LogOffset(1))).unwrap();
        proxy.with_error(DISK_FULL, || cursor.advance(first)).unwrap();
        proxy.with_error(DISK_FULL, || cursor.rollback(SeqId(0))).unwrap();
        proxy.with_error(DISK_FULL, || cursor.remove()).unwrap();
        proxy.with_error(DISK_FULL, || log.collection(collection(3)).continue_at(LogOffset(9))).unwrap();
        proxy.with_error(DISK_FULL, || notes.purge(first)).unwrap();
        assert_eq!(contents(&log, A), ["b"]);
        proxy.with_error(DISK_FULL, || notes.delete()).unwrap();
        assert_eq!(contents(&log, B), ["a", "b"]);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn collection_that_fails_a_deferred_check_does_not_fail_the_others() {
    let trigger = |schema: &str| {
        on_commit(schema, "batches", &format!("new.collection = '{A}'"), "raise data_corrupted");
    };
    let constraint = |schema: &str| {
        let table = format!("create table {schema}.audit (n int unique initially deferred)");
        sql(&direct_address(), &table);
        on_insert(
            schema,
            &format!("if new.collection = '{A}' then insert into audit values (1), (1); end if"),
        );
    };
    for is_pooler in [false, true] {
        for add_check in [trigger, constraint] {
            let schema = schema();
            let (_, log) = Proxy::connect(&schema, is_pooler);
            add_check(&schema);
            let [failed, healthy] = append_group(&schema, &log);
            assert!(matches!(failed, Err(Error::Remote { .. })), "{failed:?}");
            healthy.unwrap();
            assert_eq!([A, B].map(|id| contents(&log, id).len()), [0, 1]);
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn collection_that_fails_in_a_retry_does_not_fail_the_others() {
    for is_pooler in [false, true] {
        let schema = schema();
        let (_, log) = Proxy::connect(&schema, is_pooler);
        sql(&direct_address(), &format!("create sequence {schema}.attempts"));
        let failures = format!(
            "if new.collection = '{A}' then
                if nextval('attempts') = 1 then perform pg_terminate_backend(pg_backend_pid()), pg_sleep(1); end if;
                raise data_corrupted;
            end if"
        );
        on_insert(&schema, &failures);
        let [failed, healthy] = append_group(&schema, &log);
        healthy.unwrap();
        assert!(matches!(failed, Err(Error::Remote { .. })), "{failed:?}");
        assert_eq!([A, B].map(|id| contents(&log, id).len()), [0, 1]);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn group_that_has_committed_is_acknowledged_although_its_retry_fails() {
    for is_pooler in [false, true] {
        let schema = schema();
        let (proxy, log) = Proxy::connect(&schema, is_pooler);
        let warn = format!("raise warning '{COMMITTING}'");
        on_commit(&schema, "batches", &format!("new.collection = '{A}'"), &warn);
        let definition = sql(
            &direct_address(),
            &format!("select pg_get_functiondef('{schema}.lock_collections'::regproc)"),
        );
        let damage = format!(
            "\nbegin if '{A}' = any(targets) and exists (select from batches where collection = '{A}') then
                raise data_corrupted;
            end if;\n"
        );
        let replacement = definition.replace("\nbegin\n", &damage);
        sql(&direct_address(), &format!("set local search_path = {schema}; {replacement}"));
        for result in proxy.with_error("57014", || append_group(&schema, &log)) {
            assert_eq!(result.unwrap().first_log_offset, LogOffset(1));
        }
        assert_eq!([A, B].map(|id| contents(&log, id)), [["a"], ["a"]]);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn migration_does_not_take_its_own_mark_for_an_earlier_one() {
    for is_pooler in [false, true] {
        let schema = schema();
        let (proxy, log) = Proxy::connect(&schema, is_pooler);
        on_commit(&schema, "metadata", "true", &format!("raise warning '{COMMITTING}'"));
        let set = |value| proxy.with_error("57014", || log.admin().set_migrated(value)).unwrap();
        assert_eq!([true, true, false, false].map(set), [false, true, true, false]);
    }
}
