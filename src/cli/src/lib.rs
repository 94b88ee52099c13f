//! The `stratalog` command-line tool.
//!
//! Subcommands live in `commands`. They write results through `Output` and fail with a `CliError`,
//! which carries the exit code and hints for the user.

mod collection;
mod commands;
mod error;
mod formatting;
mod lease;
mod log_directory;
mod output;
mod parquet;
mod parse;
mod progress;
mod reader;
mod records;
mod stop_signal;
mod target;

use std::process::ExitCode;

use clap::Parser;
use clap::error::{ContextKind, ContextValue};
use stratalog::internal::Location;

use commands::Command;
use error::{CliError, Exit};
use output::Output;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the operation failed
  2  invalid usage
  3  invalid input; the affected batch was not written
  4  the log is corrupt (1 if that fails a request to a service)
  5  the log is open for writing in another process
  6  not a log, or a newer format version; nothing was changed
  130  ingest, export, repair or demo was interrupted by Ctrl-C or SIGTERM; committed records are kept";

/// Write, read and maintain stratalog write-ahead logs.
#[derive(Debug, Parser)]
#[command(name = "stratalog", version, after_help = EXIT_CODES, after_long_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// Runs the command given by the arguments of this process.
pub fn run() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            print_usage_error(&redact(error));
            return Exit::Usage.into();
        }
        Err(help) => {
            // The reader may close the pipe before the end of the help text.
            let _ = help.print();
            return Exit::Success.into();
        }
    };
    #[cfg(unix)]
    stop_signal::ignore_sigxfsz();
    let mut out = Output::stdout();
    let result = cli.command.run(&mut out).and_then(|exit| out.flush().map(|()| exit));
    match result {
        Ok(exit) => exit.into(),
        Err(CliError::OutputClosed) => Exit::Success.into(),
        Err(CliError::Failed(failure)) => {
            // Partial results should appear before the error.
            let _ = out.flush();
            output::error(&failure, wants_json());
            failure.exit.into()
        }
    }
}

/// Returns whether errors should be JSON. Scans the raw arguments, because parsing may have failed.
fn wants_json() -> bool {
    std::env::args_os().any(|argument| argument == "--json")
}

/// Hides a misplaced address, which may contain a password.
fn redact(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
        if let Some(ContextValue::String(text)) = error.get(kind)
            && !matches!(Location::parse(text), Ok(Location::Directory(_)))
        {
            error.insert(kind, ContextValue::String("URL".to_owned()));
        }
    }
    error
}

fn print_usage_error(error: &clap::Error) {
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
