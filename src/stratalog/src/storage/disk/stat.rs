//! File metadata queries that avoid reading timestamps.
//!
//! Since Linux 6.13, reading a file's timestamps makes the next write record a fine-grained one, which slowed
//! the following sync from 115 to 160 µs in our measurements. A plain `stat` in a reader would therefore slow
//! down the writer.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{AtFlags, FileType, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use rustix::path::Arg;

/// The device (major and minor) and inode numbers of a file.
pub(super) type FileId = ((u32, u32), u64);

pub(super) fn len(file: &File) -> io::Result<u64> {
    match rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::SIZE) {
        Err(error) if is_unsupported(error) => Ok(file.metadata()?.len()),
        status => Ok(status?.stx_size),
    }
}

/// Returns the number of hard links to `file`.
pub(super) fn links(file: &File) -> io::Result<u64> {
    match rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
        Err(error) if is_unsupported(error) => Ok(file.metadata()?.nlink()),
        status => Ok(status?.stx_nlink.into()),
    }
}

pub(super) fn id(file: &File) -> Result<FileId, Errno> {
    stat_at(file, c"", AtFlags::EMPTY_PATH).map(|(id, _)| id)
}

/// Returns the ID and type of a directory entry, without following symbolic links.
pub(super) fn entry(directory: impl AsFd, name: impl Arg + Copy) -> Result<(FileId, FileType), Errno> {
    stat_at(directory, name, AtFlags::SYMLINK_NOFOLLOW)
}

/// Returns whether `directory` is the root of a mount. Bind mounts within one file system are only recognised
/// on Linux 5.8 and later (see `statx(2)`).
pub(super) fn is_mount_point(directory: &File) -> Result<bool, Errno> {
    let status = rustix::fs::statx(directory, c"", AtFlags::EMPTY_PATH, StatxFlags::empty());
    if status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)) {
        return Ok(true);
    }
    let ((parent_device, _), _) = entry(directory, c"..")?;
    Ok(id(directory)?.0 != parent_device)
}

fn stat_at(directory: impl AsFd, name: impl Arg + Copy, flags: AtFlags) -> Result<(FileId, FileType), Errno> {
    match rustix::fs::statx(&directory, name, flags, StatxFlags::TYPE | StatxFlags::INO) {
        Err(error) if is_unsupported(error) => {
            let status = rustix::fs::statat(&directory, name, flags)?;
            let device = (rustix::fs::major(status.st_dev), rustix::fs::minor(status.st_dev));
            Ok(((device, status.st_ino), FileType::from_raw_mode(status.st_mode)))
        }
        status => {
            let status = status?;
            let device = (status.stx_dev_major, status.stx_dev_minor);
            Ok(((device, status.stx_ino), FileType::from_raw_mode(status.stx_mode.into())))
        }
    }
}

/// Some containers do not permit `statx`.
fn is_unsupported(error: Errno) -> bool {
    matches!(error, Errno::NOSYS | Errno::PERM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_std_metadata() {
        let directory = tempfile::tempdir().unwrap();
        let (path, handle) = (directory.path(), File::open(directory.path()).unwrap());
        std::fs::write(path.join("file"), b"12345").unwrap();
        std::fs::hard_link(path.join("file"), path.join("second")).unwrap();
        std::os::unix::fs::symlink("file", path.join("link")).unwrap();
        let file = File::open(path.join("file")).unwrap();
        let metadata = file.metadata().unwrap();
        assert_eq!((len(&file).unwrap(), links(&file).unwrap()), (5, 2));
        let file_id = id(&file).unwrap();
        assert_eq!(
            (file_id.0, file_id.1),
            ((rustix::fs::major(metadata.dev()), rustix::fs::minor(metadata.dev())), metadata.ino())
        );
        assert_eq!(entry(&handle, "second"), Ok((file_id, FileType::RegularFile)));
        let link = entry(&handle, "link").unwrap();
        assert!(link.0 != file_id && link.1 == FileType::Symlink);
        assert_eq!(entry(&handle, "none"), Err(Errno::NOENT));
    }
}
