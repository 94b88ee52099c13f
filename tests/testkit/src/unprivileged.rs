//! Runs a program without privileges: as `nobody` under root, and otherwise as the current user.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The user and group ID of `nobody`.
pub const NOBODY: u32 = 65_534;

pub fn mode(path: impl AsRef<Path>) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

pub fn set_mode(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// A temporary directory that the unprivileged user cannot write to, with subdirectories that it owns.
pub struct Sandbox {
    parent: tempfile::TempDir,
    program: PathBuf,
    is_root: bool,
}

impl Sandbox {
    pub fn new(program: &str, parent_mode: u32, subdirectories: &[&str]) -> Sandbox {
        let parent = tempfile::tempdir().unwrap();
        let is_root = parent.path().metadata().unwrap().uid() == 0;
        for name in subdirectories {
            let path = parent.path().join(name);
            fs::create_dir(&path).unwrap();
            set_mode(&path, 0o700);
            if is_root {
                chown(&path, Some(NOBODY), Some(NOBODY)).unwrap();
            }
        }
        let mut program = PathBuf::from(program);
        if is_root {
            // `nobody` may not have access to the build directory.
            let copy = parent.path().join("program");
            if mode(&program) & 0o005 != 0o005 || fs::hard_link(&program, &copy).is_err() {
                // Copying in-process could leak the descriptor to another test's child and cause ETXTBSY.
                assert!(Command::new("cp").arg(&program).arg(&copy).status().unwrap().success());
                set_mode(&copy, 0o755);
            }
            program = copy;
        }
        set_mode(parent.path(), parent_mode);
        Sandbox { parent, program, is_root }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.parent.path().join(name)
    }

    /// Returns a command that runs the program in the sandbox with whitespace-separated `arguments`.
    pub fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(arguments.split_ascii_whitespace()).current_dir(self.parent.path());
        if self.is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // An ordinary user could not remove the directory otherwise.
        set_mode(self.parent.path(), 0o700);
    }
}
