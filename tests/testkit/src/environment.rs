//! Where tests keep their files, and what this machine supports there.
//!
//! Tests use the system's temporary directory, so `TMPDIR` selects the file system under test. The only exception is
//! [`directory_on_other_file_system`]. The answers here come from the operating system and the documentation, never from
//! the library, so that a fault in the library cannot turn off the test that would find it.

use std::io::{self, Write};
use std::path::Path;
use std::process::{self, Command};
use std::time::Duration;
use std::{env, fs, thread};

use tempfile::TempDir;

/// If this variable is set, as `.ci/run` does on ext4, leaving out an assertion fails the test.
const STRICT: &str = "ALL_ASSERTIONS";

/// The free space that tests need on another file system.
#[cfg(unix)]
const OTHER_FILE_SYSTEM_BYTES: u64 = 32 << 20;

/// The time for all tests of one program. It allows for a sandbox on a slow machine.
const RUN_TIME_LIMIT: Duration = Duration::from_secs(3_600);

// The types of file systems, from `statfs(2)`.
const BTRFS: u32 = 0x9123_683E;
const EXT4: u32 = 0xEF53;
const F2FS: u32 = 0xF2F5_2010;
const TMPFS: u32 = 0x0102_1994;
const XFS: u32 = 0x5846_5342;
const ZFS: u32 = 0x2FC1_2FC1;

/// Something that a test can observe only in some environments.
#[derive(Debug, Clone, Copy)]
pub enum Feature {
    /// A log reuses its freed files.
    Recycling,
    /// A read-only log maps its files.
    FollowerMaps,
    /// The block count of a file includes its preallocated space, but not its holes.
    BlockCounts,
    /// `/proc` shows how much a thread has read from the disk.
    DiskReadCounts,
    /// A process can tell that another is in the same PID namespace, and so can report its ID.
    ProcessIds,
    /// A child process can mount file systems in a namespace of its own. See [`in_mount_namespace`].
    MountNamespaces,
    Bash,
}

impl Feature {
    /// Returns whether `assertion` can be checked here, and prints the reason if it cannot.
    #[track_caller]
    pub fn allows(self, assertion: &str) -> bool {
        self.obstacle().map(|reason| leave_out(assertion, reason)).is_none()
    }

    /// Returns the reason why this environment lacks the feature, if it does.
    fn obstacle(self) -> Option<&'static str> {
        let (is_supported, reason) = match self {
            Feature::Recycling => {
                (is_on(&[EXT4, F2FS, TMPFS, XFS]), "a log recycles no files on this file system")
            }
            Feature::FollowerMaps => {
                (is_on(&[BTRFS, EXT4, F2FS, TMPFS, XFS, ZFS]), "a follower maps no files on this file system")
            }
            Feature::BlockCounts => {
                (counts_blocks(), "this file system does not report which blocks are allocated")
            }
            Feature::DiskReadCounts => (counts_disk_reads(), "no reads from a disk are counted here"),
            Feature::ProcessIds => {
                (shares_pid_namespace(), "each process here reports another PID namespace")
            }
            Feature::MountNamespaces => (
                succeeds(&mut in_mount_namespace("mount --bind . .")),
                "this user cannot create mount namespaces",
            ),
            Feature::Bash => (succeeds(Command::new("bash").args(["-c", ":"])), "Bash is not installed"),
        };
        (!is_supported).then_some(reason)
    }
}

/// Reports that the current test does not check `assertion`. Panics if this run must check everything.
#[track_caller]
pub fn leave_out(assertion: &str, reason: &str) {
    let message = format!(
        "{} does not check {assertion}, because {reason}",
        thread::current().name().unwrap_or("a test")
    );
    assert!(env::var_os(STRICT).is_none(), "{STRICT} is set, but {message}");
    report(&format!("LEFT OUT: {message}"));
}

/// Prints a line even if the test passes, in which case the harness would discard the output of `eprintln!`.
fn report(line: &str) {
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Returns a directory for a few megabytes, to which temporary files cannot be hard-linked. Leaves out `assertion` if
/// there is none.
#[track_caller]
pub fn directory_on_other_file_system(assertion: &str) -> Option<TempDir> {
    let mut parents =
        ["/dev/shm", "/var/tmp"].into_iter().filter(|path| is_other_file_system(Path::new(path)));
    let directory = parents.find_map(|parent| tempfile::tempdir_in(parent).ok());
    if directory.is_none() {
        leave_out(assertion, "no second file system has room for it");
    }
    directory
}

/// Returns a command that runs a shell script in a new mount namespace.
pub fn in_mount_namespace(script: &str) -> Command {
    let mut command = Command::new("unshare");
    #[cfg(unix)]
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.args(["--mount", "sh", "-ec", script]).current_dir(env::temp_dir());
    command
}

/// Ends a test program that hangs, for which the standard harness would wait forever.
///
/// This defines a test whose name sorts first. A filter leaves it out, so selected tests can run for any time.
#[macro_export]
macro_rules! limit_run_time {
    () => {
        #[test]
        fn _no_test_hangs() {
            $crate::environment::start_watchdog();
        }
    };
}

/// Implements [`limit_run_time!`].
pub fn start_watchdog() {
    thread::spawn(|| {
        thread::sleep(RUN_TIME_LIMIT);
        report(&format!(
            "error: the tests have not finished in {RUN_TIME_LIMIT:?}; the ones without a result hang"
        ));
        process::exit(1);
    });
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

/// Returns whether the temporary directory is on one of these file systems. Only a Linux build tells them apart.
fn is_on(types: &[u32]) -> bool {
    let found: Option<u32> = cfg_select! {
        all(target_os = "linux", not(portable)) => Some(rustix::fs::statfs(env::temp_dir()).unwrap().f_type as u32),
        _ => None,
    };
    found.is_some_and(|found| types.contains(&found))
}

/// gVisor 20221219 gives each process a different link, and other systems have none.
fn shares_pid_namespace() -> bool {
    const LINK: &str = "/proc/self/ns/pid";
    let Ok(own) = fs::read_link(LINK) else { return true };
    let child = Command::new("readlink").arg(LINK).output().unwrap().stdout;
    child.trim_ascii() == own.as_os_str().as_encoded_bytes()
}

#[cfg(unix)]
fn is_other_file_system(path: &Path) -> bool {
    let device = |path: &Path| rustix::fs::stat(path).map(|status| status.st_dev);
    // A file system without a size limit reports zero blocks.
    let has_room = rustix::fs::statvfs(path).is_ok_and(|status| {
        status.f_blocks == 0 || status.f_bavail.saturating_mul(status.f_frsize) >= OTHER_FILE_SYSTEM_BYTES
    });
    has_room && device(path) != device(&env::temp_dir())
}

#[cfg(not(unix))]
fn is_other_file_system(_path: &Path) -> bool {
    false
}

#[cfg(unix)]
fn counts_blocks() -> bool {
    use std::os::unix::fs::MetadataExt;

    const LEN: u64 = 64 << 10;
    let [sparse, allocated] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
    sparse.as_file().set_len(LEN).unwrap();
    let _ = rustix::fs::fallocate(&allocated, rustix::fs::FallocateFlags::empty(), 0, LEN);
    let [sparse, allocated] = [sparse, allocated].map(|file| file.path().metadata().unwrap().blocks() * 512);
    sparse == 0 && allocated >= LEN
}

#[cfg(not(unix))]
fn counts_blocks() -> bool {
    false
}

/// Returns the number of bytes that this thread has read from disks, or 0 if that is unknown.
pub fn bytes_fetched_by_thread() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    let bytes = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
    bytes.map_or(0, |bytes| bytes.parse().unwrap())
}

fn counts_disk_reads() -> bool {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(&vec![7; 1 << 20]).unwrap();
    file.as_file().sync_all().unwrap();
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    let before = bytes_fetched_by_thread();
    fs::read(&file).unwrap();
    bytes_fetched_by_thread() > before
}
