//! Generates the published tables and charts from their raw data, and describes the machine of a new run.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Parser;
use stratalog_bench::{Machine, results};

const PUBLISHED: &str = "docs/benchmarks";

/// Generate the published tables and charts from their raw data.
#[derive(Debug, Parser)]
enum Command {
    /// Rewrite the tables and charts
    Update {
        #[arg(default_value = PUBLISHED)]
        dir: PathBuf,
    },
    /// Fail if a table or a chart differs from its data
    Check {
        #[arg(default_value = PUBLISHED)]
        dir: PathBuf,
    },
    /// Describe this machine, and the disk that holds a directory
    Machine { dir: PathBuf },
}

fn main() -> Result<()> {
    match Command::parse() {
        Command::Update { dir } => results::update(&dir),
        Command::Check { dir } => results::check(&dir),
        Command::Machine { dir } => {
            let machine = Machine::detect(&dir);
            ensure!(!machine.in_memory, "{} is in memory; choose a directory on a disk", dir.display());
            println!("{}", machine.summary());
            Ok(())
        }
    }
}
