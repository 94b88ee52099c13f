//! What a file system can do.

use std::fmt;
use std::fs::File;
use std::io;

use rustix::io::Errno;

/// File systems that keep the blocks of a preallocated file: a store through a map can't fail
/// there for want of room. Others (btrfs, zfs) copy on write, so they are never stored to.
const KEEPS_BLOCKS: [u32; 4] = [
    EXT4,
    0x5846_5342, // xfs
    0x0102_1994, // tmpfs
    0xF2F5_2010, // f2fs
];

/// Of ext2, ext3 and ext4.
const EXT4: u32 = 0xEF53;

/// Of containers. What is written lies on another file system, often on ext4.
const OVERLAY: u32 = 0x794C_7630;

/// Those that lack something that a log needs, or may lack it.
const NAMES: [(u32, &str); 10] = [
    (0x0000_4D44, "vfat"),
    (0x2011_BAB0, "exfat"),
    (0x5346_544E, "ntfs"),
    (0x0000_6969, "nfs"),
    (0xFF53_4D42, "cifs"),
    (0xFE53_4D42, "smb"),
    (0x0102_1997, "9p"),
    (0x6573_5546, "fuse"),
    (0x786F_4256, "vboxsf"),
    (0x0000_9FA0, "proc"),
];

#[derive(Debug, Clone, Copy)]
pub(super) struct FileSystem(Option<u32>);

impl FileSystem {
    pub(super) fn of(directory: &File) -> Self {
        FileSystem(rustix::fs::fstatfs(directory).ok().map(|stat| stat.f_type as u32))
    }

    pub(super) fn keeps_blocks(self) -> bool {
        self.0.is_some_and(|kind| KEEPS_BLOCKS.contains(&kind))
    }

    /// Whether the first sync of a reserved block may take longer than later ones.
    pub(super) fn gains_by_zeros(self) -> bool {
        self.keeps_blocks() || matches!(self.0, Some(OVERLAY))
    }

    /// Whether a sync may succeed although the journal could not be written just before.
    pub(super) fn forgets_failures(self) -> bool {
        matches!(self.0, Some(EXT4 | OVERLAY))
    }

    /// The error of a call that this file system may not know at all; `what` the log needs.
    pub(super) fn explain(self, error: io::Error, what: &str) -> io::Error {
        match Errno::from_io_error(&error) {
            Some(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOTTY | Errno::NOLCK) => {}
            _ => return error,
        }
        let text = format!(
            "expected a file system with {what}, found {self}, which refused it ({error}); keep the log on a \
             local file system, such as ext4 or xfs"
        );
        io::Error::new(io::ErrorKind::Unsupported, text)
    }
}

impl fmt::Display for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.map(|kind| (kind, NAMES.iter().find(|(number, _)| *number == kind))) {
            Some((_, Some((_, name)))) => f.write_str(name),
            Some((kind, None)) => write!(f, "one of kind {kind:#x}"),
            None => f.write_str("an unknown one"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_a_file_system_lacks_names_it_and_what_to_do_and_other_errors_stay() {
        let cifs = FileSystem(Some(0xFF53_4D42));
        for lacking in [Errno::INVAL, Errno::OPNOTSUPP, Errno::NOLCK] {
            let text = cifs.explain(lacking.into(), "locks of files (flock)").to_string();
            assert!(text.contains("cifs") && text.contains("flock") && text.contains("ext4"), "{text}");
        }
        let full = cifs.explain(Errno::NOSPC.into(), "locks of files (flock)");
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        assert_eq!(FileSystem(Some(7)).to_string(), "one of kind 0x7");
    }
}
