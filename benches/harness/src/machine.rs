//! Describes the machine and file system that a benchmark runs on.

use std::path::Path;
use std::{fmt, fs};

const UNKNOWN: &str = "unknown";

/// The environment of a run. `Display` gives a two-line summary.
#[derive(Debug, Clone)]
pub struct Machine {
    measured_at: String,
    directory: String,
    file_system: String,
    /// Whether an ext4 file system has a journal. Without one, a sync that changes metadata is much cheaper.
    journal: Option<bool>,
    device: String,
    /// Whether the file system is backed by memory, where syncs do nothing.
    pub in_memory: bool,
    kernel: String,
    cpu: String,
    cores: usize,
    memory_gib: Option<f64>,
    load_average: Option<f64>,
}

impl Machine {
    /// Inspects this machine and the file system that contains `dir`.
    pub fn detect(dir: &Path) -> Self {
        let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
        let [mountinfo, cpuinfo, meminfo, loadavg] =
            ["/proc/self/mountinfo", "/proc/cpuinfo", "/proc/meminfo", "/proc/loadavg"]
                .map(|path| fs::read_to_string(path).unwrap_or_default());
        let [device_number, file_system, device] = find_mount(&dir, &mountinfo).unwrap_or([UNKNOWN; 3]);
        let cpu = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
        let memory_kib = meminfo.strip_prefix("MemTotal:").and_then(|rest| rest.split_whitespace().next());
        let uname = rustix::system::uname();
        Self {
            measured_at: format!("{:.0}", jiff::Timestamp::now()),
            directory: dir.display().to_string(),
            file_system: file_system.to_owned(),
            journal: has_journal(Path::new("/sys"), device_number),
            device: unescape(device),
            in_memory: is_in_memory(&dir),
            kernel: format!("{} {}", uname.sysname().to_string_lossy(), uname.release().to_string_lossy()),
            cpu: cpu.map_or(std::env::consts::ARCH, |(_, name)| name.trim()).to_owned(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_gib: memory_kib.and_then(|kib| Some(kib.parse::<f64>().ok()? / f64::from(1 << 20))),
            load_average: loadavg.split(' ').next().and_then(|load| load.parse().ok()),
        }
    }

    /// Describes the hardware, the kernel and the file system in one line, without anything that differs between runs.
    pub fn summary(&self) -> String {
        let memory = self.memory_gib.map(|gib| format!(", {gib:.0} GiB")).unwrap_or_default();
        let release = self.kernel.split(['-', '+']).next().unwrap_or_default();
        format!("{} x {}{memory}, {release}, {}", self.cores, self.cpu, self.disk())
    }

    fn disk(&self) -> String {
        let journal =
            self.journal.map_or("", |has| if has { " with a journal" } else { " without a journal" });
        format!("{}{journal} on {}", self.file_system, self.device)
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Directory: {} ({})", self.directory, self.disk())?;
        write!(f, "Machine:   {} x {}, {}, {}", self.cores, self.cpu, self.kernel, self.measured_at)?;
        self.load_average.map_or(Ok(()), |load| write!(f, ", load average {load:.1}"))
    }
}

fn is_in_memory(dir: &Path) -> bool {
    // The magic numbers of tmpfs, ramfs and hugetlbfs, from `linux/magic.h`.
    rustix::fs::statfs(dir).is_ok_and(|stat| matches!(stat.f_type, 0x0102_1994 | 0x8584_58f6 | 0x9584_58f6))
}

/// Returns whether the ext4 file system on the device `major:minor` has a journal, or `None` if it is not ext4. See
/// `journal_task` in the kernel's `Documentation/ABI/testing/sysfs-fs-ext4`.
fn has_journal(sysfs: &Path, device_number: &str) -> Option<bool> {
    let device = fs::read_link(sysfs.join("dev/block").join(device_number)).ok()?;
    let task =
        fs::read_to_string(sysfs.join("fs/ext4").join(device.file_name()?).join("journal_task")).ok()?;
    Some(task.trim() != "<none>")
}

/// Returns the device number, file system type and device of the mount that contains `dir`. See
/// `proc_pid_mountinfo(5)` for the format.
fn find_mount<'a>(dir: &Path, mountinfo: &'a str) -> Option<[&'a str; 3]> {
    let mounts = mountinfo.lines().filter_map(|line| {
        let mount_point = unescape(line.split(' ').nth(4)?);
        let mut fields = line.split_once(" - ")?.1.split(' ');
        dir.starts_with(&mount_point)
            .then_some((mount_point.len(), [line.split(' ').nth(2)?, fields.next()?, fields.next()?]))
    });
    // On a tie, `max_by_key` returns the last mount, which is the visible one.
    mounts.max_by_key(|(len, _)| *len).map(|(_, mount)| mount)
}

fn unescape(field: &str) -> String {
    field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_innermost_visible_mount() {
        let mountinfo = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
            23 22 0:5 / /data rw - tmpfs tmpfs rw\n\
            24 22 8:2 / /data rw master:1 shared:7 - xfs /dev/sdb rw\n\
            25 22 8:3 / /my\\040disk rw - btrfs /dev/sdc rw\n\
            malformed line\n";
        let device = |dir| find_mount(Path::new(dir), mountinfo).unwrap()[2];
        assert_eq!(device("/home"), "/dev/sda1");
        assert_eq!(device("/data/logs"), "/dev/sdb");
        assert_eq!(device("/data2"), "/dev/sda1");
        assert_eq!(device("/my disk/a"), "/dev/sdc");
        assert_eq!(find_mount(Path::new("/"), ""), None);
    }

    #[test]
    fn detects_whether_ext4_has_a_journal() {
        let sysfs = tempfile::tempdir().unwrap();
        let add = |number: &str, name: &str, task: &str| {
            let links = sysfs.path().join("dev/block");
            let ext4 = sysfs.path().join("fs/ext4").join(name);
            fs::create_dir_all(&links).and_then(|()| fs::create_dir_all(&ext4)).unwrap();
            std::os::unix::fs::symlink(format!("../../devices/block/{name}"), links.join(number)).unwrap();
            fs::write(ext4.join("journal_task"), task).unwrap();
        };
        add("8:1", "sda1", "412\n");
        add("254:0", "vda", "<none>\n");
        let journals = ["8:1", "254:0", "0:5"].map(|number| has_journal(sysfs.path(), number));
        assert_eq!(journals, [Some(true), Some(false), None]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn detects_memory_file_system() {
        use std::os::fd::AsRawFd;

        let file = rustix::fs::memfd_create("bench", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        assert!(Machine::detect(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref()).in_memory);
    }
}
