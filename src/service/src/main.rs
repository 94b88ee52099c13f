//! `stratalogd`: the log service as a program.

mod backend;

use std::error::Error;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use backend::Opened;
use clap::error::{ContextKind, ContextValue};
use clap::{Parser, Subcommand};
use stratalog::{LogOffset, StreamId};
use stratalog_service::advance::{self, Replay};
use stratalog_service::moving::{self, Place};
use stratalog_service::secret::{REDACTED, SecretUrl, may_contain_password};
use stratalog_service::{Config, Output, Server, config};
use tokio::signal::unix::{SignalKind, signal};

/// Serves Chroma's log service (gRPC, chroma.LogService) from a log in a directory, or in PostgreSQL.
///
/// Options come from the file, then from the environment (STRATALOG_LISTEN, STRATALOG_LIMITS__MESSAGE_BYTES), then from
/// the flags; what comes later counts.
#[derive(Debug, Parser)]
#[command(name = "stratalogd", version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    task: Option<Task>,
    /// A configuration file (TOML); --print-config shows one
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Where to listen [default: 127.0.0.1:50051]
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: Option<SocketAddr>,
    /// Where the status page (/) and the metrics (/metrics) are, over HTTP [default: nowhere]
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    status_listen: Option<SocketAddr>,
    /// The directory of the log, made if it isn't there [default: stratalog-data]
    #[arg(long, value_name = "DIR", conflicts_with = "backend")]
    dir: Option<PathBuf>,
    /// A log in PostgreSQL instead: postgres://USER@HOST,HOST,HOST/DATABASE
    #[arg(long, value_name = "ADDRESS")]
    backend: Option<SecretUrl>,
    /// Accept a database server without standbys: what was acknowledged is lost with it
    #[arg(long)]
    one_node_is_enough: bool,
    /// Before the first start: where collections of another log stand. Each line has a collection id and the
    /// log_offset up to which it is compacted
    #[arg(long, value_name = "FILE")]
    positions: Option<PathBuf>,
    /// Print the configuration as it would be used, with passwords redacted, and exit
    #[arg(long)]
    print_config: bool,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Moves a collection forward to Chroma's position after a restore, so that it accepts pushes again
    ///
    /// Uncompacted records are saved in a separate collection. If the log is in a directory, stop the service first. If the
    /// command is interrupted, run it again with the same arguments.
    Advance {
        /// A directory, or postgres://USER@HOST,HOST,HOST/DATABASE
        #[arg(long, value_name = "DIR_OR_URL")]
        log: SecretUrl,
        /// The collection's UUID
        #[arg(long, value_name = "ID")]
        collection: StreamId,
        /// The collection's log_position in Chroma's system database
        #[arg(long, value_name = "OFFSET")]
        position: u64,
        /// The first record written after the restore. It and all later records are appended again after the position
        #[arg(long, value_name = "OFFSET")]
        replay_from: Option<u64>,
        /// Save the uncompacted records without appending any of them again
        #[arg(long, conflicts_with = "replay_from")]
        no_replay: bool,
        /// Accept a database server without standbys
        #[arg(long)]
        one_node_is_enough: bool,
    },
    /// Takes collections from one log to another, with their numbers and cursors. Start it again if it was stopped
    Move {
        /// A directory, or postgres://USER@HOST,HOST,HOST/DATABASE
        #[arg(long, value_name = "PLACE")]
        from: SecretUrl,
        /// A directory, or postgres://USER@HOST,HOST,HOST/DATABASE
        #[arg(long, value_name = "PLACE")]
        to: SecretUrl,
        /// Only this one: a name or a UUID. May be given several times
        #[arg(long, value_name = "NAME")]
        collection: Vec<String>,
        /// Leave the records in the source, too
        #[arg(long)]
        keep: bool,
        /// Accept a database server without standbys
        #[arg(long)]
        one_node_is_enough: bool,
    },
}

fn address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| format!("expected {}", config::AN_ADDRESS))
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
    let arguments = Arguments::try_parse().unwrap_or_else(|error| redact(error).exit());
    let mut output = Output::Text;
    match run(&arguments, &mut output) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output.error(&error.to_string());
            // As the command line's own errors.
            ExitCode::from(if error.is::<config::ConfigError>() { 2 } else { 1 })
        }
    }
}

fn run(arguments: &Arguments, said: &mut Output) -> Result<(), Box<dyn Error + Send + Sync>> {
    if let Some(Task::Advance { log, collection, position, replay_from, no_replay, one_node_is_enough }) =
        &arguments.task
    {
        let replay =
            replay_from.map(|first| Replay::From(LogOffset(first))).or(no_replay.then_some(Replay::Nothing));
        let log = Place::existing(log.expose_secret(), *one_node_is_enough)?;
        let advanced = advance::run(log.ingest(), *collection, LogOffset(*position), replay)?;
        log.ingest().close()?;
        said.info(&format!(
            "collection {collection} is at position {position} and accepts pushes; {} records were replayed",
            advanced.replayed
        ));
        if let Some(saved) = advanced.saved {
            said.info(&format!("its uncompacted records are saved in collection {saved}"));
        }
        return Ok(());
    }
    if let Some(Task::Move { from, to, collection, keep, one_node_is_enough }) = &arguments.task {
        let only: Vec<_> = collection.iter().map(|name| StreamId::named(name)).collect();
        let (from, to) = (from.expose_secret(), to.expose_secret());
        if from == to {
            return Err(
                config::ConfigError::new("--to: expected another place than --from".to_owned()).into()
            );
        }
        let (from, to) = (Place::existing(from, *one_node_is_enough)?, Place::open(to, *one_node_is_enough)?);
        let tell = |id, records| said.info(&format!("collection {id}: {records} records"));
        let moved = moving::run(&from, &to, &only, *keep, tell)?;
        said.info(&format!(
            "{} records of {} collections are there and compared",
            moved.records, moved.collections
        ));
        return Ok(());
    }
    let mut config = Config::load(arguments.config.as_deref())?;
    let output = config.output;
    *said = output;
    config.listen = arguments.listen.unwrap_or(config.listen);
    config.status_listen = arguments.status_listen.or(config.status_listen);
    config.directory = arguments.dir.clone().unwrap_or(config.directory);
    config.backend = arguments.backend.clone().or(config.backend);
    if arguments.dir.is_some() && config.backend.is_some() {
        let text = "--dir: expected no directory with a backend, found both; the records are in the database";
        return Err(config::ConfigError::new(text.to_owned()).into());
    }
    if config.directory.as_os_str().is_empty() && config.backend.is_none() {
        let text = "directory: expected a path, found an empty text";
        return Err(config::ConfigError::new(text.to_owned()).into());
    }
    if may_contain_password(&config.directory.to_string_lossy()) {
        let text = "directory: expected a path, found an address; use --backend for PostgreSQL";
        return Err(config::ConfigError::new(text.to_owned()).into());
    }
    config.one_node_is_enough |= arguments.one_node_is_enough;
    if arguments.print_config {
        return Ok(write!(std::io::stdout(), "{}", config.to_toml())?);
    }
    let positions = arguments.positions.as_deref().map(read_positions).transpose()?.unwrap_or_default();
    let runtime = tokio::runtime::Runtime::new()?;
    let served = runtime.block_on(async {
        // Before anything is said: a signal may be the answer.
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let mut asked_to_end = async move || {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            output.info("ending");
        };
        let Opened { ingest, place, newest } = tokio::select! {
            opened = backend::wait_for(&config) => opened?,
            () = asked_to_end() => return Ok(()),
        };
        let server = Server::bind(ingest, config).await?;
        for (id, log_offset) in positions {
            let moved = server.continue_collection(id, log_offset);
            moved.map_err(|error| format!("--positions: collection {id} at {log_offset}: {error}"))?;
        }
        let address = server.address();
        output.info(&format!("listening on {address}, {place}, newest SeqId {newest}"));
        if let Some(address) = server.status_address() {
            output.info(&format!("status page: http://{address}/"));
        }
        server.run(async move { asked_to_end().await }).await?;
        output.info("closed");
        Ok(())
    });
    // Not after calls that still wait for a database.
    runtime.shutdown_background();
    served
}

fn read_positions(file: &Path) -> Result<Vec<(StreamId, LogOffset)>, config::ConfigError> {
    let wrong = |what: String| config::ConfigError::new(format!("--positions {}: {what}", file.display()));
    let text = std::fs::read_to_string(file).map_err(|error| wrong(error.to_string()))?;
    let parsed = |(number, line): (usize, &str)| {
        let position = line.split_once(char::is_whitespace).and_then(|(id, log_offset)| {
            let log_offset = log_offset.trim().parse().ok().filter(|log_offset| *log_offset < 1 << 48)?;
            Some((id.parse().ok()?, LogOffset(log_offset)))
        });
        position.ok_or_else(|| {
            wrong(format!("line {}: expected a collection id and a log_offset, found {line:?}", number + 1))
        })
    };
    text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()).map(parsed).collect()
}
