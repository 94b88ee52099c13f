//! The `serve` command, which runs the separate `stratalogd` binary.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use crate::error::{CliError, Exit};

const PROGRAM: &str = "stratalogd";

/// Serve a log over gRPC, compatible with Chroma's log service.
///
/// Runs `stratalogd` with the given arguments. See `stratalog serve --help`.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENTS")]
    arguments: Vec<OsString>,
}

pub(crate) fn run(args: &Args) -> Result<Exit, CliError> {
    // Prefer the binary installed next to this one, and fall back to PATH.
    let sibling = std::env::current_exe().ok().map(|exe| exe.with_file_name(PROGRAM));
    let program = sibling.filter(|program| program.is_file()).unwrap_or_else(|| PathBuf::from(PROGRAM));
    let error = Command::new(&program).args(&args.arguments).exec();
    Err(CliError::failed(format!(
        "failed to run {PROGRAM}, which must be next to stratalog or in PATH: {error}"
    ))
    .help("install it: cargo install --path src/service"))
}
