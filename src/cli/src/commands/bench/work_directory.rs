//! The directory in which a run creates its files.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::{CliError, Exit};
use crate::formatting::bytes;
use crate::output;

/// The most bytes that all files take.
const NEEDED_BYTES: u64 = 1 << 30;
const PREFIX: &str = "stratalog-bench-";

/// Removed when it is dropped, unless `keep` is set.
#[derive(Debug)]
pub(super) struct WorkDirectory {
    path: PathBuf,
    keep: bool,
}

/// Checks that `dir` is a directory without a log and with enough free space.
pub(super) fn check(dir: &Path) -> Result<(), CliError> {
    let usage = |found: String| {
        CliError::new(Exit::Usage, found).help("name a directory on the disk to measure with --dir")
    };
    let expected = |found| usage(format!("--dir: expected a directory, found {found}: {}", dir.display()));
    match fs::metadata(dir) {
        Ok(metadata) if metadata.is_dir() => {}
        Ok(_) => return Err(expected("a file")),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Err(expected("nothing")),
        Err(error) => return Err(CliError::io("open directory", dir)(error)),
    }
    for entry in fs::read_dir(dir).map_err(CliError::io("open directory", dir))? {
        let entry = entry.map_err(CliError::io("list", dir))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".segment") || name == "LOCK" {
            return Err(usage(format!(
                "--dir: expected a directory without a log, found {name} in {}",
                dir.display()
            )));
        }
        if name.starts_with(PREFIX) {
            output::note(format_args!(
                "{} belongs to another run of this command; if none is running, remove it",
                entry.path().display()
            ));
        }
    }
    let free = rustix::fs::statvfs(dir)
        .map(|facts| facts.f_bavail.saturating_mul(facts.f_frsize))
        .map_err(|error| CliError::io("read the free space of", dir)(error.into()))?;
    if free < NEEDED_BYTES {
        let (needed, free) = (bytes(NEEDED_BYTES), bytes(free));
        let found = format!("expected {needed} of free space in {}, found {free}", dir.display());
        return Err(
            CliError::new(Exit::Failed, found).help("free some space, or name another directory with --dir")
        );
    }
    Ok(())
}

impl WorkDirectory {
    pub(super) fn create(dir: &Path, keep: bool) -> Result<WorkDirectory, CliError> {
        let failed = |path: &Path, error: std::io::Error| CliError::io("create directory", path)(error);
        for number in 0u32.. {
            let path = dir.join(format!("{PREFIX}{}-{number}", std::process::id()));
            match fs::create_dir(&path) {
                Ok(()) => return Ok(WorkDirectory { path, keep }),
                Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(failed(&path, error)),
            }
        }
        Err(failed(dir, std::io::ErrorKind::AlreadyExists.into()))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for WorkDirectory {
    fn drop(&mut self) {
        if self.keep {
            return;
        }
        if let Err(error) = fs::remove_dir_all(&self.path) {
            output::note(format_args!("remove {} by hand: {error}", self.path.display()));
        }
    }
}
