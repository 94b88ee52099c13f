//! One connection to a leader, with what it has prepared.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use stratalog::ErrorKind;
use stratalog::ingest::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::AbortHandle;
use tokio_postgres::config::Host;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, Client, Config, Connection, NoTls, Row, SimpleQueryMessage, Statement};
use uuid::Uuid;

use crate::address::Address;
use crate::failure::{self, Failure, invalid};
use crate::query::Query;
use crate::tls::{self, Tls};

/// Runs on every new connection to an open log and after every statement.
const CHECK: &str = "select id, name, current_setting('synchronous_standby_names') <> '' from log";

/// All that is needed to connect to any of the hosts.
#[derive(Clone)]
pub(crate) struct ConnectConfig {
    pub(crate) address: Address,
    pub(crate) tls: Option<Tls>,
    pub(crate) schema: String,
    pub(crate) allow_single_node: bool,
    /// Set when the log is opened. From then on, sessions verify that the database still holds this log.
    pub(crate) log_id: OnceLock<Uuid>,
}

impl ConnectConfig {
    /// The settings that every session needs, spelled as `pg_settings` reports them.
    fn settings(&self) -> [(&'static str, String); 6] {
        [
            ("search_path", self.quoted_schema()),
            // Waits for a synchronous standby whenever one is configured, and otherwise only for the local flush.
            ("synchronous_commit", "on".to_owned()),
            // A warning is the only sign that the wait for a standby was cancelled.
            ("client_min_messages", "warning".to_owned()),
            ("lock_timeout", "3000".to_owned()),
            ("idle_in_transaction_session_timeout", "60000".to_owned()),
            ("default_transaction_isolation", "read committed".to_owned()),
        ]
    }

    /// Returns the connection parameters with the session settings appended to `options`.
    ///
    /// Startup options override role and database defaults and the URL's own `options`. Unlike `SET`, they cannot
    /// leak into a server connection that a pooler shares with other clients.
    fn driver_config(&self) -> Config {
        let mut config = self.address.config.clone();
        let mut options = config.get_options().unwrap_or_default().to_owned();
        for (name, value) in self.settings() {
            options.extend([" -c ", name, "="]);
            for c in value.chars() {
                if c == '\\' || c.is_whitespace() {
                    options.push('\\');
                }
                options.push(c);
            }
        }
        config.options(options);
        config
    }

    pub(crate) fn quoted_schema(&self) -> String {
        format!("\"{}\"", self.schema.replace('"', "\"\""))
    }

    fn pooler_error(&self) -> Failure {
        Failure::Fatal(invalid(format!(
            "{}: the session's startup options were not applied, which indicates a connection pooler such as \
             PgBouncer. Poolers are not supported because the log depends on session state; connect to PostgreSQL \
             directly",
            self.address.redacted
        )))
    }

    /// Verifies the log id and shard name in the result of [`CHECK`].
    fn check_identity(&self, result: Result<Vec<Row>, tokio_postgres::Error>) -> Result<Row, String> {
        let rows = match result {
            Ok(rows) => rows,
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Vec::new(),
            Err(error) => return Err(failure::describe(&error)),
        };
        let matches = |row: &Row| {
            row.try_get(0).ok() == self.log_id.get().copied()
                && row.try_get(1).ok() == Some(self.address.name.as_str())
        };
        rows.into_iter().find(matches).ok_or_else(|| {
            "the database no longer holds the log or shard that was opened; restore it or correct the address".to_owned()
        })
    }
}

/// Used by one call at a time. When it is dropped, the connection ends, and nothing is cancelled: a commit that waits for
/// its standbys and is cancelled counts as one.
pub(crate) struct Session {
    client: Client,
    /// Ascends with each failover. It stays the same for as long as the connection does.
    pub(crate) timeline: u32,
    /// The server has said a warning.
    warned: Arc<AtomicBool>,
    prepared: HashMap<&'static str, Statement>,
    connection: AbortHandle,
    config: Arc<ConnectConfig>,
}

impl Session {
    /// Connects to one of the hosts, which must be the leader.
    pub(crate) async fn connect(config: &Arc<ConnectConfig>, host: usize) -> Result<Session, Failure> {
        let shown = config.address.host(host);
        let (host, port) = &config.address.hosts[host];
        let driver = config.driver_config();
        let io = |error: std::io::Error| Failure::Transient(error.to_string());
        let refused = |error: tokio_postgres::Error| match Failure::classify(&error) {
            // PgBouncer rejects startup options unless it is configured to ignore them.
            Failure::Indeterminate(reason) if reason.contains("unsupported startup parameter") => {
                config.pooler_error()
            }
            Failure::Indeterminate(reason) if tls::is_certificate_error(&error) => {
                let remedy =
                    "check sslrootcert, the host name and the server's certificate, which must be X.509 v3";
                Failure::Fatal(invalid(format!("{shown}: {reason}; {remedy}")))
            }
            Failure::Indeterminate(reason) => Failure::Transient(reason),
            other => other,
        };
        match (host, &config.tls) {
            (Host::Unix(path), _) => {
                let stream = UnixStream::connect(path.join(format!(".s.PGSQL.{port}"))).await.map_err(io)?;
                let (client, connection) = driver.connect_raw(stream, NoTls).await.map_err(refused)?;
                Session::begin(client, connection, config).await
            }
            (Host::Tcp(name), None) => {
                let stream = TcpStream::connect((name.as_str(), *port)).await.map_err(io)?;
                stream.set_nodelay(true).map_err(io)?;
                let (client, connection) = driver.connect_raw(stream, NoTls).await.map_err(refused)?;
                Session::begin(client, connection, config).await
            }
            (Host::Tcp(name), Some(tls)) => {
                let stream = TcpStream::connect((name.as_str(), *port)).await.map_err(io)?;
                stream.set_nodelay(true).map_err(io)?;
                let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls.clone(), name);
                let tls = tls.map_err(|error| {
                    Failure::Fatal(invalid(format!("host {name}: expected a name: {error}")))
                })?;
                let (client, connection) = driver.connect_raw(stream, tls).await.map_err(refused)?;
                Session::begin(client, connection, config).await
            }
        }
    }

    async fn begin<S, T>(
        client: Client,
        connection: Connection<S, T>,
        config: &Arc<ConnectConfig>,
    ) -> Result<Session, Failure>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let warned = Arc::new(AtomicBool::new(false));
        let running = drive(connection, Arc::clone(&warned));
        let connection = tokio::spawn(running).abort_handle();
        let mut session = Session {
            client,
            timeline: 0,
            warned,
            prepared: HashMap::new(),
            connection,
            config: Arc::clone(config),
        };
        session.check_settings().await?;
        session.timeline = session.check_server(config).await?;
        if config.log_id.get().is_some() {
            config
                .check_identity(session.client.query_typed(CHECK, &[]).await)
                .map_err(Failure::Transient)?;
        }
        // Those of the login say nothing of a commit.
        session.warned.store(false, Ordering::SeqCst);
        Ok(session)
    }

    /// Verifies that the server process received our startup options, and so belongs to this connection alone.
    ///
    /// A pooler starts its server connections itself. If it replays the options with `SET`, their source is `session`.
    async fn check_settings(&self) -> Result<(), Failure> {
        let text = "select name, setting from pg_catalog.pg_settings where source = 'client'";
        let messages = self.client.simple_query(text).await.map_err(|error| Failure::classify(&error))?;
        let applied = self.config.settings().iter().all(|(name, value)| {
            messages.iter().any(|message| {
                matches!(message, SimpleQueryMessage::Row(row) if row.get(0) == Some(name) && row.get(1) == Some(value))
            })
        });
        if applied { Ok(()) } else { Err(self.config.pooler_error()) }
    }

    /// Verifies that the server is a primary that commits durably, and returns its timeline.
    async fn check_server(&self, config: &ConnectConfig) -> Result<u32, Failure> {
        let text = "
            select case when pg_is_in_recovery() then '' else left(pg_walfile_name(pg_current_wal_lsn()), 8) end,
                current_setting('fsync'), current_setting('full_page_writes'), current_setting('data_checksums'),
                current_setting('synchronous_standby_names')";
        let said = self.client.simple_query(text).await.map_err(|error| Failure::classify(&error))?;
        let row = said.iter().find_map(|one| match one {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        let found = |k| row.and_then(|row| row.get(k)).unwrap_or_default();
        let timeline = match found(0) {
            "" => return Err(Failure::Transient("a standby".to_owned())),
            timeline => u32::from_str_radix(timeline, 16).unwrap_or(0),
        };
        let settings = [
            ("fsync", "set it to on"),
            ("full_page_writes", "set it to on"),
            ("data_checksums", "stop the server and run pg_checksums --enable"),
        ];
        let mut wrong: Vec<_> = (1..)
            .zip(settings)
            .filter(|(k, _)| found(*k) != "on")
            .map(|(k, (name, remedy))| format!("{name} = {}: {remedy}", found(k)))
            .collect();
        if !config.allow_single_node && found(4).is_empty() {
            wrong.push(
                "no synchronous_standby_names: name the standbys, such as 'ANY 1 (*)', or set allow_single_node"
                    .to_owned(),
            );
        }
        if wrong.is_empty() {
            return Ok(timeline);
        }
        let expected = "expected a server that keeps what it has acknowledged, found";
        let text = format!("{}: {expected} {}", config.address.redacted, wrong.join("; "));
        Err(Failure::Fatal(invalid(text)))
    }

    /// Carries out a call: one statement, which is a transaction.
    pub(crate) async fn call(&mut self, query: &Query) -> Result<Vec<Row>, Failure> {
        let failed = |error: tokio_postgres::Error| Failure::classify(&error);
        let statement = self.prepare(query.text).await.map_err(failed)?;
        let values: Vec<&(dyn ToSql + Sync)> = query.values.iter().map(|value| &**value as _).collect();
        if self.config.log_id.get().is_none() {
            // The log is still being opened. A checked barrier follows these statements.
            let rows = self.client.query(&statement, &values).await.map_err(failed)?;
            return self.check_warnings().map(|()| rows);
        }
        let check = self.prepare(CHECK).await.map_err(failed)?;
        // The check is pipelined behind the statement, so it adds no round trip.
        let (rows, checked) =
            tokio::join!(biased; self.client.query(&statement, &values), self.client.query(&check, &[]));
        let rows = rows.map_err(failed)?;
        self.check_warnings()?;
        // The statement has committed, so any failure from here on leaves its outcome unknown.
        let checked = self.config.check_identity(checked).map_err(Failure::Indeterminate)?;
        // Clearing synchronous_standby_names releases waiting commits without a warning.
        let has_standby = checked.try_get(2).unwrap_or(false);
        if query.writes && !has_standby && !self.config.allow_single_node {
            return Err(Failure::Indeterminate(
                "the server has no synchronous_standby_names any more".to_owned(),
            ));
        }
        Ok(rows)
    }

    async fn prepare(&mut self, text: &'static str) -> Result<Statement, tokio_postgres::Error> {
        if let Some(prepared) = self.prepared.get(text) {
            return Ok(prepared.clone());
        }
        let prepared = self.client.prepare(text).await?;
        self.prepared.insert(text, prepared.clone());
        Ok(prepared)
    }

    /// Carries out statements that are not called often.
    pub(crate) async fn run(&self, text: &str) -> Result<(), Failure> {
        self.client.batch_execute(text).await.map_err(|error| Failure::classify(&error))?;
        self.check_warnings()
    }

    /// A commit that no longer waits for its standbys returns success, with a warning. It may be lost with the leader.
    fn check_warnings(&self) -> Result<(), Failure> {
        match self.warned.swap(false, Ordering::SeqCst) {
            true => Err(Failure::Indeterminate("the server did not wait for its standbys".to_owned())),
            false => Ok(()),
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

/// Moves bytes until the connection ends. A warning is noted before the answer that comes after it is handed on.
fn drive<S, T>(
    mut connection: Connection<S, T>,
    warned: Arc<AtomicBool>,
) -> Pin<Box<dyn Future<Output = ()> + Send>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    Box::pin(poll_fn(move |context| {
        loop {
            match connection.poll_message(context) {
                Poll::Ready(Some(Ok(AsyncMessage::Notice(notice)))) => {
                    if *notice.code() == SqlState::WARNING {
                        warned.store(true, Ordering::SeqCst);
                    }
                }
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(Some(Err(_)) | None) => return Poll::Ready(()),
                Poll::Pending => return Poll::Pending,
            }
        }
    }))
}

/// What is wrong with an answer that does not have the expected form.
pub(crate) fn unexpected(what: &str) -> Error {
    let text = format!("expected {what}, found another answer; is the schema of this version?");
    stratalog::ingest::Error::Remote { kind: ErrorKind::InvalidArgument, message: text }.into()
}
