//! `stratalog`: the log from the command line.
//!
//! Each command is a module with its `Args` and `run(&Args, &mut Output)`. They share:
//!
//! | module | holds |
//! |---|---|
//! | [`error`] | exit codes, and how a failure and its remedy are reported |
//! | [`output`] | results on standard output, notes on standard error |
//! | [`formatting`], [`progress`] | values, tables and progress for people |
//! | [`log_directory`], [`collection`] | the log and the collection that a command works on |
//! | [`record_lines`] | records as JSON Lines |
//! | [`duration`], [`instant`], [`number`], [`size`], [`stop_signal`], [`latency_histogram`] | small tools |

mod collection;
mod duration;
mod error;
mod formatting;
mod instant;
mod latency_histogram;
mod log_directory;
mod number;
mod output;
mod progress;
mod record_lines;
mod size;
mod stop_signal;

mod commands {
    pub(crate) mod bench;
    pub(crate) mod cat;
    pub(crate) mod compact;
    pub(crate) mod cursors;
    pub(crate) mod delete;
    pub(crate) mod demo;
    pub(crate) mod fork;
    pub(crate) mod ingest;
    pub(crate) mod inspect;
    pub(crate) mod purge;
    mod record_printer;
    pub(crate) mod recover;
    pub(crate) mod repair;
    pub(crate) mod restore;
    pub(crate) mod serve;
    pub(crate) mod snapshot;
    pub(crate) mod stat;
    pub(crate) mod subscribe;
    pub(crate) mod tail;
    pub(crate) mod verify;
}

use std::path::Path;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use commands::*;
use error::{CliError, Exit};
use output::Output;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the operation failed: the operating system reported an error, or the log could not continue
  2  usage
  3  bad input data; nothing of its batch was written
  4  the log is damaged
  5  the log is open for writing in another process
  6  not a log, or a log of a newer format version; nothing was changed
  130  an ingest or a demo was stopped by Ctrl-C or SIGTERM; what was done is kept";

/// An embedded write-ahead log: fill it, read it, check it.
#[derive(Debug, Parser)]
#[command(name = "stratalog", version, after_help = EXIT_CODES, after_long_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Ingest(ingest::Args),
    Cat(cat::Args),
    Tail(tail::Args),
    Subscribe(subscribe::Args),
    Cursors(cursors::Args),
    Purge(purge::Args),
    Delete(delete::Args),
    Fork(fork::Args),
    Compact(compact::Args),
    Stat(stat::Args),
    Inspect(inspect::Args),
    Verify(verify::Args),
    Recover(recover::Args),
    Repair(repair::Args),
    Snapshot(snapshot::Args),
    Restore(restore::Args),
    Serve(serve::Args),
    Bench(bench::Args),
    Demo(demo::Args),
}

impl Command {
    fn run(&self, out: &mut Output) -> Result<Exit, CliError> {
        match self {
            Command::Ingest(args) => {
                on_collection(&args.dir, args.collection.as_deref(), ingest::run(args, out))
            }
            Command::Cat(args) => {
                on_collection(&args.source.dir, args.source.collection.as_deref(), cat::run(args, out))
            }
            Command::Tail(args) => {
                on_collection(&args.source.dir, args.source.collection.as_deref(), tail::run(args, out))
            }
            Command::Subscribe(args) => {
                on_collection(&args.dir, Some(&args.collection), subscribe::run(args, out))
            }
            Command::Cursors(args) => {
                on_collection(&args.log.dir, args.collection.as_deref(), cursors::run(args, out))
            }
            Command::Purge(args) => {
                on_collection(&args.log.dir, args.collection.as_deref(), purge::run(args, out))
            }
            Command::Delete(args) => {
                on_collection(&args.log.dir, Some(&args.collection), delete::run(args, out))
            }
            Command::Fork(args) => on_collection(&args.log.dir, Some(&args.collection), fork::run(args, out)),
            Command::Compact(args) => on(&args.log.dir, compact::run(args, out)),
            Command::Stat(args) => on(&args.log.dir, stat::run(args, out)),
            Command::Inspect(args) => on(args.dir(), inspect::run(args, out)),
            Command::Verify(args) => on(&args.log.dir, verify::run(args, out)),
            Command::Recover(args) => on(&args.log.dir, recover::run(args, out)),
            Command::Repair(args) => on(&args.log.dir, repair::run(args, out)),
            Command::Snapshot(args) => on(&args.dir, snapshot::run(args, out)),
            Command::Restore(args) => on(&args.dir, restore::run(args, out)),
            Command::Serve(args) => serve::run(args),
            Command::Bench(args) => bench::run(args, out),
            Command::Demo(args) => demo::run(args, out),
        }
    }
}

/// The remedies of an error name the directory of the log.
fn on(dir: &Path, ended: Result<Exit, CliError>) -> Result<Exit, CliError> {
    ended.map_err(|error| error.in_directory(dir))
}

/// As [`on`]. An error names the collection as the user did.
fn on_collection(
    dir: &Path,
    collection: Option<&str>,
    ended: Result<Exit, CliError>,
) -> Result<Exit, CliError> {
    on(dir, ended.map_err(|error| collection.into_iter().fold(error, CliError::naming)))
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            usage(&error);
            return Exit::Usage.into();
        }
        Err(help) => {
            // It is no failure if help is not read to its end.
            let _ = help.print();
            return Exit::Success.into();
        }
    };
    stop_signal::report_file_limit();
    let mut out = Output::stdout();
    let ended = cli.command.run(&mut out).and_then(|exit| out.flush().map(|()| exit));
    match ended {
        Ok(exit) => exit.into(),
        Err(CliError::OutputClosed) => Exit::Success.into(),
        Err(CliError::Failed(failure)) => {
            // Results that were found before the failure come first.
            let _ = out.flush();
            output::error(&failure, wants_json());
            failure.exit.into()
        }
    }
}

/// The flag of whichever command: its result is JSON, so its error is.
fn wants_json() -> bool {
    std::env::args_os().any(|argument| argument == "--json")
}

fn usage(error: &clap::Error) {
    if !wants_json() {
        // Standard error may be closed.
        let _ = error.print();
        return;
    }
    let text = error.to_string();
    let (message, help) = text.split_once("\n\n").unwrap_or((&text, ""));
    let message = message.trim_start_matches("error: ");
    if let CliError::Failed(failure) = CliError::new(Exit::Usage, message).help(help.trim()) {
        output::error(&failure, true);
    }
}
