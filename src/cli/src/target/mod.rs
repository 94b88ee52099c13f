//! The log that a command works on, which is in a directory, behind a service or in PostgreSQL.

mod connection;

use std::path::{Path, PathBuf};
use std::time::Duration;

use stratalog::Location;
use stratalog::ingest::{Error, Ingest, IngestOptions};

use crate::error::{CliError, Exit};
use crate::log_directory::{self, FreedSpace};
use crate::output;
use connection::ConnectionArgs;

/// The default time limit for an operation whose duration grows with the size of the log.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A log given positionally or with `--log`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("location").required(true))]
pub(crate) struct LogOperand {
    /// Log directory, service URL or PostgreSQL URL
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
    /// Log directory, service URL or PostgreSQL URL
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
        Ok(match self.parse()? {
            Location::Directory(dir) => Some(dir),
            Location::Service(_) | Location::Postgres(_) => None,
        })
    }

    /// Fails unless the log is local, which `option` requires.
    pub(crate) fn require_directory(self, option: &str) -> Result<(), CliError> {
        let error = || CliError::new(Exit::Usage, format!("{option} applies only to a log directory"));
        self.directory()?.map(drop).ok_or_else(|| error().help("omit it, or give the log's directory"))
    }

    /// Opens an existing log without taking the write lock.
    pub(crate) fn open_read_only(self) -> Result<Ingest, CliError> {
        match self.parse()? {
            Location::Directory(dir) => Ok(IngestOptions::new().wrap(log_directory::open_read_only(dir)?)?),
            server => self.connection.connect(server, false),
        }
    }

    /// Opens an existing log for writing.
    pub(crate) fn open_writable(self) -> Result<Ingest, CliError> {
        match self.parse()? {
            Location::Directory(dir) => Ok(IngestOptions::new().wrap(log_directory::open_writable(dir)?)?),
            server => self.connection.connect(server, false),
        }
    }

    /// Connects to a remote log, creating it if it is in PostgreSQL.
    pub(crate) fn connect_or_create(self) -> Result<Ingest, CliError> {
        self.connection.connect(self.parse()?, true)
    }

    /// Runs an operation that removes records. For a directory, also measures the space that was freed.
    pub(crate) fn remove_records<T>(
        self,
        operation: impl FnOnce(&Ingest) -> Result<T, CliError>,
    ) -> Result<(T, Option<FreedSpace>), CliError> {
        if let Some(dir) = self.directory()? {
            let (result, freed) =
                FreedSpace::measure(dir, |log| operation(&IngestOptions::new().wrap(log.clone())?))?;
            return Ok((result, Some(freed)));
        }
        // Connect with the usual time limit first, so that a wrong address is reported promptly.
        self.open_writable()?.close()?;
        let log = self.connection.with_default_timeout(MAINTENANCE_TIMEOUT).connect(self.parse()?, false)?;
        let result = operation(&log)?;
        // A database deletes rows in the background, which would stop when this process exits.
        // The operation has taken effect, so an error must not prompt the user to repeat it.
        if let Err(error) = log.admin().reclaim() {
            let reason = match error {
                Error::Unreachable { reason, .. } | Error::OutcomeUnknown { reason, .. } => reason,
                error => error.to_string(),
            };
            output::note(format_args!("some space was not reclaimed ({reason}); run `compact` later"));
        }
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

    fn parse(self) -> Result<Location<'a>, CliError> {
        let location = Location::parse(self.location)
            .map_err(|error| CliError::new(Exit::Usage, error.to_string()).help("nothing was changed"))?;
        self.connection.check_applicable(location)?;
        Ok(location)
    }
}
