//! Files of another directory under a name here, without a copy of their bytes.

use std::fs::File;
use std::io;

use super::directory::Directory;

/// A second name for the file, or a new file that shares its blocks. False if the file system has neither, or the
/// file is on another one: then nothing has the name.
///
/// The caller holds the file open, and so keeps it from being written over (see [`Storage::reclaim`]).
///
/// [`Storage::reclaim`]: crate::storage::Storage::reclaim
pub(super) fn share(directory: &Directory, file: &File, name: &str) -> io::Result<bool> {
    match directory.remove(name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let may_link = directory.file_permissions.get().map_or(Ok(true), |wanted| wanted.allows_link_to(file))?;
    // Whatever is in the way of the link or the clone is in the way of a copy too, or of no matter to it.
    Ok((may_link && directory.link(file, name).is_ok()) || clone(directory, file, name)?)
}

fn clone(directory: &Directory, file: &File, name: &str) -> io::Result<bool> {
    let copy = directory.try_new_file(name)?;
    if rustix::fs::ioctl_ficlone(&copy, file).is_err() {
        directory.remove(name)?;
        return Ok(false);
    }
    directory.sync_data(&copy)?;
    Ok(true)
}
