//! Runs a test in a child process and cleans up after it.
//!
//! However the child exits, the parent unmounts everything under the work directory, detaches its loop
//! devices and removes it.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::system::{run, unmount};

/// The environment variable that passes the work directory to the child.
const WORK_DIR_VAR: &str = "STRATALOG_DISKS_WORK_DIR";
const PREFIX: &str = "stratalog-disks-";

/// Returns the work directory if this process is the child or one of its workloads.
pub(crate) fn child_work_dir() -> Option<PathBuf> {
    std::env::var_os(WORK_DIR_VAR).map(PathBuf::from)
}

/// Runs this program again with the same arguments, in a fresh directory.
pub(crate) fn supervise(base: &Path) -> Result<ExitCode> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }
    ensure!(base.is_dir(), "--work: {} is not a directory", base.display());
    remove_stale(base);
    let directory = base.join(format!("{PREFIX}{}", std::process::id()));
    std::fs::create_dir(&directory).with_context(|| format!("failed to create {}", directory.display()))?;
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    // The pipe closes when this process exits, which makes the child exit too.
    let child = Command::new(std::env::current_exe()?)
        .args(arguments)
        .env(WORK_DIR_VAR, &directory)
        .stdin(Stdio::piped())
        .spawn();
    let mut child = child.context("failed to start the test process")?;
    let _stdin = child.stdin.take();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if stop.load(Ordering::Relaxed) {
            eprintln!("interrupted; cleaning up");
            child.kill()?;
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    remove(&directory);
    if let Some(signal) = status.signal() {
        eprintln!("the test process was killed by signal {signal}");
    }
    Ok(ExitCode::from(status.code().map_or(1, |code| code as u8)))
}

/// Exits this process when stdin closes, and sets `stop_requested` when the parent writes to stdin.
pub(crate) fn watch_parent(stop_requested: &'static AtomicBool) {
    std::thread::spawn(|| {
        let mut byte = [0];
        while std::io::Read::read(&mut std::io::stdin(), &mut byte).is_ok_and(|read| read > 0) {
            stop_requested.store(true, Ordering::Relaxed);
        }
        std::process::exit(1);
    });
}

/// Removes the work directories of earlier runs that were killed.
fn remove_stale(base: &Path) {
    for entry in std::fs::read_dir(base).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name.strip_prefix(PREFIX).and_then(|pid| pid.parse::<u32>().ok());
        if let Some(pid) = pid
            && !Path::new(&format!("/proc/{pid}")).exists()
        {
            remove(&entry.path());
        }
    }
}

fn remove(directory: &Path) {
    unmount_all(directory);
    if let Err(error) = std::fs::remove_dir_all(directory) {
        eprintln!("failed to remove {}: {error}", directory.display());
    }
}

fn unmount_all(directory: &Path) {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(4)).map(Path::new);
    let mut mount_points: Vec<&Path> = mount_points.filter(|path| path.starts_with(directory)).collect();
    // Unmount in reverse order, because a loop device may be backed by a file in an earlier mount.
    mount_points.reverse();
    for mount_point in mount_points {
        let _ = unmount(mount_point);
        detach_loop_devices(directory);
    }
    detach_loop_devices(directory);
}

fn detach_loop_devices(directory: &Path) {
    let listing = run("losetup", ["--list", "--noheadings", "--output", "NAME,BACK-FILE"]);
    for line in listing.unwrap_or_default().lines() {
        if let Some((device, file)) = line.trim().split_once(' ')
            && Path::new(file.trim()).starts_with(directory)
        {
            let _ = run("losetup", ["-d", device]);
        }
    }
}

/// Returns `/dev/shm` if it exists, so that the host's disk does not affect timing.
pub(crate) fn default_base() -> PathBuf {
    let shm = Path::new("/dev/shm");
    if shm.is_dir() { shm.to_owned() } else { std::env::temp_dir() }
}
