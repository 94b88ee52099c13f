//! File system detection. The magic numbers are those reported by `statfs(2)`.

use std::fmt;
use std::fs::File;
use std::io;

use rustix::io::Errno;

use crate::storage::platform;

/// File systems that overwrite a file's own preallocated blocks in place, unlike btrfs and ZFS.
const OVERWRITES_IN_PLACE: [u32; 4] = [
    EXT4,
    XFS,
    0x0102_1994, // tmpfs
    0xF2F5_2010, // f2fs
];

/// The magic number of ext4, which ext2 and ext3 share.
const EXT4: u32 = 0xEF53;

const XFS: u32 = 0x5846_5342;

const BTRFS: u32 = 0x9123_683E;

const ZFS: u32 = 0x2FC1_2FC1;

/// overlayfs, which containers commonly layer on top of ext4.
const OVERLAY: u32 = 0x794C_7630;

/// 9P, which is also how gVisor presents the host's files.
const V9FS: u32 = 0x0102_1997;

/// Names of file systems that may lack a required feature, for error messages.
const NAMES: [(u32, &str); 10] = [
    (0x0000_4D44, "vfat"),
    (0x2011_BAB0, "exfat"),
    (0x5346_544E, "ntfs"),
    (0x0000_6969, "nfs"),
    (0xFF53_4D42, "cifs"),
    (0xFE53_4D42, "smb"),
    (V9FS, "9p"),
    (0x6573_5546, "fuse"),
    (0x786F_4256, "vboxsf"),
    (0x0000_9FA0, "proc"),
];

#[derive(Debug, Clone, Copy)]
pub(super) struct FileSystem(Option<u32>);

impl FileSystem {
    pub(super) fn detect(directory: &File) -> Self {
        FileSystem(platform::file_system_magic(directory))
    }

    pub(super) fn overwrites_in_place(self) -> bool {
        self.0.is_some_and(|kind| OVERWRITES_IN_PLACE.contains(&kind))
    }

    /// Returns `true` if the files may belong to another file system, to which locks are not passed on. NFS, FUSE and
    /// overlayfs are examples. Only Linux reports the type, so elsewhere any file system may be one of them.
    pub(super) fn may_be_stacked(self) -> bool {
        !self.overwrites_in_place() && !matches!(self.0, Some(BTRFS | ZFS))
    }

    /// Returns `true` if this machine's cache may miss changes that were made elsewhere. overlayfs has no cache of its
    /// own.
    pub(super) fn may_cache_stale_data(self) -> bool {
        self.may_be_stacked() && self.0 != Some(OVERLAY)
    }

    /// Returns `true` if the listing of a directory may stay cached until this machine creates or removes a file in it, as
    /// it does in gVisor 20221219.
    pub(super) fn may_keep_listing(self) -> bool {
        self.0 == Some(V9FS)
    }

    /// Returns `true` if an open file may keep its link count after it has been removed, as it does in gVisor 20221219.
    pub(super) fn may_keep_link_count(self) -> bool {
        self.0 == Some(V9FS)
    }

    /// Returns `true` if a write to a preallocated block never needs more space. Otherwise a write through a
    /// memory map would raise `SIGBUS` on a full volume.
    ///
    /// On XFS, any reader can make the blocks of a file copy-on-write by cloning it, as `cp` does by default
    /// since coreutils 9.0.
    pub(super) fn is_safe_for_mapped_writes(self) -> bool {
        self.overwrites_in_place() && self.0 != Some(XFS)
    }

    /// Returns `true` if the first sync of an unwritten extent may be slower than later ones.
    pub(super) fn benefits_from_zero_fill(self) -> bool {
        self.overwrites_in_place() || matches!(self.0, Some(OVERLAY))
    }

    /// Returns `true` if `SEEK_DATA` can be trusted. On ZFS it has skipped unsynced data (CVE-2023-49298), and
    /// network file systems may answer from a stale cache.
    pub(super) fn reports_holes(self) -> bool {
        self.overwrites_in_place()
    }

    /// Returns `true` if a sync can succeed after a journal write has failed.
    pub(super) fn hides_journal_errors(self) -> bool {
        matches!(self.0, Some(EXT4 | OVERLAY))
    }

    /// Adds advice to `error` if it indicates that the file system does not support `feature`.
    pub(super) fn explain(self, error: io::Error, feature: &str) -> io::Error {
        match Errno::from_io_error(&error) {
            Some(Errno::INVAL | Errno::NOTTY | Errno::NOLCK) => {}
            Some(errno) if platform::is_unsupported(errno) => {}
            _ => return error,
        }
        let text = format!(
            "the file system ({self}) does not support {feature}: {error}; keep the log on a local file \
             system such as ext4, XFS or APFS"
        );
        io::Error::new(io::ErrorKind::Unsupported, text)
    }
}

impl fmt::Display for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.map(|kind| (kind, NAMES.iter().find(|(number, _)| *number == kind))) {
            Some((_, Some((_, name)))) => f.write_str(name),
            Some((kind, None)) => write!(f, "type {kind:#x}"),
            None => f.write_str("unknown type"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_local_file_systems_are_trusted_with_locks() {
        for kind in [EXT4, XFS, BTRFS, ZFS] {
            assert!(!FileSystem(Some(kind)).may_be_stacked(), "{kind:#x}");
        }
        for kind in [Some(OVERLAY), Some(7), None] {
            assert!(FileSystem(kind).may_be_stacked(), "{kind:?}");
        }
    }

    #[test]
    fn explains_only_unsupported_feature_errors() {
        let cifs = FileSystem(Some(0xFF53_4D42));
        for errno in [Errno::INVAL, Errno::OPNOTSUPP, Errno::NOLCK] {
            let text = cifs.explain(errno.into(), "file locking (flock)").to_string();
            assert!(text.contains("cifs") && text.contains("flock") && text.contains("ext4"), "{text}");
        }
        let full = cifs.explain(Errno::NOSPC.into(), "file locking (flock)");
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        assert_eq!(FileSystem(Some(7)).to_string(), "type 0x7");
    }
}
