//! The `man` command.

use std::fs;
use std::path::PathBuf;

use clap::CommandFactory;

use crate::Cli;
use crate::error::{CliError, Exit};

/// Write a man page for each command.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory for the pages, such as ~/.local/share/man/man1; it is created if necessary
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn run(args: &Args) -> Result<Exit, CliError> {
    fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), &args.dir))
        .map_err(CliError::io("write to", &args.dir))?;
    Ok(Exit::Success)
}
