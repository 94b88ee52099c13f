//! Connections to the service.

use std::path::PathBuf;
use std::time::Duration;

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
    /// Time limit for each request, including retries; defaults to 30s, or 1h for removing records
    #[arg(long, value_name = "TIME", value_parser = parse::duration, help_heading = HEADING)]
    timeout: Option<Duration>,
}

impl ConnectionArgs {
    pub(super) fn with_default_timeout(&self, timeout: Duration) -> Self {
        ConnectionArgs { timeout: self.timeout.or(Some(timeout)), ..self.clone() }
    }

    /// Fails if any option is set, since none has an effect on a directory.
    pub(super) fn check_unused(&self) -> Result<(), CliError> {
        for (flag, is_set) in [
            ("--token-file", self.token_file.is_some()),
            ("--tls-ca", self.tls_ca.is_some()),
            ("--tls-cert", self.tls_cert.is_some() || self.tls_key.is_some()),
            ("--timeout", self.timeout.is_some()),
        ] {
            if is_set {
                let message = format!("{flag} applies only to a service URL");
                return Err(CliError::new(Exit::Usage, message).help("omit it"));
            }
        }
        Ok(())
    }

    #[cfg(not(feature = "remote"))]
    pub(super) fn connect(&self, _url: &str) -> Result<Ingest, CliError> {
        Err(CliError::new(Exit::Usage, "this build of stratalog cannot open a URL")
            .help("repeat `cargo install` with --all-features, or use the program in a release's archive"))
    }
}

#[cfg(feature = "remote")]
impl ConnectionArgs {
    const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
    const MAX_FILE_BYTES: u64 = 4 << 20;

    pub(super) fn connect(&self, url: &str) -> Result<Ingest, CliError> {
        let timeout = self.timeout.unwrap_or(Self::DEFAULT_TIMEOUT);
        self.client_options()?.deadline(timeout).connect(url).map_err(|error| {
            CliError::failed(error.to_string()).help(
                "check that stratalogd is running at this URL, and check the token (--token-file or \
                 STRATALOG_TOKEN) and the certificates (--tls-ca)",
            )
        })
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
            .map(|file| {
                encoding_rs_io::DecodeReaderBytes::new(std::io::Read::take(file, Self::MAX_FILE_BYTES))
            })
            .and_then(std::io::read_to_string)
            .map_err(CliError::io("read", path))
    }
}
