//! The directory on this machine that holds the [state file](super::state) of a remote log.
//!
//! No write lock excludes other ingests of such a log, so they coordinate through file locks here.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::{env, io};

use stratalog::ingest::IngestStatus;
use uuid::Uuid;

use super::state::FILE;
use crate::error::CliError;

#[derive(Debug)]
pub(super) struct StateDirectory {
    pub(super) path: PathBuf,
    /// The locked files of the runs that this process has claimed.
    claims: Vec<(PathBuf, File)>,
}

impl StateDirectory {
    /// Creates the log's directory under `XDG_STATE_HOME`, following the XDG Base Directory Specification.
    pub(super) fn create(log: &IngestStatus) -> Result<Self, CliError> {
        let home = env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
        let home = home.or_else(|| Some(env::home_dir()?.join(".local/state")));
        let home = home.ok_or_else(|| CliError::failed("this user has no home directory"))?;
        // The ID comes from the server, so it is hashed before it becomes part of a path.
        let path_of =
            |id: &str| home.join(format!("stratalog/{}", Uuid::new_v5(&Uuid::nil(), id.as_bytes())));
        let path = path_of(&log.log_id);
        DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(CliError::io("create", &path))?;
        let directory = StateDirectory { path, claims: Vec::new() };
        let _guard = directory.lock()?;
        // A restored log inherits the runs of its source.
        let file = directory.path.join(FILE);
        let inherited = log.copy_of.as_ref().map(|(source, _)| path_of(source).join(FILE));
        if let Some(inherited) = inherited.filter(|inherited| inherited.exists() && !file.exists()) {
            fs::copy(&inherited, file).map_err(CliError::io("copy", &inherited))?;
        }
        Ok(directory)
    }

    /// Blocks other processes from changing the directory until the returned file is dropped.
    pub(super) fn lock(&self) -> Result<File, CliError> {
        let path = self.path.join("state.lock");
        let lock = |file: File| -> io::Result<File> { file.lock().map(|()| file) };
        File::create(&path).and_then(lock).map_err(CliError::io("lock", &path))
    }

    /// Marks a run as in progress until this value is dropped. Returns `false` if another process has it.
    pub(super) fn claim(&mut self, producer: &str) -> Result<bool, CliError> {
        let _guard = self.lock()?;
        let path = self.path.join(format!("{producer}.lock"));
        let file = File::create(&path).map_err(CliError::io("create", &path))?;
        match file.try_lock() {
            Ok(()) => self.claims.push((path, file)),
            Err(TryLockError::WouldBlock) => return Ok(false),
            Err(TryLockError::Error(error)) => return Err(CliError::io("lock", &path)(error)),
        }
        Ok(true)
    }
}

impl Drop for StateDirectory {
    fn drop(&mut self) {
        let _guard = self.lock();
        for (path, _) in &self.claims {
            // A file that is left behind is harmless once it is unlocked.
            let _ = fs::remove_file(path);
        }
    }
}
