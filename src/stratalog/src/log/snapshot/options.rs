//! What a snapshot may be asked for.

use crate::error::{Error, Result};
use crate::segment::names::{self, Name};

/// Options of [`Log::snapshot_with`](crate::Log::snapshot_with).
#[derive(Debug, Clone, Default)]
pub struct SnapshotOptions {
    pub(crate) files: Vec<String>,
    pub(super) only_new: bool,
}

impl SnapshotOptions {
    /// The defaults; each method names its own.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Copies a file of the caller's in the log's directory too, if it is there. It is copied after the last record
    /// of the snapshot was written, and must be replaced as a whole where it changes. Default: only the log's own files.
    #[must_use]
    pub fn file(mut self, name: impl Into<String>) -> Self {
        self.files.push(name.into());
        self
    }

    /// A path could lead out of both directories, and a name of the log's own would be written over.
    pub(crate) fn validate(&self) -> Result<()> {
        let is_theirs = |name: &str| {
            !matches!(name, "" | "." | "..") && !name.contains('/') && names::parse(name) == Name::Foreign
        };
        match self.files.iter().find(|name| !is_theirs(name)) {
            None => Ok(()),
            Some(name) => {
                let expected = "the name of a file of your own in the log's directory";
                Err(Error::out_of_range("file", expected, format_args!("{name:?}")))
            }
        }
    }

    /// Refuses a directory with a snapshot in it, as any other that is not empty. Default: it is replaced.
    #[must_use]
    pub fn only_new(mut self) -> Self {
        self.only_new = true;
        self
    }
}
