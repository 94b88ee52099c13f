//! The log that a command works on, which is in a directory or behind a service.

mod connection;

use std::path::{Path, PathBuf};
use std::time::Duration;

use stratalog::ingest::{Ingest, IngestOptions};
use stratalog::internal::Location;

use crate::error::{CliError, Exit};
use crate::log_directory::{self, DiskLimit, FreedSpace};
use connection::ConnectionArgs;

/// The default time limit for an operation whose duration grows with the size of the log.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(3600);

const POSTGRES_HINT: &str =
    "serve the database with `stratalogd --backend URL`, and give that service's address instead";

/// A log given positionally or with `--log`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("location").required(true))]
pub(crate) struct LogOperand {
    /// Log directory or service URL
    #[arg(value_name = "LOG", group = "location")]
    positional: Option<PathBuf>,
    /// Alternative to the positional LOG
    #[arg(long, visible_alias = "dir", value_name = "LOG", group = "location")]
    log: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl LogOperand {
    pub(crate) fn target(&self) -> Target<'_> {
        // clap guarantees that exactly one of the two is set.
        let location = self.positional.as_deref().or(self.log.as_deref()).unwrap_or(Path::new("."));
        Target { location, connection: &self.connection }
    }
}

/// A log given with `--log`, for commands that have other positional arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct LogFlag {
    /// Log directory or service URL
    #[arg(long, visible_alias = "dir", value_name = "LOG")]
    log: PathBuf,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl LogFlag {
    pub(crate) fn target(&self) -> Target<'_> {
        Target { location: &self.log, connection: &self.connection }
    }
}

/// Arguments shared by the commands that print a report.
#[derive(Debug, clap::Args)]
pub(crate) struct ReportArgs {
    #[command(flatten)]
    operand: LogOperand,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

impl ReportArgs {
    pub(crate) fn target(&self) -> Target<'_> {
        self.operand.target()
    }
}

/// A log that has not been opened yet.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    /// The argument as given, which may contain a password.
    pub(crate) location: &'a Path,
    connection: &'a ConnectionArgs,
}

impl<'a> Target<'a> {
    /// Returns the directory of a local log. Fails if the location or its connection options are invalid.
    pub(crate) fn directory(self) -> Result<Option<&'a Path>, CliError> {
        Ok(self.url()?.is_none().then_some(self.location))
    }

    /// Fails unless the log is local, which `option` requires.
    pub(crate) fn require_directory(self, option: &str) -> Result<(), CliError> {
        let error = || CliError::new(Exit::Usage, format!("{option} applies only to a log directory"));
        self.directory()?.map(drop).ok_or_else(|| error().help("omit it, or give the log's directory"))
    }

    /// Fails if a limit on disk space is given for a service, which has its own.
    pub(crate) fn check_limit(self, limit: DiskLimit) -> Result<(), CliError> {
        limit.max_disk_bytes.map_or(Ok(()), |_| self.require_directory("--max-disk-bytes"))
    }

    /// Opens an existing log without taking the write lock.
    pub(crate) fn open_read_only(self) -> Result<Ingest, CliError> {
        match self.url()? {
            Some(url) => self.connection.connect(url),
            None => Ok(IngestOptions::new().wrap(log_directory::open_read_only(self.location)?)?),
        }
    }

    /// Opens the log read-only once the writer has confirmed its last commit, or prints a note if it does not.
    ///
    /// The wait must precede any other use of the log, because that commit may create or name a collection.
    pub(crate) fn open_confirmed(self) -> Result<Ingest, CliError> {
        let log = self.open_read_only()?;
        log_directory::confirm_or_note(&log, self.location)?;
        Ok(log)
    }

    /// Opens an existing log for writing.
    pub(crate) fn open_writable(self, limit: DiskLimit) -> Result<Ingest, CliError> {
        self.check_limit(limit)?;
        match self.url()? {
            Some(url) => self.connection.connect(url),
            None => Ok(IngestOptions::new().wrap(log_directory::open_writable(self.location, limit)?)?),
        }
    }

    /// Runs an operation that removes records. For a directory, also measures the space that was freed.
    pub(crate) fn remove_records<T>(
        self,
        limit: DiskLimit,
        operation: impl FnOnce(&Ingest) -> Result<T, CliError>,
    ) -> Result<(T, Option<FreedSpace>), CliError> {
        self.check_limit(limit)?;
        let Some(url) = self.url()? else {
            let (result, freed) = FreedSpace::measure(self.location, limit, |log| {
                operation(&IngestOptions::new().wrap(log.clone())?)
            })?;
            return Ok((result, Some(freed)));
        };
        // Connect with the usual time limit first, so that a wrong address is reported promptly.
        self.connection.connect(url)?.close()?;
        let log = self.connection.with_default_timeout(MAINTENANCE_TIMEOUT).connect(url)?;
        let result = operation(&log)?;
        log.close()?;
        Ok((result, None))
    }

    /// Returns the directory or address of the opened `log`, without credentials.
    pub(crate) fn describe(self, log: &Ingest) -> String {
        match log.log() {
            Some(_) => self.location.display().to_string(),
            None => log.address().to_owned(),
        }
    }

    /// Returns the URL of a service, or `None` for a directory.
    fn url(self) -> Result<Option<&'a str>, CliError> {
        match Location::parse(self.location) {
            Ok(Location::Directory(_)) => self.connection.check_unused().map(|()| None),
            Ok(Location::Service(url)) => Ok(Some(url)),
            Ok(Location::Postgres(_)) => {
                let message = "expected a directory or a service URL, found a PostgreSQL connection string";
                Err(CliError::new(Exit::Usage, message).help(POSTGRES_HINT))
            }
            Err(_) => {
                let message = "unsupported address or connection string: expected a directory, or a URL that \
                               starts with http:// or https://";
                Err(CliError::new(Exit::Usage, message).help("if this is a directory, prefix it with ./"))
            }
        }
    }
}
