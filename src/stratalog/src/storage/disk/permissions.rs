//! File ownership and modes, which are preserved in snapshots and in the files that a writer creates.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{self, Path, PathBuf};

/// The mode of a directory that only its owner can use.
pub(super) const PRIVATE_MODE: u32 = 0o700;

/// The owner, group and mode of a file or directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Permissions {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
}

impl Permissions {
    pub(crate) fn from_file(file: &File) -> io::Result<Self> {
        Ok(Permissions::of(&file.metadata()?))
    }

    fn of(metadata: &fs::Metadata) -> Self {
        Permissions { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() & 0o7777 }
    }

    /// Returns the permissions of `file` if this process runs as root and the file belongs to another user.
    pub(super) fn to_inherit(file: &File) -> io::Result<Option<Self>> {
        if !rustix::process::geteuid().is_root() {
            return Ok(None);
        }
        Ok(Some(Self::from_file(file)?).filter(|permissions| permissions.uid != 0))
    }

    pub(crate) fn with_mode(self, mode: u32) -> Self {
        Permissions { mode, ..self }
    }

    /// Applies the permissions as far as the process's privileges and the file system allow.
    pub(super) fn apply(self, file: &File) -> io::Result<()> {
        let has_group = permitted(fchown(file, Some(self.uid), Some(self.gid)))?
            || permitted(fchown(file, None, Some(self.gid)))?;
        // A different group gets no more access than all other users have.
        let mode = if has_group { self.mode } else { self.mode & (!0o070 | (self.mode << 3)) };
        permitted(file.set_permissions(fs::Permissions::from_mode(mode))).map(drop)
    }

    /// Returns false if `file` has the wrong owner and a copy could be given the right one. A hard link
    /// always has the owner of the original.
    pub(super) fn allows_link_to(self, file: &File) -> io::Result<bool> {
        Ok(!rustix::process::geteuid().is_root() || file.metadata()?.uid() == self.uid)
    }
}

/// The cause of an I/O error for a path that this process may not use.
#[derive(Debug, thiserror::Error)]
#[error(
    "this process runs as user {user}, and {} belongs to user {} and group {}, with mode {:o} (run as the log's owner, \
     or give user {user} a directory of its own)",
    path.display(), found.uid, found.gid, found.mode
)]
struct Denied {
    user: u32,
    path: PathBuf,
    found: Permissions,
    source: io::Error,
}

/// If access to `path` was denied, adds the process's user and the owner of the path or of its nearest visible ancestor.
/// A container often runs as a user whom its operator has never heard of.
pub(super) fn explain_denial(source: io::Error, path: &Path) -> io::Error {
    if source.kind() != ErrorKind::PermissionDenied {
        return source;
    }
    let path = path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let visible =
        path.ancestors().find_map(|path| Some((path.to_owned(), Permissions::of(&path.metadata().ok()?))));
    let Some((path, found)) = visible else { return source };
    let user = rustix::process::geteuid().as_raw();
    io::Error::new(ErrorKind::PermissionDenied, Denied { user, path, found, source })
}

/// Returns false if a call failed for lack of privileges, because the file system has no owners or modes, or
/// because an ID is not mapped in this user namespace (`EINVAL`).
fn permitted(result: io::Result<()>) -> io::Result<bool> {
    match result.as_ref().map_err(io::Error::kind) {
        Err(ErrorKind::PermissionDenied | ErrorKind::Unsupported | ErrorKind::InvalidInput) => Ok(false),
        _ => result.map(|()| true),
    }
}
