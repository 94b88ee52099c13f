//! What the system knows of a file: its length, how many names it has, which one it is.
//!
//! Its times are never asked for. Since Linux 6.13 that has a price: the next write notes the time to the nanosecond,
//! and its sync took 160 instead of 115 us. A process that only reads would slow down the writer.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{AtFlags, FileType, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use rustix::path::Arg;

/// Which file it is: device and inode.
pub(super) type Id = ((u32, u32), u64);

pub(super) fn len(file: &File) -> io::Result<u64> {
    match rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::SIZE) {
        Err(error) if is_unknown(error) => Ok(file.metadata()?.len()),
        found => Ok(found?.stx_size),
    }
}

/// How many names it has.
pub(super) fn links(file: &File) -> io::Result<u64> {
    match rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
        Err(error) if is_unknown(error) => Ok(file.metadata()?.nlink()),
        found => Ok(found?.stx_nlink.into()),
    }
}

pub(super) fn id(file: &File) -> Result<Id, Errno> {
    ask(file, c"", AtFlags::EMPTY_PATH).map(|(id, _)| id)
}

/// What has this name in the directory: a link is not followed.
pub(super) fn named(directory: impl AsFd, name: impl Arg + Copy) -> Result<(Id, FileType), Errno> {
    ask(directory, name, AtFlags::SYMLINK_NOFOLLOW)
}

/// Returns whether `directory` is the root of a mount. Bind mounts within one file system are only recognised on
/// Linux 5.8 and later (see `statx(2)`).
pub(super) fn is_mount_point(directory: &File) -> Result<bool, Errno> {
    let status = rustix::fs::statx(directory, c"", AtFlags::EMPTY_PATH, StatxFlags::empty());
    if status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)) {
        return Ok(true);
    }
    let ((parent_device, _), _) = named(directory, c"..")?;
    Ok(id(directory)?.0 != parent_device)
}

fn ask(at: impl AsFd, name: impl Arg + Copy, flags: AtFlags) -> Result<(Id, FileType), Errno> {
    match rustix::fs::statx(&at, name, flags, StatxFlags::TYPE | StatxFlags::INO) {
        Err(error) if is_unknown(error) => {
            let found = rustix::fs::statat(&at, name, flags)?;
            let device = (rustix::fs::major(found.st_dev), rustix::fs::minor(found.st_dev));
            Ok(((device, found.st_ino), FileType::from_raw_mode(found.st_mode)))
        }
        found => {
            let found = found?;
            let device = (found.stx_dev_major, found.stx_dev_minor);
            Ok(((device, found.stx_ino), FileType::from_raw_mode(found.stx_mode.into())))
        }
    }
}

/// Some containers do not permit `statx`.
fn is_unknown(error: Errno) -> bool {
    matches!(error, Errno::NOSYS | Errno::PERM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn they_are_those_of_a_look_at_everything() {
        let directory = tempfile::tempdir().unwrap();
        let (path, handle) = (directory.path(), File::open(directory.path()).unwrap());
        std::fs::write(path.join("file"), b"12345").unwrap();
        std::fs::hard_link(path.join("file"), path.join("second")).unwrap();
        std::os::unix::fs::symlink("file", path.join("link")).unwrap();
        let file = File::open(path.join("file")).unwrap();
        let all = file.metadata().unwrap();
        assert_eq!((len(&file).unwrap(), links(&file).unwrap()), (5, 2));
        let own = id(&file).unwrap();
        assert_eq!((own.0, own.1), ((rustix::fs::major(all.dev()), rustix::fs::minor(all.dev())), all.ino()));
        assert_eq!(named(&handle, "second"), Ok((own, FileType::RegularFile)));
        let link = named(&handle, "link").unwrap();
        assert!(link.0 != own && link.1 == FileType::Symlink);
        assert_eq!(named(&handle, "none"), Err(Errno::NOENT));
    }
}
