//! The `compact` command.

use std::fmt;

use serde::Serialize;
use stratalog::CompactOptions;

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, quantity};
use crate::log_directory::{FreedSpace, LogArgs};
use crate::output::Output;

/// Rewrite segments to reclaim the space used by dead records.
///
/// Purged records, deleted collections and obsolete metadata are erased from every segment, except those
/// skipped by --min-garbage-ratio. Live records keep their SeqIds and log offsets. Takes the write lock.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// Skip segments whose fraction of dead bytes is below this ratio (0 to 1)
    #[arg(long, value_name = "RATIO", default_value_t = 0.0, allow_negative_numbers = true)]
    min_garbage_ratio: f64,
    /// Also remove the files quarantined by recovery or repair
    #[arg(long)]
    remove_quarantined: bool,
}

#[derive(Debug, Serialize)]
struct Summary {
    freed_bytes: u64,
    rewritten_segments: u64,
    /// The number of rewritten segments that were merged into their predecessor.
    merged_segments: u64,
    #[serde(flatten)]
    freed: FreedSpace,
    /// Errors for segments that were skipped because they are corrupt.
    corrupt: Vec<String>,
    /// Remaining `.aside` files, which may still contain dead records.
    quarantined: Vec<String>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let options = CompactOptions::new()
        .min_garbage_ratio(args.min_garbage_ratio)
        .remove_quarantined(args.remove_quarantined);
    let (report, freed) = FreedSpace::measure(&args.log.dir, |log| Ok(log.compact(&options)?))?;
    let exit = if report.corrupt_segments.is_empty() { Exit::Success } else { Exit::Corrupt };
    let summary = Summary {
        freed_bytes: freed.bytes_before.saturating_sub(freed.bytes_after),
        rewritten_segments: report.rewritten,
        merged_segments: report.merged,
        freed,
        corrupt: report.corrupt_segments,
        quarantined: report.quarantined,
    };
    out.result(args.log.json, &summary)?;
    Ok(exit)
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "freed    {}; {}", bytes(self.freed_bytes), self.freed.usage_change())?;
        let rewritten = quantity(self.rewritten_segments, "segment");
        writeln!(f, "rewrote  {rewritten} ({} merged)", count(self.merged_segments))?;
        for error in &self.corrupt {
            writeln!(f, "skipped  {error}")?;
        }
        for file in &self.quarantined {
            writeln!(f, "kept     {file}, which may contain dead records; --remove-quarantined removes it")?;
        }
        Ok(())
    }
}
