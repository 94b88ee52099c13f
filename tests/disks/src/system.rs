//! Helpers for external commands, loop devices and mounts.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;

/// The timeout for detecting hangs. It allows for a machine 20 times slower than usual.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Calls `poll` until it returns a value. `description` names the awaited event in the timeout error.
pub(crate) fn poll_until<T>(
    description: &str,
    timeout: Duration,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(Instant::now() < deadline, "timed out after {timeout:?} waiting for {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns the path of the `stratalog` binary, which by default is next to this program.
pub(crate) fn find_cli(path: Option<&Path>) -> Result<PathBuf> {
    let cli = path.map_or(std::env::current_exe()?.with_file_name("stratalog"), Path::to_owned);
    ensure!(cli.is_file(), "{} not found; build stratalog-cli or pass --cli PATH", cli.display());
    Ok(cli)
}

/// Runs a command and returns its standard output.
pub(crate) fn run<S: AsRef<OsStr>>(program: &str, arguments: impl IntoIterator<Item = S>) -> Result<String> {
    run_with(program, arguments, &[0])
}

/// Like [`run`], but accepts any exit status in `success_codes`.
pub(crate) fn run_with<S: AsRef<OsStr>>(
    program: &str,
    arguments: impl IntoIterator<Item = S>,
    success_codes: &[i32],
) -> Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
    let output = command.output().with_context(|| format!("failed to run {program}"))?;
    if !output.status.code().is_some_and(|code| success_codes.contains(&code)) {
        bail!(
            "{command:?}: {}\n{}{}",
            output.status,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    pub(crate) fn name(self) -> &'static str {
        match self {
            FileSystem::Ext4 => "ext4",
            FileSystem::Xfs => "xfs",
        }
    }

    /// Large enough for any workload, even without syncs. Unused blocks take no memory.
    pub(crate) const DISK_BYTES: u64 = 768 << 20;

    pub(crate) fn mkfs(self, device: &Path) -> Result<()> {
        let options: &[&str] = match self {
            // Disable lazy initialization so that no kernel thread adds writes to the recording. A small
            // journal wraps around often.
            FileSystem::Ext4 => {
                let extended = "lazy_itable_init=0,lazy_journal_init=0,nodiscard";
                &["-q", "-F", "-b", "4096", "-J", "size=4", "-E", extended]
            }
            FileSystem::Xfs => &["-q", "-f", "-K"],
        };
        let program = format!("mkfs.{}", self.name());
        run(&program, options.iter().map(OsStr::new).chain([device.as_os_str()]))?;
        Ok(())
    }

    /// Returns the external commands needed to test this file system.
    pub(crate) fn commands(self) -> &'static [&'static str] {
        match self {
            FileSystem::Ext4 => &["mkfs.ext4", "e2fsck", "debugfs"],
            FileSystem::Xfs => &["mkfs.xfs"],
        }
    }
}

/// A block device backed by a file. It is detached on drop.
#[derive(Debug)]
pub(crate) struct LoopDevice {
    device: PathBuf,
}

impl LoopDevice {
    pub(crate) fn attach(file: &Path) -> Result<LoopDevice> {
        let stdout = run("losetup", [OsStr::new("--find"), OsStr::new("--show"), file.as_os_str()])?;
        Ok(LoopDevice { device: PathBuf::from(stdout.trim()) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.device
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        log_error(run("losetup", [OsStr::new("-d"), self.device.as_os_str()]));
    }
}

/// A mounted file system. It is unmounted on drop.
#[derive(Debug)]
pub(crate) struct Mount {
    mount_point: PathBuf,
}

impl Mount {
    pub(crate) fn new(source: &Path, mount_point: &Path, kind: &str, options: &str) -> Result<Mount> {
        std::fs::create_dir_all(mount_point)?;
        let source = source.as_os_str();
        let target = mount_point.as_os_str();
        let arguments = ["-t", kind, "-o", options].map(OsStr::new);
        run("mount", arguments.into_iter().chain([source, target]))?;
        Ok(Mount { mount_point: mount_point.to_owned() })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.mount_point
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        log_error(unmount(&self.mount_point));
    }
}

/// Unmounts a file system, retrying because a recently killed child may still have files open.
pub(crate) fn unmount(mount_point: &Path) -> Result<()> {
    let mut result = Ok(());
    for _ in 0..50 {
        result = run("umount", [mount_point]).map(drop);
        if result.is_ok() {
            return result;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    run("umount", [OsStr::new("-l"), mount_point.as_os_str()]).map(drop).or(result)
}

fn log_error<T>(result: Result<T>) {
    if let Err(error) = result {
        eprintln!("{error:#}");
    }
}

/// A prerequisite of a test.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Requirement {
    Root,
    Fuse,
    LoopDevice,
    Program(&'static str),
}

/// Returns a description of each unmet requirement.
pub(crate) fn missing(requirements: &[Requirement]) -> Vec<String> {
    requirements
        .iter()
        .filter_map(|requirement| match *requirement {
            Requirement::Root => (!is_root()).then(|| "not running as root".to_owned()),
            Requirement::Fuse => (!crate::device::available()).then(|| "cannot open /dev/fuse".to_owned()),
            Requirement::LoopDevice => {
                let supported = Path::new("/dev/loop-control").exists();
                let free = supported && run("losetup", ["--find"]).is_ok();
                (!free).then(|| "no free loop device".to_owned())
            }
            Requirement::Program(name) => (!has_command(name)).then(|| format!("{name} is not installed")),
        })
        .collect()
}

fn is_root() -> bool {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

fn has_command(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(name).is_file())
}
