//! The `stratalogd` daemon and its maintenance subcommands.

mod access;
mod cgroup;
mod commands;
mod logging;
mod process;
mod throttle;

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use clap::error::{ContextKind, ContextValue};
use stratalog::ingest::{Ingest, IngestOptions};
use stratalog::internal::INCOMPLETE;
use stratalog::{Durability, Options, ReadMode, SeqId};
use stratalog_service::config::{self, ConfigError};
use stratalog_service::secret::{REDACTED, SecretUrl, may_contain_password};
use stratalog_service::{Config, Credentials, Server};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{error, info, warn};

use crate::access::check_access;
use crate::commands::{Command, create_command};

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// A message is logged if connecting to the database takes longer than this.
const SLOW_CONNECT_THRESHOLD: Duration = Duration::from_secs(2);

/// Serve a log over gRPC, as chroma.LogService and stratalog.v1.Ingest
///
/// Flags override environment variables (such as STRATALOG_LISTEN or STRATALOG_LIMITS__MAX_CONNECTIONS),
/// which override the configuration file.
#[derive(Debug, Parser)]
#[command(name = "stratalogd", version, args_conflicts_with_subcommands = true)]
#[command(after_long_help = include_str!("settings.txt"))]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    /// TOML configuration file; use --print-config to generate one
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// gRPC listen address [default: 127.0.0.1:50051]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// Additional gRPC address for chroma.LogService alone, without tokens or TLS [default: disabled]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    chroma_listen: Option<SocketAddr>,
    /// HTTP listen address for the status page (/) and metrics (/metrics) [default: disabled]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    status_listen: Option<SocketAddr>,
    /// Log directory, which `stratalogd create` has created [default: stratalog-data]
    #[arg(long, alias = "log", value_name = "DIR", conflicts_with = "backend")]
    dir: Option<PathBuf>,
    /// Store the log in PostgreSQL: postgres://USER@HOST,HOST,HOST/DATABASE
    #[arg(long, value_name = "URL")]
    backend: Option<SecretUrl>,
    /// Allow a PostgreSQL primary without standbys; losing it loses acknowledged writes
    #[arg(long)]
    allow_single_node: bool,
    /// Serve clients beyond loopback without authentication; they can read and delete every collection
    #[arg(long)]
    allow_anonymous: bool,
    /// Print the effective configuration, with passwords redacted, and exit
    #[arg(long)]
    print_config: bool,
}

fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse().map_err(|_| config::ADDRESS_HINT)
}

/// Removes a misplaced connection string from a usage error.
fn redact(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
        if error.get(kind).is_some_and(|value| may_contain_password(&value.to_string())) {
            error.insert(kind, ContextValue::String(REDACTED.to_owned()));
        }
    }
    error
}

fn main() -> ExitCode {
    let cli = Cli::try_parse().unwrap_or_else(|error| redact(error).exit());
    let result = match &cli.command {
        Some(command) => command.run(),
        None => run_daemon(&cli),
    };
    let code = result.map_or_else(
        |error| {
            // Logging is not set up yet if the configuration failed to load.
            logging::init();
            error!("{error}");
            // Configuration errors use the same exit code as clap's usage errors.
            if error.is::<ConfigError>() { 2 } else { 1 }
        },
        |()| 0,
    );
    logging::flush();
    ExitCode::from(code)
}

fn run_daemon(cli: &Cli) -> Result<()> {
    let config = Config::load(cli.config.as_deref())?;
    process::configure();
    logging::init_daemon(config.log_format, config.verbose)?;
    let config = apply_flags(config, cli)?;
    check_access(&config, std::env::var_os("STRATALOG_TOKEN").is_some())?;
    if cli.print_config {
        return Ok(write!(io::stdout(), "{}", config.to_toml())?);
    }
    if config.chroma_listen.is_some() && config.chroma_sysdb.is_none() {
        warn!("chroma_listen rejects every request until chroma_sysdb is set");
    }
    stratalog_service::install_metrics_recorder();
    let runtime = tokio::runtime::Runtime::new()?;
    let result = runtime.block_on(serve(config));
    // Dropping the runtime would wait for tasks that are blocked on an unreachable database.
    runtime.shutdown_background();
    result
}

fn apply_flags(mut config: Config, cli: &Cli) -> Result<Config, ConfigError> {
    config.listen = cli.listen.unwrap_or(config.listen);
    config.chroma_listen = cli.chroma_listen.or(config.chroma_listen);
    config.status_listen = cli.status_listen.or(config.status_listen);
    config.directory = cli.dir.clone().unwrap_or(config.directory);
    config.backend = cli.backend.clone().or(config.backend);
    config.allow_single_node |= cli.allow_single_node;
    config.allow_anonymous |= cli.allow_anonymous;
    let problem = if cli.dir.is_some() && config.backend.is_some() {
        "--dir cannot be combined with a PostgreSQL backend"
    } else if config.directory.as_os_str().is_empty() && config.backend.is_none() {
        "directory must not be empty"
    } else if may_contain_password(&config.directory.to_string_lossy()) {
        "directory looks like a connection string; use --backend for PostgreSQL"
    } else if config.backend.is_some() && config.durability != config::Durability::Sync {
        "durability requires a log directory"
    } else if config.backend.is_some() && config.read_mode != config::ReadMode::Positioned {
        "read_mode requires a log directory"
    } else if config.backend.is_some() && config.checkpoint_bytes != Config::default().checkpoint_bytes {
        "checkpoint_bytes requires a log directory"
    } else if config.backend.is_some() && config.max_disk_bytes > 0 {
        "max_disk_bytes requires a log directory"
    } else if config.backend.is_none() && config.postgres != config::Postgres::default() {
        "the postgres settings require a PostgreSQL backend"
    } else {
        return Ok(config);
    };
    Err(ConfigError(problem.to_owned()))
}

async fn serve(config: Config) -> Result<()> {
    // Install the handlers before logging anything, because a supervisor may react to the first line.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let hangup = signal(SignalKind::hangup())?;
    let mut shutdown = Box::pin(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        info!("shutting down");
    });
    cgroup::check_memory_limit(config.limits.max_memory_bytes);
    let (ingest, location) = tokio::select! {
        result = open_in_background(config.clone()) => result?,
        () = &mut shutdown => return Ok(()),
    };
    let server = Server::bind(ingest, config).await?;
    tokio::spawn(reload_on_signal(hangup, server.credentials()));
    let version = env!("CARGO_PKG_VERSION");
    info!("listening on {}, {location}, version {version}", server.address());
    if let Some(address) = server.chroma_address() {
        info!("serving chroma.LogService without authentication on {address}");
    }
    if let Some(address) = server.status_address() {
        info!("status page: http://{address}/");
    }
    server.run(shutdown).await?;
    info!("shutdown complete");
    Ok(())
}

async fn reload_on_signal(mut signal: Signal, credentials: Credentials) {
    while signal.recv().await.is_some() {
        match tokio::task::block_in_place(|| credentials.reload()) {
            Ok(()) => info!("reloaded the tokens and certificates"),
            Err(error) => error!("kept the previous tokens and certificates: {error}"),
        }
    }
}

/// Runs [`open`] on the blocking pool, since it may wait for a failover.
async fn open_in_background(config: Config) -> Result<(Ingest, String)> {
    let is_database = config.backend.is_some();
    let mut task = tokio::task::spawn_blocking(move || open(&config));
    tokio::select! {
        result = &mut task => return result?,
        () = tokio::time::sleep(SLOW_CONNECT_THRESHOLD), if is_database => info!("waiting for the database"),
    }
    task.await?
}

/// Opens the configured log, and returns it with a description of its location that is safe to print.
fn open(config: &Config) -> Result<(Ingest, String)> {
    match config.backend.as_ref().map(SecretUrl::expose_secret) {
        Some(url) if url.contains(REDACTED) => {
            Err("--print-config redacted a secret in the backend URL; restore it or use PGPASSWORD".into())
        }
        #[cfg(feature = "postgres")]
        Some(url) => {
            let options = stratalog_postgres::PostgresOptions::new()
                .allow_single_node(config.allow_single_node)
                .deadline(Duration::from_secs(config.postgres.timeout_seconds))
                .connections(config.postgres.pool_size)
                .retention_up_to_cursors(config.retention.up_to_cursors.into())
                .retention_past_cursors(config.retention.past_cursors.into());
            let ingest = match options.clone().create(false).connect(url) {
                Err(stratalog::Error::NoLog { .. }) => {
                    create(config, "no log found in the database", || options.connect(url))?
                }
                result => result?,
            };
            let location = ingest.address().to_owned();
            Ok((ingest, location))
        }
        #[cfg(not(feature = "postgres"))]
        Some(_) => Err("backend is set, but stratalogd was built without the `postgres` feature".into()),
        None => {
            let durability = match config.durability {
                config::Durability::Buffered => Durability::BUFFERED,
                _ => Durability::Sync,
            };
            let read_mode = match config.read_mode {
                config::ReadMode::Positioned => ReadMode::Positioned,
                _ => ReadMode::Mapped,
            };
            let options = Options::new()
                .durability(durability)
                .checkpoint_bytes(config.checkpoint_bytes)
                .max_disk_bytes(Some(config.max_disk_bytes).filter(|bytes| *bytes > 0))
                .read_mode(read_mode)
                .recycle(config.recycle)
                .retention_up_to_cursors(config.retention.up_to_cursors.into())
                .retention_past_cursors(config.retention.past_cursors.into());
            let location = format!("directory {}", config.directory.display());
            let open =
                |create| IngestOptions::new().log(options.clone().create(create)).open(&config.directory);
            let ingest = match open(false) {
                Err(stratalog::Error::NoLog { .. }) => {
                    create(config, &format!("no log found in {location}"), || open(true))?
                }
                result => result?,
            };
            Ok((ingest, location))
        }
    }
}

/// Gives a new directory its first segment, so that even after a kill it can be told from one that has been emptied.
fn mark_created(ingest: &Ingest) -> stratalog::Result<()> {
    if ingest.log().is_some_and(|log| log.committed() == SeqId(0)) {
        ingest.collection(INCOMPLETE.0).set_attribute("stratalog.local.created", "")?;
    }
    Ok(())
}

/// Calls `open` to create a missing log, if the configuration allows it.
fn create(
    config: &Config,
    problem: &str,
    open: impl FnOnce() -> stratalog::Result<Ingest>,
) -> Result<Ingest> {
    if !config.create_log {
        let message = format!(
            "{problem}. Check that the right volume or database is attached. To start a new log, run `{}`",
            create_command(config)
        );
        return Err(message.into());
    }
    let ingest = open()?;
    mark_created(&ingest)?;
    warn!(
        "{problem}; created a new log, whose offsets start at 1. Set create_log to false, so that a missing \
         volume or database cannot go unnoticed"
    );
    Ok(ingest)
}
