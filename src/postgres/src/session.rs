//! A connection to a primary, and the checks that ensure its commits are durable.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::AbortHandle;
use tokio_postgres::config::Host;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::ToSql;
use tokio_postgres::{
    AsyncMessage, Client, Config, Connection, NoTls, Row, SimpleQueryMessage, SimpleQueryRow, Statement,
};
use uuid::Uuid;

use crate::address::Address;
use crate::failure::{self, Failure, invalid};
use crate::query::Query;
use crate::tls::{self, Tls};

/// Runs on every new connection to an open log and after every statement.
const CHECK_IDENTITY: &str = "select id, name, current_setting('synchronous_standby_names') <> '' from log";

/// The configuration shared by all connections to a shard.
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
            // Waits for a synchronous standby whenever one is configured, and otherwise only for the local
            // flush.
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
    /// Startup options override role and database defaults and the URL's own `options`. Unlike `SET`, they
    /// cannot leak into a server connection that a pooler shares with other clients.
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
            "{}: the session's startup options were not applied, which indicates a connection pooler such \
             as PgBouncer. Poolers are not supported because the log depends on session state; connect to \
             PostgreSQL directly",
            self.address.redacted
        )))
    }

    /// Verifies the log ID and shard name in the result of [`CHECK_IDENTITY`].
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
            "the database no longer holds the log or shard that was opened; restore it or correct the address"
                .to_owned()
        })
    }
}

/// A connection and its prepared statements, used by one request at a time.
///
/// Dropping a session closes the connection without cancelling its query. Cancelling a commit that is waiting
/// for a standby would make it visible before it is replicated.
pub(crate) struct Session {
    client: Client,
    /// The server's timeline, which is constant for the lifetime of the connection.
    pub(crate) timeline: u32,
    /// Set by the connection task when the server sends a warning.
    has_warning: Arc<AtomicBool>,
    statements: HashMap<&'static str, Statement>,
    connection: AbortHandle,
    config: Arc<ConnectConfig>,
}

impl Session {
    /// Connects to the host at the given index. Fails unless it is a correctly configured primary.
    pub(crate) async fn connect(config: &Arc<ConnectConfig>, host: usize) -> Result<Session, Failure> {
        let endpoint = config.address.host(host);
        let (host, port) = &config.address.hosts[host];
        let driver = config.driver_config();
        let io_failure = |error: std::io::Error| Failure::Transient(error.to_string());
        let classify = |error: tokio_postgres::Error| match Failure::classify(&error) {
            // PgBouncer rejects startup options unless it is configured to ignore them.
            Failure::Indeterminate(reason) if reason.contains("unsupported startup parameter") => {
                config.pooler_error()
            }
            Failure::Indeterminate(reason) if tls::is_certificate_error(&error) => {
                let remedy =
                    "check sslrootcert, the host name and the server's certificate, which must be X.509 v3";
                Failure::Fatal(invalid(format!("{endpoint}: {reason}; {remedy}")))
            }
            Failure::Indeterminate(reason) => Failure::Transient(reason),
            other => other,
        };
        let name = match host {
            Host::Tcp(name) => name,
            Host::Unix(path) => {
                let stream =
                    UnixStream::connect(path.join(format!(".s.PGSQL.{port}"))).await.map_err(io_failure)?;
                let (client, connection) = driver.connect_raw(stream, NoTls).await.map_err(classify)?;
                return Session::initialize(client, connection, config).await;
            }
        };
        let stream = TcpStream::connect((name.as_str(), *port)).await.map_err(io_failure)?;
        stream.set_nodelay(true).map_err(io_failure)?;
        if let Some(tls) = &config.tls {
            let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls.clone(), name)
                .map_err(|error| Failure::Fatal(invalid(format!("invalid TLS host name {name}: {error}"))))?;
            let (client, connection) = driver.connect_raw(stream, tls).await.map_err(classify)?;
            Session::initialize(client, connection, config).await
        } else {
            let (client, connection) = driver.connect_raw(stream, NoTls).await.map_err(classify)?;
            Session::initialize(client, connection, config).await
        }
    }

    async fn initialize<S, T>(
        client: Client,
        connection: Connection<S, T>,
        config: &Arc<ConnectConfig>,
    ) -> Result<Session, Failure>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let has_warning = Arc::new(AtomicBool::new(false));
        let connection = tokio::spawn(drive(connection, Arc::clone(&has_warning))).abort_handle();
        let mut session = Session {
            client,
            timeline: 0,
            has_warning,
            statements: HashMap::new(),
            connection,
            config: Arc::clone(config),
        };
        session.check_settings().await?;
        session.timeline = session.check_server().await?;
        if config.log_id.get().is_some() {
            config
                .check_identity(session.client.query_typed(CHECK_IDENTITY, &[]).await)
                .map_err(Failure::Transient)?;
        }
        // Warnings sent during login are unrelated to any commit.
        session.has_warning.store(false, Ordering::SeqCst);
        Ok(session)
    }

    /// Verifies that the server process received our startup options, and so belongs to this connection
    /// alone.
    ///
    /// A pooler starts its server connections itself. If it replays the options with `SET`, their source is
    /// `session`.
    async fn check_settings(&self) -> Result<(), Failure> {
        let rows = self
            .simple_query("select name, setting from pg_catalog.pg_settings where source = 'client'")
            .await?;
        let applied = self.config.settings().iter().all(|(name, value)| {
            rows.iter().any(|row| row.get(0) == Some(name) && row.get(1) == Some(value))
        });
        if applied { Ok(()) } else { Err(self.config.pooler_error()) }
    }

    /// Verifies that the server is a primary that commits durably, and returns its timeline.
    async fn check_server(&self) -> Result<u32, Failure> {
        // The first eight hex digits of a WAL file's name are its timeline.
        let sql = "select
            case when pg_is_in_recovery() then '' else left(pg_walfile_name(pg_current_wal_lsn()), 8) end,
            current_setting('fsync'), current_setting('full_page_writes'), current_setting('data_checksums'),
            current_setting('synchronous_standby_names')";
        let rows = self.simple_query(sql).await?;
        let column = |index| rows.first().and_then(|row| row.get(index)).unwrap_or_default();
        let timeline = match column(0) {
            "" => return Err(Failure::Transient("the host is a standby".to_owned())),
            timeline => u32::from_str_radix(timeline, 16).unwrap_or(0),
        };
        let settings = [
            ("fsync", "set it to on"),
            ("full_page_writes", "set it to on"),
            ("data_checksums", "stop the server and run pg_checksums --enable"),
        ];
        let mut problems: Vec<_> = (1..)
            .zip(settings)
            .filter(|(index, _)| column(*index) != "on")
            .map(|(index, (name, remedy))| format!("{name} = {}: {remedy}", column(index)))
            .collect();
        if !self.config.allow_single_node && column(4).is_empty() {
            let remedy = "set it, for example to 'ANY 1 (*)', or set allow_single_node";
            problems.push(format!("no synchronous_standby_names: {remedy}"));
        }
        if problems.is_empty() {
            return Ok(timeline);
        }
        let (address, problems) = (&self.config.address.redacted, problems.join("; "));
        Err(Failure::Fatal(invalid(format!("{address} could lose acknowledged writes: {problems}"))))
    }

    /// Runs a query without preparing it, which leaves no state behind on a pooler's server connection.
    async fn simple_query(&self, sql: &str) -> Result<Vec<SimpleQueryRow>, Failure> {
        let messages = self.client.simple_query(sql).await.map_err(|error| Failure::classify(&error))?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Runs a query as a prepared statement, then verifies the log's identity and replication.
    pub(crate) async fn call(&mut self, query: &Query) -> Result<Vec<Row>, Failure> {
        let classify = |error: tokio_postgres::Error| Failure::classify(&error);
        let statement = self.prepare(query.sql).await.map_err(classify)?;
        let params: Vec<&(dyn ToSql + Sync)> = query.params.iter().map(|value| &**value as _).collect();
        if self.config.log_id.get().is_none() {
            // The log is still being opened. A later replication barrier verifies its identity.
            let rows = self.client.query(&statement, &params).await.map_err(classify)?;
            return self.check_warnings().map(|()| rows);
        }
        let check = self.prepare(CHECK_IDENTITY).await.map_err(classify)?;
        // The check is pipelined behind the statement, so it adds no round trip.
        let (rows, identity) =
            tokio::join!(biased; self.client.query(&statement, &params), self.client.query(&check, &[]));
        let rows = rows.map_err(classify)?;
        self.check_warnings()?;
        // The statement has committed, so any failure from here on leaves its outcome unknown.
        let identity = self.config.check_identity(identity).map_err(Failure::Indeterminate)?;
        // Clearing synchronous_standby_names releases waiting commits without a warning.
        let has_standby = identity.try_get(2).unwrap_or(false);
        if query.writes && !has_standby && !self.config.allow_single_node {
            return Err(Failure::Indeterminate(
                "synchronous_standby_names was cleared on the server".to_owned(),
            ));
        }
        Ok(rows)
    }

    async fn prepare(&mut self, sql: &'static str) -> Result<Statement, tokio_postgres::Error> {
        if let Some(statement) = self.statements.get(sql) {
            return Ok(statement.clone());
        }
        let statement = self.client.prepare(sql).await?;
        self.statements.insert(sql, statement.clone());
        Ok(statement)
    }

    /// Starts a transaction. Dropping the session rolls it back.
    pub(crate) async fn begin(&mut self) -> Result<(), Failure> {
        self.run("begin").await
    }

    /// Commits the transaction, unless the deadline has expired.
    pub(crate) async fn commit(&mut self, deadline: tokio::time::Instant) -> Result<(), Failure> {
        if deadline < tokio::time::Instant::now() {
            return Err(Failure::Transient("the deadline expired before the commit".to_owned()));
        }
        self.run("commit").await
    }

    /// Runs one or more statements without preparing them.
    pub(crate) async fn run(&self, sql: &str) -> Result<(), Failure> {
        self.client.batch_execute(sql).await.map_err(|error| Failure::classify(&error))?;
        self.check_warnings()
    }

    /// Fails if the server sent a warning. A commit whose wait for a standby is cancelled reports success
    /// with only a warning, although a failover could still lose it.
    fn check_warnings(&self) -> Result<(), Failure> {
        if self.has_warning.swap(false, Ordering::SeqCst) {
            return Err(Failure::Indeterminate("the server did not wait for its standbys".to_owned()));
        }
        Ok(())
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

/// Drives a connection until it closes. Each warning is recorded before the next response is delivered.
async fn drive<S, T>(mut connection: Connection<S, T>, has_warning: Arc<AtomicBool>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
        if matches!(message, AsyncMessage::Notice(notice) if *notice.code() == SqlState::WARNING) {
            has_warning.store(true, Ordering::SeqCst);
        }
    }
}
