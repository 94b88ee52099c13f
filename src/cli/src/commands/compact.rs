//! The `compact` command.

use std::fmt;

use serde::Serialize;
use stratalog::CompactOptions;

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, quantity};
use crate::log_directory::{DiskLimit, usage_change};
use crate::output::Output;
use crate::target::ReportArgs;

/// Rewrite segments to reclaim the space used by purged and deleted records.
///
/// Purged records, deleted collections and obsolete metadata are erased from every segment, except those
/// skipped by --min-garbage-ratio. Live records keep their SeqIds and log offsets.
///
/// On a directory, this command takes the write lock.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: ReportArgs,
    /// Skip segments whose fraction of dead bytes is below this ratio (0 to 1)
    #[arg(long, value_name = "RATIO", default_value_t = 0.0, allow_negative_numbers = true)]
    min_garbage_ratio: f64,
    /// Also remove the .aside files that recovery has quarantined, which may contain purged records
    #[arg(long)]
    remove_quarantined: bool,
    #[command(flatten)]
    limit: DiskLimit,
}

#[derive(Debug, Serialize)]
struct Summary {
    freed_bytes: u64,
    rewritten_segments: u64,
    /// The number of rewritten segments that were merged into their predecessor.
    merged_segments: u64,
    freed_segments: u64,
    /// Disk usage, which PostgreSQL reports as zero.
    bytes_before: u64,
    bytes_after: u64,
    /// Errors for segments that were skipped because they are corrupt.
    corrupt: Vec<String>,
    /// Remaining `.aside` files, which may still contain dead records.
    quarantined: Vec<String>,
    removed_quarantined: Vec<String>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let options = CompactOptions::new()
        .min_garbage_ratio(args.min_garbage_ratio)
        .remove_quarantined(args.remove_quarantined);
    let (report, _) = args.log.target().remove_records(args.limit, |log| Ok(log.compact(&options)?))?;
    let exit = if report.corrupt_segments.is_empty() { Exit::Success } else { Exit::Corrupt };
    let summary = Summary {
        freed_bytes: report.bytes_before.saturating_sub(report.bytes_after),
        rewritten_segments: report.rewritten,
        merged_segments: report.merged,
        freed_segments: report.freed,
        bytes_before: report.bytes_before,
        bytes_after: report.bytes_after,
        corrupt: report.corrupt_segments,
        quarantined: report.quarantined,
        removed_quarantined: report.removed_quarantined,
    };
    out.result(args.log.json, &summary)?;
    Ok(exit)
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.bytes_before == 0 {
            return writeln!(f, "deleted the rows of purged records; the database reuses their space");
        }
        let before = self.bytes_before;
        let after = self.bytes_after;
        match self.freed_bytes {
            // Concurrent appends can outweigh what was freed.
            0 => writeln!(f, "freed    nothing; disk usage is {}", bytes(after))?,
            freed => writeln!(f, "freed    {}; {}", bytes(freed), usage_change(before, after))?,
        }
        let rewritten = quantity(self.rewritten_segments, "segment");
        writeln!(f, "rewrote  {rewritten} ({} merged)", count(self.merged_segments))?;
        for error in &self.corrupt {
            writeln!(f, "skipped  {error}")?;
        }
        for file in &self.removed_quarantined {
            writeln!(f, "removed  {file}")?;
        }
        for file in &self.quarantined {
            writeln!(f, "kept     {file}, which may contain dead records; --remove-quarantined removes it")?;
        }
        Ok(())
    }
}
