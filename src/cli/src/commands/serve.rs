//! `stratalog serve`: the log service, which is a program of its own.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use crate::error::{CliError, Exit};

const PROGRAM: &str = "stratalogd";

/// Serve a log to other processes over gRPC, as Chroma's log service
///
/// Starts `stratalogd` with these arguments; `stratalog serve --help` shows them.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENTS")]
    arguments: Vec<OsString>,
}

pub(crate) fn run(args: &Args) -> Result<Exit, CliError> {
    // Beside this program, or wherever programs are.
    let beside = std::env::current_exe().ok().map(|this| this.with_file_name(PROGRAM));
    let program = beside.filter(|program| program.is_file()).unwrap_or_else(|| PathBuf::from(PROGRAM));
    let error = Command::new(&program).args(&args.arguments).exec();
    Err(CliError::new(
        Exit::Failed,
        format!("serve: expected the program {PROGRAM} beside this one or in PATH: {error}"),
    )
    .help("install it: cargo install --path src/service"))
}
