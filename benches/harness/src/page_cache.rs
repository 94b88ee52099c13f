//! Makes the next read of a file come from the disk.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use anyhow::Result;

/// Removes the files under `path` from the page cache, except for pages that are mapped.
pub(crate) fn evict(path: &Path) -> Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| evict(&entry?.path()));
    }
    let file = match File::open(path) {
        // The engine is open, and may remove files in the background.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    // Dirty pages cannot be evicted.
    file.sync_data()?;
    cfg_select! {
        target_os = "linux" => Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?),
        _ => anyhow::bail!("cold reads can only be measured on Linux"),
    }
}
