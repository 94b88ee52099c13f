//! `compact`: rewrites segments without their dead records.

use std::fmt;

use serde::Serialize;
use stratalog::CompactOptions;

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, counted};
use crate::log_directory::{FreedSpace, PlainLogArgs};
use crate::output::Output;

/// Rewrite segments without their dead records, and give the space back.
///
/// Dead are purged records, those of deleted collections, and what the log wrote about itself. SeqIds,
/// log_offsets and records stay as they are. Afterwards nothing of a dead record is left in any file
/// of the log, unless --dead-share leaves a segment as it is. Takes the log's write lock.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) log: PlainLogArgs,
    /// Leave a segment as it is while a smaller share of its bytes is dead, from 0 to 1
    #[arg(long, value_name = "SHARE", default_value_t = 0.0, allow_negative_numbers = true)]
    dead_share: f64,
    /// Also remove the files in which a recovery or a repair kept what it cut out
    #[arg(long)]
    remove_aside: bool,
}

#[derive(Debug, Serialize)]
struct Compacted {
    freed_bytes: u64,
    rewritten_segments: u64,
    /// Those of them that became a part of the one before them.
    joined_segments: u64,
    #[serde(flatten)]
    freed: FreedSpace,
    /// Damage to segments that were left as they are.
    damaged: Vec<String>,
    /// Files that may hold dead records too.
    aside: Vec<String>,
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let options = CompactOptions::new().dead_share(args.dead_share).remove_aside(args.remove_aside);
    let (report, freed) = FreedSpace::by(&args.log.dir, |log| Ok(log.compact(&options)?))?;
    let exit = if report.damaged.is_empty() { Exit::Success } else { Exit::Damaged };
    let compacted = Compacted {
        freed_bytes: freed.bytes_before.saturating_sub(freed.bytes_after),
        rewritten_segments: report.rewritten,
        joined_segments: report.joined,
        freed,
        damaged: report.damaged,
        aside: report.aside,
    };
    out.result(args.log.json, &compacted)?;
    Ok(exit)
}

impl fmt::Display for Compacted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FreedSpace { segments_before, segments_after, bytes_before, bytes_after, .. } = self.freed;
        let (before, after) = (bytes(bytes_before), bytes(bytes_after));
        let freed = bytes(self.freed_bytes);
        writeln!(
            f,
            "freed      {freed}: before {before} in {segments_before}, now {after} in {segments_after}"
        )?;
        let rewritten = counted(self.rewritten_segments, "segment");
        writeln!(f, "rewritten  {rewritten}, {} of them into the one before", count(self.joined_segments))?;
        for damaged in &self.damaged {
            writeln!(f, "damaged    left as it is: {damaged}")?;
        }
        for file in &self.aside {
            writeln!(f, "kept       {file} may hold dead records too; --remove-aside removes it")?;
        }
        Ok(())
    }
}
