//! The subcommands. Each module defines its `Args` and a `run` function.

mod cat;
mod compact;
mod completions;
mod cursors;
mod delete;
mod demo;
mod export;
mod fork;
mod ingest;
mod inspect;
mod man;
mod purge;
mod recover;
mod repair;
mod restore;
mod snapshot;
mod squash;
mod stat;
mod subscribe;
mod tail;
mod verify;

use std::path::Path;

use crate::error::{CliError, Exit};
use crate::output::Output;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    Ingest(ingest::Args),
    Cat(cat::Args),
    Tail(tail::Args),
    Export(export::Args),
    Subscribe(subscribe::Args),
    Cursors(cursors::Args),
    Squash(squash::Args),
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
    Demo(demo::Args),
    Completions(completions::Args),
    Man(man::Args),
}

impl Command {
    /// Runs the command, adding the location to any error.
    pub(crate) fn run(&self, out: &mut Output) -> Result<Exit, CliError> {
        let (result, location): (_, &Path) = match self {
            Self::Ingest(args) => (ingest::run(args, out), args.log.target().location),
            Self::Cat(args) => (cat::run(args, out), args.read.log.target().location),
            Self::Tail(args) => (tail::run(args, out), args.read.log.target().location),
            Self::Export(args) => (export::run(args, out), args.log.target().location),
            Self::Subscribe(args) => (subscribe::run(args, out), args.log.target().location),
            Self::Cursors(args) => (cursors::run(args, out), args.log.target().location),
            Self::Squash(args) => (squash::run(args, out), args.log.target().location),
            Self::Purge(args) => (purge::run(args, out), args.log.target().location),
            Self::Delete(args) => (delete::run(args, out), args.log.target().location),
            Self::Fork(args) => (fork::run(args, out), args.log.target().location),
            Self::Compact(args) => (compact::run(args, out), args.log.target().location),
            Self::Stat(args) => (stat::run(args, out), args.log.target().location),
            Self::Inspect(args) => (inspect::run(args, out), args.dir()),
            Self::Verify(args) => (verify::run(args, out), &args.log.dir),
            Self::Recover(args) => (recover::run(args, out), &args.log.dir),
            Self::Repair(args) => (repair::run(args, out), &args.log.dir),
            Self::Snapshot(args) => (snapshot::run(args, out), args.log.target().location),
            Self::Restore(args) => (restore::run(args, out), &args.dir),
            Self::Demo(args) => return demo::run(args, out),
            Self::Completions(args) => return completions::run(args, out),
            Self::Man(args) => return man::run(args),
        };
        result.map_err(|error| error.in_log(location))
    }
}
