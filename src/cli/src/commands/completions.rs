//! The `completions` command.

use clap::CommandFactory;
use clap_complete::Shell;

use crate::Cli;
use crate::error::{CliError, Exit};
use crate::output::Output;

/// Print a shell completion script.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Shell that will load the script
    shell: Shell,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    // The generator panics if a write fails, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "stratalog", &mut script);
    out.bytes(&script)?;
    Ok(Exit::Success)
}
