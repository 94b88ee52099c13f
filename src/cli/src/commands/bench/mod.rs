//! The `bench` command.

#[cfg(feature = "bench")]
mod harness;

use std::path::PathBuf;

use crate::parse;

#[cfg(feature = "bench")]
pub(crate) use harness::run;

/// Benchmark a disk and identify the bottleneck.
///
/// Each workload is compared with a baseline that performs only the necessary writes, syncs and
/// checksums. The command needs 1 GiB in a temporary subdirectory of DIR, which it removes when it
/// finishes or is interrupted. It requires the `bench` feature.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory on the disk to measure; it must not contain a log
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,

    /// Approximate duration; use at least 20 for reliable results
    #[arg(long, value_name = "N", default_value_t = 60, allow_negative_numbers = true,
        value_parser = parse::number_in(1..=3600))]
    seconds: u32,

    /// Size of each record in bytes
    #[arg(long, value_name = "N", default_value_t = 2048, allow_negative_numbers = true,
        value_parser = parse::number_in(1..=262_144))]
    record_bytes: u32,

    /// Numbers of concurrent producers to measure, from 2 to 256
    #[arg(long, value_name = "N,...", default_value = "4,16,64", value_delimiter = ',',
        allow_negative_numbers = true, value_parser = parse::number_in(2..=256))]
    producers: Vec<u32>,

    /// Keep the temporary logs
    #[arg(long)]
    keep: bool,

    /// Also write a self-contained HTML report
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,

    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

#[cfg(not(feature = "bench"))]
pub(crate) fn run(_: &Args, _: &mut crate::output::Output) -> Result<crate::Exit, crate::CliError> {
    Err(crate::CliError::missing_feature("bench"))
}
