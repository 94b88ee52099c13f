//! The subcommands. Those for maintenance open a log directly.

use std::fs::{self, File};
use std::io::{self, BufReader, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, CommandFactory, Subcommand};
use clap_complete::Shell;
use indicatif::{ProgressBar, ProgressStyle};
use stratalog::ingest::Ingest;
use stratalog::{Location, LogOffset, StreamId};
use stratalog_service::advance::{self, Replay};
use stratalog_service::config::ConfigError;
use stratalog_service::migrate;
use stratalog_service::positions::{self, Positions};
use stratalog_service::secret::{REDACTED, SecretUrl, may_contain_password};
use tracing::{error, info};

use crate::{Cli, Result, logging};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Advance a collection to Chroma's position after a restore, so that it accepts pushes again
    ///
    /// Uncompacted records are saved in a separate collection. If the log is in a directory, stop the service
    /// first. If the command is interrupted, run it again with the same arguments.
    Advance(AdvanceArgs),
    /// Create an empty log, for a service whose create_log setting is false
    ///
    /// An existing log is left unchanged. If Chroma already has data, use import-positions instead.
    Create(CreateArgs),
    /// Make collections continue at the positions in Chroma's system database
    ///
    /// Run this when migrating from Chroma's log service and after a restore, before the writers start. If
    /// the log is in a directory, stop the service first. The command can safely be repeated.
    ImportPositions(ImportArgs),
    /// Copy a stopped log into a new one, preserving offsets, cursors, attributes and names
    ///
    /// The source is never changed. If the command is interrupted, remove the target's directory or drop its
    /// schema, and start again.
    Migrate(MigrateArgs),
    /// Print a shell completion script
    Completions {
        /// Shell that will load the script
        shell: Shell,
    },
    /// Write a man page for each command
    Man {
        /// Directory for the pages, such as ~/.local/share/man/man1; it is created if necessary
        dir: PathBuf,
    },
}

impl Command {
    pub(crate) fn run(&self) -> Result<()> {
        logging::init();
        match self {
            Command::Advance(args) => args.run(),
            Command::Create(args) => args.run(),
            Command::ImportPositions(args) => args.run(),
            Command::Migrate(args) => args.run(),
            Command::Completions { shell } => print_completions(*shell),
            Command::Man { dir } => write_man_pages(dir),
        }
    }
}

fn print_completions(shell: Shell) -> Result<()> {
    // The generator panics if a write fails, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "stratalogd", &mut script);
    Ok(io::stdout().write_all(&script)?)
}

fn write_man_pages(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), dir))
        .map_err(|error| format!("cannot write to {}: {error}", dir.display()).into())
}

#[derive(Debug, Args)]
pub(crate) struct AdvanceArgs {
    /// Log directory or PostgreSQL URL
    #[arg(long, alias = "dir", value_name = "DIR_OR_URL")]
    log: SecretUrl,
    /// The collection's UUID
    #[arg(long, value_name = "ID")]
    collection: StreamId,
    /// The collection's log_position in Chroma's system database
    #[arg(long, value_name = "OFFSET")]
    position: u64,
    /// First offset written after the restore; records from there on are appended again after the position
    #[arg(long, value_name = "OFFSET")]
    replay_from: Option<u64>,
    /// Save the uncompacted records without appending any of them again
    #[arg(long, conflicts_with = "replay_from")]
    no_replay: bool,
    /// Allow a PostgreSQL primary without standbys
    #[arg(long)]
    allow_single_node: bool,
}

impl AdvanceArgs {
    fn run(&self) -> Result<()> {
        let replay = self.replay_from.map(|first| Replay::From(LogOffset(first)));
        let replay = replay.or(self.no_replay.then_some(Replay::Nothing));
        let log = migrate::open_existing(self.log.expose_secret(), self.allow_single_node)?;
        advance_collection(&log, self.collection, LogOffset(self.position), replay)?;
        Ok(log.close()?)
    }
}

fn advance_collection(log: &Ingest, id: StreamId, position: LogOffset, replay: Option<Replay>) -> Result<()> {
    let report = advance::run(log, id, position, replay)?;
    info!("advanced collection {id} to position {position} and replayed {} records", report.replayed);
    if let Some(saved) = report.saved {
        info!("saved the uncompacted records in collection id:{saved}");
    }
    Ok(())
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Log directory or PostgreSQL URL
    #[arg(long, alias = "dir", value_name = "DIR_OR_URL")]
    log: SecretUrl,
    /// Allow a PostgreSQL primary without standbys
    #[arg(long)]
    allow_single_node: bool,
}

impl CreateArgs {
    fn run(&self) -> Result<()> {
        migrate::open(self.log.expose_secret(), self.allow_single_node)?.close()?;
        info!("the log is ready");
        Ok(())
    }
}

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Log directory or PostgreSQL URL; the log is created if missing, except with --no-replay
    #[arg(long, alias = "dir", value_name = "DIR_OR_URL")]
    log: SecretUrl,
    /// CSV or psql output with the columns id and log_position, or - for standard input
    file: PathBuf,
    /// Save and skip uncompacted records before a position; use only if nothing was pushed since a restore
    #[arg(long)]
    no_replay: bool,
    /// Allow a PostgreSQL primary without standbys
    #[arg(long)]
    allow_single_node: bool,
}

impl ImportArgs {
    fn run(&self) -> Result<()> {
        let positions = read_positions(&self.file)?;
        let open = if self.no_replay { migrate::open_existing } else { migrate::open };
        let log = open(self.log.expose_secret(), self.allow_single_node)?;
        positions::check_current(&log, &positions)?;
        import_positions(&log, &positions, self.no_replay)?;
        // The import at startup does not do this, because its file may be as old as the backup.
        log.admin().confirm_restore()?;
        Ok(log.close()?)
    }
}

pub(crate) fn read_positions(file: &Path) -> Result<Positions, ConfigError> {
    let path = file.to_string_lossy();
    let (name, result) = if path == "-" {
        ("standard input", positions::parse(io::stdin().lock()))
    } else {
        let name = if may_contain_password(&path) { REDACTED } else { &path };
        (name, File::open(file).map(BufReader::new).and_then(positions::parse))
    };
    result.map_err(|error| ConfigError(format!("cannot read positions from {name}: {error}")))
}

/// Imports `positions`. Unless `no_replay` is set, it is an error if Chroma would skip records.
pub(crate) fn import_positions(log: &Ingest, positions: &Positions, no_replay: bool) -> Result<()> {
    let behind = positions::import(log, positions)?;
    for (&id, &position) in &behind {
        if no_replay {
            advance_collection(log, id, position, Some(Replay::Nothing))?;
        } else {
            error!("collection {id} has records before position {position} that Chroma may never have read");
        }
    }
    if !no_replay && !behind.is_empty() {
        let (count, total) = (behind.len(), positions.len());
        let message = format!(
            "{count} of {total} positions were not imported. If nothing has been pushed since the log was \
             restored, run `stratalogd import-positions --no-replay`; otherwise, run `stratalogd advance` \
             for each collection that is listed above, or has been written to or forked since, and import again"
        );
        return Err(message.into());
    }
    info!("imported the positions of {} collections", positions.len());
    Ok(())
}

#[derive(Debug, Args)]
pub(crate) struct MigrateArgs {
    /// Source log directory or PostgreSQL URL
    #[arg(long, value_name = "DIR_OR_URL")]
    from: SecretUrl,
    /// Target log directory, whose parent must exist, or PostgreSQL URL
    #[arg(long, value_name = "DIR_OR_URL")]
    to: SecretUrl,
    /// Allow a PostgreSQL primary without standbys
    #[arg(long)]
    allow_single_node: bool,
}

impl MigrateArgs {
    fn run(&self) -> Result<()> {
        if self.from == self.to {
            return Err(ConfigError("--from and --to must be different logs".to_owned()).into());
        }
        // An address that lacks its scheme, such as `log@db/log`, is also a valid path.
        if let Ok(Location::Directory(path)) = Location::parse(self.to.expose_secret())
            && path.parent().is_some_and(|parent| parent != Path::new("") && !parent.is_dir())
        {
            let message = "--to: the parent directory does not exist; create it, or start a PostgreSQL \
                           address with postgres://";
            return Err(ConfigError(message.to_owned()).into());
        }
        // The bar is drawn only on a terminal, and is cleared when the closure drops it.
        let style = ProgressStyle::with_template("{wide_bar} {human_pos}/{human_len} records, {eta} left")?;
        let bar = ProgressBar::no_length().with_style(style);
        let (from, to) = (self.from.expose_secret(), self.to.expose_secret());
        let stats = migrate::run(from, to, self.allow_single_node, move |done, total| {
            bar.set_length(total);
            bar.set_position(done);
        })?;
        info!("migrated and verified {} records in {} collections", stats.records, stats.collections);
        Ok(())
    }
}
