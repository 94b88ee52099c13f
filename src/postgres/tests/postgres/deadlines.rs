//! A request must neither run nor take effect after its deadline.

use std::process::Command;
use std::time::Duration;

use stratalog::ingest::{Condition, Error, Ingest, Producer, SubmitOptions};
use stratalog::{ErrorKind, LogOffset, ProducerId, SeqId};
use stratalog_client::ClientOptions;
use stratalog_service::{Config, Server};
use testkit::wait_until;

use crate::servers::PrivateServer;
use crate::support::{
    address, collection, connect_with_deadline, open, options, record, retry_timeouts, schema, sql,
};

/// Leaves no time for a second attempt, which would use a new server process.
const DEADLINE: Duration = Duration::from_secs(4);

/// Runs `task` while the log's server processes are suspended, then waits for them to handle their input.
///
/// The server is private, because a suspended process may hold a lock that every commit needs.
fn while_frozen<T>(server: &PrivateServer, task: impl FnOnce() -> T) -> T {
    let processes = server.sql("select pid from pg_stat_activity where application_name = 'stratalog'");
    // Some of the processes may have exited.
    let signal = |name| Command::new("kill").arg(name).args(processes.lines()).output().unwrap();
    signal("-STOP");
    let result = task();
    // The service's deadline is later than its client's by the request's latency.
    std::thread::sleep(Duration::from_secs(2));
    signal("-CONT");
    let list = processes.replace('\n', ",");
    let busy = format!("select pid from pg_stat_activity where pid in ({list}) and state <> 'idle'");
    wait_until("the processes are idle", || server.sql(&busy).is_empty());
    result
}

fn check_late_writes(ingest: &Ingest, server: &PrivateServer) {
    let id = collection(1);
    let once = SubmitOptions::new().producer(ProducerId::from_u128(1), 1);
    wait_until("a write succeeds", || ingest.collection(id).append_with(&[record("in time")], &once).is_ok());
    let result = while_frozen(server, || ingest.submit_embedding(id, &record("late")));
    assert!(matches!(result, Err(Error::OutcomeUnknown { .. } | Error::Unreachable { .. })), "{result:?}");
    let first = retry_timeouts(DEADLINE, || ingest.collection(id).stats()).newest_seq_id;
    // This prepares the statement, so that the next call can send it to the frozen server. A successful
    // purge would start a background task, which could take the only connection.
    wait_until("a purge is rejected", || {
        matches!(
            ingest.collection(id).purge(SeqId::MAX),
            Err(Error::Log(stratalog::Error::NotCommitted { .. }))
        )
    });
    while_frozen(server, || ingest.collection(id).purge(first)).unwrap_err();
    assert_eq!(retry_timeouts(DEADLINE, || ingest.collection(id).log_offsets()), LogOffset(1)..LogOffset(2));
}

#[test]
fn frozen_server_does_not_commit_after_deadline() {
    let server = PrivateServer::start();
    check_late_writes(&connect_with_deadline(&schema(), &server.address, DEADLINE), &server);
}

#[test]
fn frozen_server_does_not_commit_after_deadline_of_service_client() {
    let postgres = PrivateServer::start();
    let url = postgres.address.clone();
    // Requests share a single connection, so none can avoid the frozen process.
    let ingest = options(&schema()).connections(2).connect(&url).unwrap();
    let mut config = Config::default();
    config.listen.set_port(0);
    config.backend = Some(url.into());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(Server::bind(ingest, config)).unwrap();
    let address = format!("http://{}", server.address());
    runtime.spawn(server.run(std::future::pending()));
    let client =
        retry_timeouts(DEADLINE, || ClientOptions::new().deadline(DEADLINE * 3 / 4).connect(&address));
    check_late_writes(&client, &postgres);
    runtime.shutdown_background();
}

#[test]
fn steps_of_conditional_submit_share_one_deadline() {
    let schema = schema();
    open(&schema).submit_embedding(collection(1), &record("a")).unwrap();
    let ingest = connect_with_deadline(&schema, &address(), DEADLINE);
    // The scan and the write each fit in the deadline, but not both.
    let delays = "alter table S.batches rename to stored; \
        create function S.slow() returns bool language sql as $$ \
            select pg_sleep_until(statement_timestamp() + '2.5s'); select true $$; \
        create view S.batches as select * from S.stored where S.slow() with check option";
    sql(&address(), &delays.replace('S', &schema));
    let condition = Condition::NoneWritten { ids: vec!["b".into()], since: LogOffset(0) };
    let result = ingest
        .collection(collection(1))
        .append_with(&[record("b")], &SubmitOptions::new().condition(condition));
    assert_ne!(result.unwrap_err().kind(), ErrorKind::InvalidArgument);
}
