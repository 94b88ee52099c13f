//! Tests that corruption is detected and repaired, and that intact logs are not reported as corrupt.

/// Defines two tests for the function `$name(&Sweep)`: one that runs one in `$stride` cases, and an ignored
/// one that runs them all. A prime stride avoids aligning with the layout of the data. The short form of the
/// first test runs a fifth of its cases.
macro_rules! sweep_tests {
    ($name:ident, $stride:literal) => {
        testkit::sampled_tests!(
            $name,
            sample = &super::Sweep::new(testkit::sized(5 * $stride, $stride)),
            exhaustive = &super::Sweep::new(1)
        );
    };
}

mod bounded_reads;
mod concurrency;
mod control_records;
mod copies;
mod directory;
mod faults;
mod files;
mod forged;
mod fuzz_findings;
mod histories;
mod hostile_input;
mod loss_markers;
mod lost_frames;
mod lost_header;
mod lost_tail;
mod open;
mod power_cut;
mod reclaim;
mod recycled_files;
mod repair;
mod stale_frames;
mod support;
#[cfg(unix)] // On Windows, nothing else can write to LOCK.
mod takeover;
mod truncation;
mod whole_log;
