//! Connections to the service and to PostgreSQL.

use std::path::PathBuf;
use std::time::Duration;

use stratalog::Location;
use stratalog::ingest::Ingest;

use crate::error::{CliError, Exit};
use crate::parse;

const HEADING: &str = "Connection options";

/// Options for a remote log.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ConnectionArgs {
    /// File that contains a token for the service; overrides the variable STRATALOG_TOKEN
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    token_file: Option<PathBuf>,
    /// PEM certificate of the CA that signed the service's certificate; required for https
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    tls_ca: Option<PathBuf>,
    /// PEM client certificate, for a service that requires mutual TLS
    #[arg(long, value_name = "FILE", requires = "tls_key", help_heading = HEADING)]
    tls_cert: Option<PathBuf>,
    /// PEM private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "tls_cert", help_heading = HEADING)]
    tls_key: Option<PathBuf>,
    /// Accept a PostgreSQL server that has no synchronous standby
    #[arg(long, help_heading = HEADING)]
    allow_single_node: bool,
    /// Time limit for each request, including retries; defaults to 30s, or 1h for removing records
    #[arg(long, value_name = "TIME", value_parser = parse::duration, help_heading = HEADING)]
    timeout: Option<Duration>,
}

impl ConnectionArgs {
    pub(super) fn with_default_timeout(&self, timeout: Duration) -> Self {
        ConnectionArgs { timeout: self.timeout.or(Some(timeout)), ..self.clone() }
    }

    /// Rejects options that would have no effect on this kind of location.
    pub(super) fn check_applicable(&self, location: Location<'_>) -> Result<(), CliError> {
        let service = (matches!(location, Location::Service(_)), "a service URL");
        let postgres = (matches!(location, Location::Postgres(_)), "a PostgreSQL URL");
        for (flag, is_set, (applies, kind)) in [
            ("--token-file", self.token_file.is_some(), service),
            ("--tls-ca", self.tls_ca.is_some(), service),
            ("--tls-cert", self.tls_cert.is_some() || self.tls_key.is_some(), service),
            ("--allow-single-node", self.allow_single_node, postgres),
            ("--timeout", self.timeout.is_some(), (service.0 || postgres.0, "a URL")),
        ] {
            if is_set && !applies {
                return Err(
                    CliError::new(Exit::Usage, format!("{flag} applies only to {kind}")).help("omit it")
                );
            }
        }
        Ok(())
    }

    #[cfg(not(feature = "remote"))]
    pub(super) fn connect(&self, _location: Location<'_>, _create: bool) -> Result<Ingest, CliError> {
        Err(CliError::new(Exit::Usage, "this build of stratalog cannot open a URL or connection string")
            .help("install the full version: cargo install --locked --path src/cli --all-features"))
    }
}

#[cfg(feature = "remote")]
impl ConnectionArgs {
    const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
    const MAX_FILE_BYTES: u64 = 4 << 20;

    /// Connects to a remote log. With `create`, a missing log is created in PostgreSQL.
    pub(super) fn connect(&self, location: Location<'_>, create: bool) -> Result<Ingest, CliError> {
        let timeout = self.timeout.unwrap_or(Self::DEFAULT_TIMEOUT);
        let (result, help) = match location {
            Location::Service(url) => (
                self.client_options()?.deadline(timeout).connect(url),
                "check the URL, the token (--token-file or STRATALOG_TOKEN) and the certificates (--tls-ca)",
            ),
            Location::Postgres(address) => (
                stratalog_postgres::PostgresOptions::new()
                    .allow_single_node(self.allow_single_node)
                    .create(create)
                    .deadline(timeout)
                    .connect(address),
                "check the connection string; a server without a standby needs --allow-single-node",
            ),
            Location::Directory(_) => return Err(CliError::failed("cannot connect to a directory")),
        };
        result.map_err(|error| CliError::failed(error.to_string()).help(help))
    }

    fn client_options(&self) -> Result<stratalog_client::ClientOptions, CliError> {
        let mut options = stratalog_client::ClientOptions::new();
        if let Some(token) = self.token()? {
            options = options.token(token);
        }
        if let Some(ca) = &self.tls_ca {
            options = options.root_certificate(Self::read(ca)?);
        }
        if let (Some(certificate), Some(key)) = (&self.tls_cert, &self.tls_key) {
            options = options.identity(Self::read(certificate)?, Self::read(key)?);
        }
        Ok(options)
    }

    fn token(&self) -> Result<Option<String>, CliError> {
        let Some(path) = &self.token_file else {
            let token = std::env::var_os("STRATALOG_TOKEN").filter(|token| !token.is_empty());
            return Ok(token.map(|token| token.to_string_lossy().trim().to_owned()));
        };
        match Self::read(path)?.split_whitespace().collect::<Vec<_>>()[..] {
            [token] | ["read" | "write" | "admin", token] => Ok(Some(token.to_owned())),
            _ => {
                Err(CliError::new(Exit::Usage, format!("{} must contain exactly one token", path.display()))
                    .help("copy one line of the service's token file to a file of its own"))
            }
        }
    }

    fn read(path: &std::path::Path) -> Result<String, CliError> {
        std::fs::File::open(path)
            .and_then(|file| std::io::read_to_string(std::io::Read::take(file, Self::MAX_FILE_BYTES)))
            .map_err(CliError::io("read", path))
    }
}
