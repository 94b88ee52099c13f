//! Delimits the measured region of a workload, which excludes its setup and warm-up.

use std::hint::black_box;

use anyhow::{Context, Result};

use crate::heap;

/// Nonexistent paths that mark the region's boundaries in a system call trace.
pub(crate) const BEGIN: &str = "/stratalog-counts-begin";
pub(crate) const END: &str = "/stratalog-counts-end";

/// The function in which callgrind collects events.
pub(crate) const SYMBOL: &str = concat!("*", module_path!(), "::run_measured*");

/// Counts that need no external tool.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RegionStats {
    pub(crate) allocations: u64,
    pub(crate) faults: u64,
}

pub(crate) fn measure(mut body: impl FnMut() -> Result<()>) -> Result<RegionStats> {
    let faults_before = faults()?;
    let before = heap::allocations();
    mark(BEGIN);
    let result = run_measured(&mut body);
    mark(END);
    let allocations = heap::allocations() - before;
    let faults = faults()? - faults_before;
    result.map(|()| RegionStats { allocations, faults })
}

#[inline(never)]
fn run_measured(body: &mut dyn FnMut() -> Result<()>) -> Result<()> {
    // `black_box` prevents a tail call, which would remove this frame from callgrind's call stack.
    black_box(body())
}

fn mark(name: &str) {
    let _ = black_box(std::fs::metadata(name));
}

/// Returns the number of minor page faults of this process.
fn faults() -> Result<u64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    // Skip the command name, which may contain spaces and parentheses.
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let minor = fields.split_whitespace().nth(7).context("/proc/self/stat has no minflt field")?;
    Ok(minor.parse()?)
}
