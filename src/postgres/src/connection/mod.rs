//! Connecting and logging in to one host.

mod password_file;
mod process_id;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::AbortHandle;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Client, Config, Error, NoTls, Socket};

use crate::address::{Address, Host};
use crate::failure::{Failure, describe, invalid};
use crate::tls;

/// PgBouncer uses one SQLSTATE for all errors, so only the message shows that a retry is pointless.
const POOLER_REJECTIONS: [&str; 7] = [
    "authentication failed",
    "bouncer config error",
    "login rejected",
    "no such database",
    "no such user",
    "SSL required",
    "unsupported startup parameter",
];

/// An authenticated connection to a server or pooler.
///
/// Dropping it closes the socket without cancelling its query. Cancelling a commit that is waiting for a
/// standby would make it visible before it is replicated.
pub(crate) struct Connection {
    pub(crate) client: Client,
    has_cancelled_wait: Arc<AtomicBool>,
    task: AbortHandle,
}

impl Connection {
    pub(crate) async fn open(address: &Address, host: &Host) -> Result<Connection, Failure> {
        let mut config = address.config.clone();
        config.host(&host.name).port(host.port);
        if let Some(ip) = host.ip {
            config.hostaddr(ip);
        }
        let mut password_hint = "set password, PGPASSWORD or passfile".to_owned();
        if let (None, Some(file)) = (config.get_password(), &address.password_file) {
            match password_file::find(file, host, &config) {
                Ok(password) => _ = config.password(password),
                // This matters only if the server asks for a password.
                Err(error) => password_hint = format!("cannot use passfile {}: {error}", file.display()),
            }
        }
        let mut mode = address.tls.mode;
        let mut fallback = address.tls.fallback;
        if host.is_unix_socket() {
            (mode, fallback) = (SslMode::Disable, None);
        }
        let mut first_failure = None;
        loop {
            config.ssl_mode(mode);
            let result = if mode == SslMode::Disable {
                Connection::log_in(&config, NoTls).await
            } else {
                let connector =
                    tls::connector(&address.tls).map_err(|error| Failure::Fatal(invalid(error)))?;
                Connection::log_in(&config, connector).await
            };
            let error = match result {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            };
            let failure = login_failure(&error, host, &password_hint);
            // pg_hba.conf and PgBouncer can admit only encrypted or only plaintext connections.
            let is_not_admitted = error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
                || describe(&error).contains("SSL required");
            match fallback.take() {
                Some(next) if is_not_admitted => (mode, first_failure) = (next, Some(failure)),
                _ => return Err(first_failure.filter(|_| is_not_admitted).unwrap_or(failure)),
            }
        }
    }

    async fn log_in(
        config: &Config,
        tls: impl MakeTlsConnect<Socket, Stream: Send + 'static>,
    ) -> Result<Connection, Error> {
        let (client, mut connection) = config.connect(tls).await?;
        let has_cancelled_wait = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_cancelled_wait);
        // Each warning is recorded before the next response is delivered.
        let task = tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                if matches!(message, AsyncMessage::Notice(notice) if reports_cancelled_wait(&notice)) {
                    flag.store(true, Ordering::SeqCst);
                }
            }
        });
        Ok(Connection { client, has_cancelled_wait, task: task.abort_handle() })
    }

    /// Returns whether the server process `pid` serves only this connection.
    ///
    /// PostgreSQL announces its process ID at login. A pooler has not assigned a process at that point, so it
    /// announces an ID of its own.
    pub(crate) async fn owns_process(&self, pid: i32) -> bool {
        process_id::announced(&self.client).await == Some(pid)
    }

    /// Returns whether a commit has stopped waiting for its standbys since the previous call.
    pub(crate) fn take_cancelled_wait(&self) -> bool {
        self.has_cancelled_wait.swap(false, Ordering::SeqCst)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Other warnings, such as that of an approaching wraparound, have the same SQLSTATE, and the text may be in any
/// language. The source file tells them apart.
fn reports_cancelled_wait(notice: &DbError) -> bool {
    *notice.code() == SqlState::WARNING && notice.file().is_none_or(|file| file.ends_with("syncrep.c"))
}

fn login_failure(error: &Error, host: &Host, password_hint: &str) -> Failure {
    let reason = describe(error);
    let hint = if tls::is_handshake_error(error) {
        "check sslmode, sslrootcert, sslcert, the host name and the server's certificate, which must be X.509 v3"
    } else if reason.contains("does not support TLS") {
        "enable TLS on the server, or change sslmode"
    } else if reason.contains("password missing") {
        password_hint
    } else if error.code() == Some(&SqlState::INVALID_PASSWORD) {
        "correct the password in the passfile, or restart this process with the right one"
    } else if error.code() == Some(&SqlState::PROTOCOL_VIOLATION)
        && POOLER_REJECTIONS.iter().any(|text| reason.contains(text))
    {
        "check the address and the connection pooler's configuration"
    } else if error.code() == Some(&SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE) {
        // An administrator has disallowed connections to the database, typically for maintenance.
        return Failure::Transient(reason);
    } else {
        return Failure::classify(error).before_write();
    };
    Failure::Fatal(invalid(format!("{host}: {reason}; {hint}")))
}
