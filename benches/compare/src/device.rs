//! The counters of a block device. See `Documentation/block/stat.rst` in the Linux kernel.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use rustix::fs::{major, minor, syncfs};

const SECTOR_BYTES: u64 = 512;

/// The work that a device has done for all processes.
#[derive(Debug, Clone, Copy)]
pub struct Counters {
    /// Number of bytes written.
    pub written_bytes: u64,
    /// Number of flushes of the device's cache.
    pub flushes: u64,
}

impl Counters {
    /// Syncs the file system of `dir`, so that pending writes count, and reads the counters of its device.
    ///
    /// # Errors
    /// Fails if the sync fails, or if `dir` is not on a block device.
    pub fn read(dir: &Path) -> Result<Self> {
        syncfs(File::open(dir)?)?;
        let device = fs::metadata(dir)?.dev();
        let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
        let stat = fs::read_to_string(path).context("the directory is not on a block device")?;
        let field = |index| -> Result<u64> {
            Ok(stat.split_whitespace().nth(index).context("too few fields")?.parse()?)
        };
        Ok(Self { written_bytes: field(6)? * SECTOR_BYTES, flushes: field(15)? })
    }
}
