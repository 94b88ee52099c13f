//! A view of a directory through FUSE, which passes on no locks, like the shared folder of a virtual machine.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// A mirror of a directory, which is unmounted on drop. It needs root and `bindfs`.
pub struct Mirror(TempDir);

impl Mirror {
    pub fn of(directory: &Path) -> Mirror {
        let mirror = tempfile::tempdir().unwrap();
        assert!(Command::new("bindfs").args([directory, mirror.path()]).status().unwrap().success());
        Mirror(mirror)
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}
